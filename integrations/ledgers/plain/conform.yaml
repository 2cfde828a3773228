# The settings with which `cluster conform` tests the example ledger, which keeps its accounts in one PostgreSQL
# table. See ../README.md.
ledger:
  connector: orchestrator.lab.examples.plain_ledger:PlainLedger
  options: {dsn: "application_name=conform", currency: INR} # the PG* variables select the database
currency: INR
accounts: {first: alice, second: bob, closed: carol, unlinked: treasury}
commands:
  withdraw: >-
    psql -c "UPDATE accounts SET balance = balance - $AMOUNT_MINOR
    WHERE user_name = '$ACCOUNT' AND balance >= $AMOUNT_MINOR" | grep "UPDATE 1"
  freeze: psql -c "UPDATE accounts SET status = 'frozen' WHERE user_name = '$ACCOUNT'"
  unfreeze: psql -c "UPDATE accounts SET status = 'active' WHERE user_name = '$ACCOUNT'"
  open: psql -c "INSERT INTO accounts (user_name) VALUES ('$ACCOUNT')"
  close: psql -c "UPDATE accounts SET status = 'closed' WHERE user_name = '$ACCOUNT'"
  unlink: psql -c "UPDATE accounts SET user_name = NULL WHERE user_name = '$ACCOUNT'"
  restart: ./postgres-fault crash
  pause: ./postgres-fault pause
  resume: ./postgres-fault resume
  disconnect: ./postgres-fault disconnect
not_applicable: [foreign-account, held-funds]
