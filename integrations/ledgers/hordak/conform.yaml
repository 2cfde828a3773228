# The settings with which `cluster conform` tests the django-hordak connector. See ../README.md.
ledger: {url: "https://127.0.0.1:8443", ca: ca.crt, certificate: node.crt, key: node.key}
currency: INR
accounts: {first: alice, second: bob, closed: carol, unlinked: treasury}
commands:
  withdraw: psql -c "CALL withdraw('$ACCOUNT', $AMOUNT_MINOR / 100.0)"
  freeze: psql -c "UPDATE connector_link SET status = 'frozen' WHERE user_name = '$ACCOUNT'"
  unfreeze: psql -c "UPDATE connector_link SET status = 'active' WHERE user_name = '$ACCOUNT'"
  open: psql -c "INSERT INTO connector_link VALUES ('$ACCOUNT', open_account('$ACCOUNT'))"
  close: psql -c "UPDATE connector_link SET status = 'closed' WHERE user_name = '$ACCOUNT'"
  unlink: psql -c "DELETE FROM connector_link WHERE user_name = '$ACCOUNT'"
  restart: ./postgres-fault crash $(cat server.pid)
  pause: ./postgres-fault pause
  resume: ./postgres-fault resume
  disconnect: ./postgres-fault disconnect
not_applicable: [foreign-account, held-funds]
