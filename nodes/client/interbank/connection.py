"""The blocking connection to a node, which follows certificate changes, and the fork guard of all clients."""

import os
import threading
from collections.abc import Callable, Sequence
from typing import Any, Self, TypeVar

import grpc

from interbank.errors import GATEWAY, ClientClosed, NotStarted, Unavailable, from_rpc_error
from interbank.names import Identity, PeerKind, is_address
from interbank.tls import Tls, dial_blocking, refresh_for_peer, reload_if_changed

CALL_TIMEOUT_S = 5.0
PAY_TIMEOUT_S = 10.0
REQUEST_BYTES_MAX = 128 * 1024
"""The largest message that the gateway accepts: 1,024 payments of 128 bytes each."""
REQUEST_ID_KEY = "x-request-id"
"""The metadata key of a call's request id. The gateway sends it when it accepts a stream."""

_CERTIFICATE_FAILURES = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.PERMISSION_DENIED)

Response = TypeVar("Response")

_aio_pids: set[int] = set()
"""The processes that have used gRPC with asyncio: this one, or those it was forked from."""


def record_aio_use() -> None:
    """Record that this process uses gRPC with asyncio. Raises `ClientClosed` as `require_unforked` does."""
    if (pid := os.getpid()) not in _aio_pids:
        require_unforked()
        _aio_pids.add(pid)


def require_unforked() -> None:
    """Raise `ClientClosed` in a process forked after gRPC was used with asyncio: any call would crash or hang."""
    if _aio_pids and os.getpid() not in _aio_pids:
        raise ClientClosed(
            "gRPC does not work in a process that was forked after an AsyncClient or a ThreadedClient was used: "
            'start it with "spawn" instead of "fork", or before they are used'
        )


def require_address(address: str) -> None:
    """Raise ValueError unless ``address`` is host:port. gRPC would accept it and never reach the node."""
    if not is_address(address):
        raise ValueError(f"{address!r} is not host:port, such as localhost:50052")


class Connection:
    """A channel to the node ``peer``, by default the gateway. Subclasses create their stubs in `_open`.

    A session is bound to a certificate, so the channel keeps its certificate for as long as calls succeed. If a
    call fails in a way that a new certificate may fix, and there is one on disk, the call is retried once on a new
    channel. A revocation of the peer's certificate takes effect on the next call, because calls to an impostor
    would not fail.
    """

    _is_closed = False

    def __init__(
        self, address: str, tls: Tls, interceptors: Sequence[Any] = (), *, peer: Identity | None = None
    ) -> None:
        require_address(address)
        self._address = address
        self._tls = tls
        self._interceptors = interceptors
        self._peer = peer or Identity(tls.identity.cluster, PeerKind.GATEWAY)
        self._peer_name = self._peer.name or GATEWAY
        self._reopen_lock = threading.Lock()
        self._open()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the channel."""
        self._is_closed = True
        self._channel.close()

    def _open(self) -> None:
        # A previous channel is not closed: other threads may have calls in flight. It ends with the last of them.
        self._channel = dial_blocking(self._address, self._tls, self._peer, interceptors=self._interceptors)

    def _call(
        self,
        get_method: Callable[[], Callable[..., Response]],
        request: Any,
        *,
        at_most_once: bool = False,
        **options: Any,
    ) -> Response:
        """Call the stub method that ``get_method`` returns for the current channel. Raises `ClientError`.

        With ``at_most_once``, a call that may have been accepted is not retried: if the retry were rejected, the
        caller would conclude that nothing happened.
        """
        self._apply_revocation()
        tls = self._tls
        try:
            return self._call_once(get_method, request, **options)
        except grpc.RpcError as error:
            failure = from_rpc_error(error, self._peer_name)
            is_reloaded = error.code() in _CERTIFICATE_FAILURES and self._reload_certificate(tls)
            may_have_started = isinstance(failure, Unavailable) and not isinstance(failure, NotStarted)
            if not is_reloaded or (at_most_once and may_have_started):
                raise failure from error
        try:
            return self._call_once(get_method, request, **options)
        except grpc.RpcError as error:
            raise from_rpc_error(error, self._peer_name) from error

    def _call_once(
        self,
        get_method: Callable[[], Callable[..., Response]],
        request: Any,
        timeout: float = CALL_TIMEOUT_S,
        **options: Any,
    ) -> Response:
        require_unforked()
        try:
            if not self._is_closed:
                return get_method()(request, timeout=timeout, **options)
        except ValueError:  # raised by gRPC, before it sends, if another thread has closed the channel
            if not self._is_closed:
                raise
        raise ClientClosed("this client was closed: create a new one")

    def _apply_revocation(self) -> None:
        """If the peer's certificate was revoked, switch to a channel that does not accept it."""
        if refresh_for_peer(self._tls, self._peer) is self._tls:
            return  # without the lock, which another thread may hold when this process forks
        with self._reopen_lock:
            tls = refresh_for_peer(self._tls, self._peer)
            if tls is not self._tls:
                self._tls = tls
                self._open()

    def _reload_certificate(self, failed: Tls) -> bool:
        """Switch to the certificate on disk; return whether it differs from the one that failed."""
        with self._reopen_lock:
            if self._tls is failed:
                tls = reload_if_changed(failed)
                if tls is None:
                    return False
                self._tls = tls
                self._open()
            return True
