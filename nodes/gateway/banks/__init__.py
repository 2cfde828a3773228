"""The gateway's connections to the banks.

`registry` knows which banks exist and owns one `connection.BankConnection` for each. A connection runs the
`handshake` and then keeps a `stream.BankStream` open, which carries the messages of two-phase commit.
"""
