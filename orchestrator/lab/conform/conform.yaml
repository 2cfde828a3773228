# Settings for `cluster conform`, which tests a ledger connector (see docs/how-to/own-ledger.md).
# Paths are relative to this file. The tests move money, so run them only against a test ledger.

# The connector to test, in the same format as a bank's `ledger` setting in cluster.yaml. Configure the connector's
# server to use server.crt and server.key, and to require a client certificate issued by ca.crt.
ledger: {url: "https://localhost:8443", ca: ca.crt, certificate: node.crt, key: node.key}
# To test a connector written in Python, use this form instead. It loads my_ledger.py from this directory.
# ledger: {connector: "my_ledger:Ledger", options: {currency: INR}}

# The currency of the test accounts, as an ISO 4217 code.
currency: INR

# The test accounts. Create them in the ledger before you run the tests. An account is "linked" if the connector
# finds it under a user name.
accounts:
  first: alice # a linked, active account without an overdraft, holds or limits
  second: bob # a second account that meets the same conditions
  closed: carol # a linked account that is closed
  unlinked: treasury # the ledger's internal name or number for an account that contains money and is not linked
  # foreign: dave # a linked, active account in another currency
  # held: erin # a linked, active account whose available amount differs from its balance (a hold or an overdraft)

# Shell commands that act on the ledger directly. They run in this directory. If a test case needs a command that
# is not set, the case is reported as not run.
commands:
  # Withdraw cash as the institution's other systems would. Exit with code 0 only if the balance was sufficient.
  # withdraw: ./bank withdraw "$ACCOUNT" "$AMOUNT_MINOR"
  # Freeze and unfreeze an account.
  # freeze: ./bank freeze "$ACCOUNT"
  # unfreeze: ./bank unfreeze "$ACCOUNT"
  # `open` creates an empty account and links it to a new user. `close` closes an account created by `open`.
  # open: ./bank open "$ACCOUNT"
  # close: ./bank close "$ACCOUNT"
  # Remove the link between a user and an account created by `open`.
  # unlink: ./bank unlink "$ACCOUNT"
  # Kill the ledger's database and the connector's server with SIGKILL, and start them again in the background.
  # restart: ./bank crash
  # Suspend and resume the ledger. The connector must keep running while the ledger is suspended.
  # pause: kill -STOP $(cat ledger.pid)
  # resume: kill -CONT $(cat ledger.pid)
  # Break the connector's connections to the ledger, for example by killing only the ledger and starting it again
  # in the background.
  # disconnect: kill -9 $(cat ledger.pid); ./start-ledger &

# The longest time for which the tests pause the ledger, in seconds. It must exceed every timeout in the connector.
pause_s: 35

# The test cases to skip because they do not apply to your ledger. List foreign-account if the ledger has only one
# currency, and held-funds if it has neither holds nor overdrafts. List paused-ledger and lost-connection if the
# ledger runs in the same process as the connector, and unlinking-account if a link is never removed.
not_applicable: []
