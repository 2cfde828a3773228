"""The gateway's connections to the banks.

`membership` tracks which banks belong to the cluster, and `registry` runs one `connection.BankConnection` for each
bank. A connection performs the `handshake` and then keeps a `stream.BankStream` open, which carries the messages
of two-phase commit. `pacing` controls how many of those messages are in flight, and `clocks` periodically asks
each connected bank for its time.
"""
