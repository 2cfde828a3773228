# The settings of `cluster conform` (docs/how-to/own-ledger.md). Paths are relative to this file.
# The kit moves money, so point it only at a test ledger.

# As in cluster.yaml. Serve the connector with server.crt and server.key, and require a certificate from ca.crt.
ledger: {url: "https://localhost:8443", ca: ca.crt, certificate: node.crt, key: node.key}
# Or a connector in Python, here from my_ledger.py beside this file:
# ledger: {connector: "my_ledger:Ledger", options: {currency: INR}}

currency: INR

# Create these in the ledger first.
accounts:
  first: alice # linked and active, without an overdraft, holds or limits
  second: bob # the same
  closed: carol # linked and closed
  unlinked: treasury # the ledger's own name or number of an account that has money, and is not linked
  # foreign: dave # linked and active, in another currency
  # held: erin # linked and active, with a hold or an overdraft, so that its available amount is not its balance

# Shell commands, run in this folder. A case that needs a missing one cannot run.
commands:
  # Pay out cash as the institution's other business does. Exit with 0 only if the balance covered it.
  # withdraw: ./bank withdraw "$ACCOUNT" "$AMOUNT_MINOR"
  # freeze: ./bank freeze "$ACCOUNT"
  # unfreeze: ./bank unfreeze "$ACCOUNT"
  # Create an empty account and link it to a new user. Close such an account.
  # open: ./bank open "$ACCOUNT"
  # close: ./bank close "$ACCOUNT"
  # Kill the ledger's database and the connector's server with SIGKILL, and start them again in the background.
  # restart: ./bank crash
  # Stop only the ledger, and let it continue. The connector must keep running.
  # pause: kill -STOP $(cat ledger.pid)
  # resume: kill -CONT $(cat ledger.pid)
  # Kill only the ledger and start it again in the background, or end the connector's connections to it.
  # disconnect: kill -9 $(cat ledger.pid); ./start-ledger &

# The longest pause, in seconds. It must outlast every timeout in the connector.
pause_s: 35

# Name the cases about something that your ledger does not have: foreign-account if it has one currency, held-funds
# if it has neither holds nor overdrafts, paused-ledger and lost-connection if it runs in the connector's process.
not_applicable: []
