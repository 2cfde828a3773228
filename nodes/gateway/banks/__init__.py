"""The gateway's connections to the banks.

`membership` knows which banks exist, and `registry` runs one `connection.BankConnection` for each. A connection
runs the `handshake` and then keeps a `stream.BankStream` open, which carries the messages of two-phase commit.
`pacing` decides how many of those messages are in flight, and `clocks` asks each connected bank for its time.
"""
