"""A blocking connection to one node. It repeats no call, except after its certificate was renewed."""

import threading
from collections.abc import Callable, Sequence
from typing import Any, Self, TypeVar

import grpc

from interbank.errors import GATEWAY, ClientClosed, NotStarted, Unavailable, explain
from interbank.fork_guard import require_unforked
from interbank.names import Identity, PeerKind, is_address
from interbank.tls import Tls, dial_blocking, refresh_for_peer, reload_if_changed

_CALL_TIMEOUT_S = 5.0
_MENDED_BY_RENEWAL = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.PERMISSION_DENIED)

Answer = TypeVar("Answer")


def require_address(address: str) -> None:
    """Raise ValueError unless ``address`` is host:port; gRPC would look elsewhere and never find the gateway."""
    if not is_address(address):
        raise ValueError(f"{address!r} is not host:port, such as localhost:50052")


class Connection:
    """A channel to a node; the gateway, unless another is named.

    A channel keeps the certificate that it was created with. If a call fails in a way that a new
    certificate may fix, and there is a new one on disk, the call is repeated once on a new channel with
    that certificate. While calls succeed, a replaced certificate is not picked up, since a login is
    bound to the certificate that it was made with. A revocation of the node's certificate is picked up by the next
    call: whoever has stolen its key would answer every call.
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
        self._whom = self._peer.name or GATEWAY
        self._renewing = threading.Lock()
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
        self._channel = dial_blocking(self._address, self._tls, self._peer, interceptors=self._interceptors)

    def _call(
        self, find: Callable[[], Callable[..., Answer]], request: Any, *, acts_once: bool = False, **options: Any
    ) -> Answer:
        """Call the method that ``find`` returns, on the current channel.

        A call that ``acts_once`` is not repeated if the first attempt may have been accepted: if the second were
        refused, its caller would be told that nothing happened.
        """
        self._leave_revoked()
        tls = self._tls
        try:
            return self._call_once(find, request, **options)
        except grpc.RpcError as error:
            failure = explain(error, self._whom)
            is_renewed = error.code() in _MENDED_BY_RENEWAL and self._renew(tls)
            may_have_begun = isinstance(failure, Unavailable) and not isinstance(failure, NotStarted)
            if not is_renewed or (acts_once and may_have_begun):
                raise failure from error
        try:
            return self._call_once(find, request, **options)
        except grpc.RpcError as error:
            raise explain(error, self._whom) from error

    def _call_once(
        self,
        find: Callable[[], Callable[..., Answer]],
        request: Any,
        timeout: float = _CALL_TIMEOUT_S,
        **options: Any,
    ) -> Answer:
        require_unforked()
        try:
            if not self._is_closed:
                return find()(request, timeout=timeout, **options)
        except ValueError:  # gRPC's way to say that another thread has closed the channel; nothing is sent
            if not self._is_closed:
                raise
        raise ClientClosed("this client was closed: make another")

    def _leave_revoked(self) -> None:
        """Switch to a new channel if the node's certificate was revoked: its holder cannot answer on that."""
        if refresh_for_peer(self._tls, self._peer) is self._tls:
            return  # without the lock, which another thread may hold when this process forks
        with self._renewing:
            tls = refresh_for_peer(self._tls, self._peer)
            if tls is not self._tls:
                self._tls = tls
                self._open()

    def _renew(self, failed: Tls) -> bool:
        """Switch to the certificate on disk; tell whether it differs from the one that failed."""
        with self._renewing:
            if self._tls is failed:
                tls = reload_if_changed(failed)
                if tls is None:
                    return False
                # Not closed: other threads may have calls in flight. The old channel ends with the last of them.
                self._tls = tls
                self._open()
            return True
