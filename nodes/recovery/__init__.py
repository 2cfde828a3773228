"""What the gateway and a bank share in order to rebuild a ledger (`nodes.bank.roll_forward`)."""
