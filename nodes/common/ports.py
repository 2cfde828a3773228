"""Checks whether a node can listen at an address, before gRPC tries.

gRPC is content with any one address of a name. If another program has 127.0.0.1, gRPC would serve ``localhost`` at
::1 only, and half of the callers would reach a stranger. Here all addresses of the name must be free.
"""

import asyncio
import errno
import socket
from typing import Any

from nodes.common.errors import TransientError


async def find_free_address(listen: str) -> str:
    """Return what gRPC should listen at for ``listen`` (host:port): the address, if the name has only one.

    Given a name other than localhost, gRPC asks DNS for IPv6 even if /etc/hosts has the name, and waits for the
    answer. Raises `TransientError` unless the host is this machine, and the port is free at each of its addresses.
    """
    host, _, port = listen.rpartition(":")
    loop = asyncio.get_running_loop()
    try:
        found = await loop.getaddrinfo(host.strip("[]"), int(port), type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        raise TransientError(f"cannot listen on {listen}: the host {host} is unknown; correct its name") from error
    failures = [failure for family, _, _, _, address in found if (failure := _try_bind(family, address, listen))]
    if len(failures) == len(found):
        # Fewer failures are fine: a name may have an IPv6 address on a machine without IPv6.
        raise TransientError(f"cannot listen on {listen}: {failures[0]}; use an address of this machine")
    if len(found) > 1 or host == "localhost":
        return listen
    address = str(found[0][4][0])
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"


def _try_bind(family: socket.AddressFamily, address: tuple[Any, ...], listen: str) -> str:
    """Return why nobody could listen at ``address``; empty if one can."""
    try:
        with socket.socket(family, socket.SOCK_STREAM) as probe:
            # As gRPC does: lingering connections of the previous process do not count.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(address)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise TransientError(
                f"cannot listen on {listen}: another process listens on port {address[1]} of {address[0]};"
                " stop it, or choose another port"
            ) from error
        return error.strerror or str(error)
    return ""
