"""Refuses calls that would crash or hang in a forked process.

gRPC's asyncio support does not survive a fork. After an `AsyncClient` or a `ThreadedClient`
was used, no call works in a process forked from that one, on any client. gRPC aborts some of
these processes as they start, which this module cannot prevent. `GRPC_ENABLE_FORK_SUPPORT=0`
in the environment does, but then a `Client` does not work after a fork either.
"""

import os

from interbank.errors import ClientClosed

_users: set[int] = set()
"""The pids that used gRPC with asyncio: this process, and those it was forked from."""


def note_use() -> None:
    """Note that this process uses gRPC with asyncio; raises `ClientClosed` if no call can work here."""
    if (pid := os.getpid()) not in _users:
        require_unforked()
        _users.add(pid)


def require_unforked() -> None:
    """Raise `ClientClosed` if no call can work in this process."""
    if _users and os.getpid() not in _users:
        raise ClientClosed(
            "gRPC does not work in a process that was forked after an AsyncClient or a ThreadedClient was used: "
            'start it with "spawn" instead of "fork", or before they are used'
        )
