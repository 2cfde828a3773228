"""The transport settings of a node's server: gRPC's own limits, and the listening address.

gRPC buffers a request before any interceptor can identify the caller. The memory that callers can occupy is
therefore bounded only by connections x streams per connection x (message size + flow-control window). This module
sets all four values.
"""

import errno
import socket
from typing import Any

from interbank.tls import BULK_BYTES_MAX, PING_OPTIONS
from nodes.common.errors import TransientError
from nodes.common.platform import raise_descriptor_limit

_CONNECTIONS_MAX = 1024
"""For each address that the server listens on; a host name may have an IPv4 and an IPv6 address."""
_ADDRESSES = 2
_RESERVED_DESCRIPTORS = 128
"""For the database, logs, and connections to other nodes."""
_STREAMS_PER_CONNECTION = 80
_METADATA_BYTES_MAX = 16 * 1024
_FLOW_WINDOW_BYTES_MAX = 1024 * 1024


def server_options(max_message_bytes: int, usual_bytes_max: int | None = None) -> list[tuple[str, Any]]:
    """Return the channel arguments of a server. Only a few methods accept more than ``usual_bytes_max``."""
    return [
        # Otherwise two servers can share a port without an error, and each gets half of the calls.
        ("grpc.so_reuseport", 0),
        ("grpc.max_allowed_incoming_connections", _connection_limit()),
        # A client with more calls waits.
        ("grpc.max_concurrent_streams", _STREAMS_PER_CONNECTION),
        # Ended calls that await cleanup. Without this they count towards the limit above, and calls are refused.
        ("grpc.http2.max_deallocating_streams", _STREAMS_PER_CONNECTION),
        ("grpc.max_receive_message_length", max_message_bytes),
        ("grpc.max_send_message_length", BULK_BYTES_MAX),
        ("grpc.max_metadata_size", _METADATA_BYTES_MAX),
        ("grpc.absolute_max_metadata_size", _METADATA_BYTES_MAX),
        # No compression: a small compressed message could expand to any size. Such calls get UNIMPLEMENTED.
        ("grpc.compression_enabled_algorithms_bitset", 1),
        # A fixed flow-control window bounds what a stream can send ahead of its reader. A message that exceeds
        # the window needs a second round trip.
        ("grpc.http2.bdp_probe", 0),
        ("grpc.http2.lookahead_bytes", min(usual_bytes_max or max_message_bytes, _FLOW_WINDOW_BYTES_MAX)),
        # Calls that wait for the event loop. gRPC starts cancelling some at the first number, whoever sent them,
        # and thirteen busy connections would reach its default of 1,000.
        ("grpc.server.max_pending_requests", 4096),
        ("grpc.server.max_pending_requests_hard_limit", 8192),
        ("grpc.enable_channelz", 0),  # statistics that nothing reads
        ("grpc.server_handshake_timeout_ms", 10_000),
        ("grpc.max_connection_idle_ms", 5 * 60_000),
        # Calls in flight continue. Later calls use a new connection, with a new handshake.
        ("grpc.max_connection_age_ms", 30 * 60_000),
        ("grpc.http2.min_ping_interval_without_data_ms", 500),  # see `interbank.tls.fast_ping_options`
        *PING_OPTIONS,
    ]


def _connection_limit() -> int:
    """Raise the limit on open files if possible, and return how many connections leave enough for other files."""
    soft = raise_descriptor_limit(_ADDRESSES * _CONNECTIONS_MAX + _RESERVED_DESCRIPTORS)
    return min(_CONNECTIONS_MAX, (soft - _RESERVED_DESCRIPTORS) // _ADDRESSES)


def require_free_address(listen: str) -> None:
    """Raise `TransientError` unless ``listen`` (host:port) is on this machine and free on all its IP addresses.

    gRPC would succeed if it could bind just one of the addresses. Callers that used another address would then
    reach an unrelated process.
    """
    host, _, port = listen.rpartition(":")
    try:
        resolved = socket.getaddrinfo(host.strip("[]"), int(port), type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        raise TransientError(f"cannot listen on {listen}: the host {host} is unknown; correct its name") from error
    failures = []
    for family, _, _, _, address in resolved:
        try:
            with socket.socket(family, socket.SOCK_STREAM) as probe:
                # Like gRPC, ignore the previous process's connections in TIME_WAIT.
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                probe.bind(address)
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                raise TransientError(
                    f"cannot listen on {listen}: another process listens on port {port} of {address[0]!s};"
                    " stop it, or choose another port"
                ) from error
            failures.append(error.strerror)
    # Some failures are normal: a name may have an IPv6 address on a machine without IPv6.
    if len(failures) == len(resolved):
        raise TransientError(f"cannot listen on {listen}: {failures[0]}; use an address of this machine")
