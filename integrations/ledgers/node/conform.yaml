# The settings with which `cluster conform` tests the Node.js connector. See ../README.md.
ledger: {url: "https://127.0.0.1:8443", ca: ca.crt, certificate: node.crt, key: node.key}
currency: INR
accounts: {first: alice, second: bob, closed: carol, unlinked: "4", foreign: dave}
commands:
  withdraw: ./bank withdraw "$ACCOUNT" "$AMOUNT_MINOR"
  freeze: ./bank freeze "$ACCOUNT"
  unfreeze: ./bank unfreeze "$ACCOUNT"
  open: number=$(date +%s%N) && ./bank open "$number" && ./bank link "$number" "$ACCOUNT"
  close: ./bank close "$ACCOUNT"
  unlink: ./bank unlink "$ACCOUNT"
  restart: ./bank crash
# These cases do not apply, because the ledger has no holds of its own and runs inside the connector's process.
not_applicable: [held-funds, paused-ledger, lost-connection]
