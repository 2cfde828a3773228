"""The gateway's connections to the banks.

`membership` tracks which banks belong to the cluster, each with one `connection.BankConnection`. A connection
performs the `handshake` and then keeps a `stream.BankStream` open, which carries the messages of two-phase commit.
`pacing` controls how many of those messages are in flight. `snapshots` sends a `barrier` on every stream to take a
consistent snapshot. `readmission` accepts a rebuilt ledger, which the handshake refuses until then.
"""
