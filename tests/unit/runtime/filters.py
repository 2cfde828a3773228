"""Whether this process may have the kernel drop what arrives on a socket: some kernels let only root do that."""

import socket

import pytest

from nodes.rpc.floods.connections import _silence


def _may_filter() -> bool:
    with socket.socket() as line:
        return _silence(line)


needs_filters = pytest.mark.skipif(not _may_filter(), reason="this kernel lets only root filter what comes in")
