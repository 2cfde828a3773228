# The settings of `cluster conform` (docs/own-ledger.md). Paths are relative to this file.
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

# Shell commands, run in this folder. A case that needs a missing one cannot run.
commands:
  # Pay out cash as the institution's other business does. Exit with 0 only if the balance covered it.
  # withdraw: ./bank withdraw "$ACCOUNT" "$AMOUNT_MINOR"
  # freeze: ./bank freeze "$ACCOUNT"
  # unfreeze: ./bank unfreeze "$ACCOUNT"
  # Kill the ledger's database and the connector's server with SIGKILL, and start them again in the background.
  # restart: ./bank crash
