"""Limits a node's connections, so that it always has descriptors left for its own files.

Opening connections without end needs no certificate, but stops at this limit. Clients that are connected already
do not notice.

gRPC has a limit for each address of each lane (`nodes.rpc.floods.lanes`), and none for the total. So the
descriptors are split in three: one share each for the IPv4 and the IPv6 address of the lane that takes new
connections, and one for all other lanes. New connections change lanes only while two shares are free.
"""

import resource

from nodes.common.errors import ConfigError

_CONNECTIONS_MAX = 4096
_CONNECTIONS_MIN = 32
"""The supervisor, the other nodes and some clients. With fewer, nodes would wait for each other without end."""
_SHARES = 3
_OWN_FILES = 128
"""Database, logs, listeners, connections to banks, and some spare."""


def count_connection_places() -> int:
    """Raise this process's limit of open files as far as needed and allowed; return the size of a share.

    Raises `ConfigError` if they are too few.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _SHARES * _CONNECTIONS_MAX + _OWN_FILES
    if soft < wanted:
        soft = min(wanted, hard) if hard != resource.RLIM_INFINITY else wanted
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    if soft < _SHARES * _CONNECTIONS_MIN + _OWN_FILES:
        raise ConfigError(
            f"a node needs more than the {soft} open files that its limit allows: `ulimit -n {wanted}`"
        )
    return min(_CONNECTIONS_MAX, (soft - _OWN_FILES) // _SHARES)
