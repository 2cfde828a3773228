"""The blocking connection to a node, which reloads changed certificates, and the check for unsafe forks."""

import _thread
import os
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache, partial
from typing import Any, Self, cast

import grpc
lazy from gevent.threadpool import ThreadPool  # only for a program that already uses gevent

from interbank.deadlines import default_deadline_s
from interbank.errors import GATEWAY, ClientClosed, NotStarted, Unavailable, from_rpc_error
from interbank.names import Identity, PeerKind, is_address_list
from interbank.resolver import resolve
from interbank.tls import Tls, dial_blocking, refresh_for_peer, reload_if_changed

QUERY_RETRY_S = 5.0
"""How long a query is retried while the gateway is unavailable, in seconds."""
SEND_TIMEOUT_S = 10.0
PAY_TIMEOUT_S = 30.0
BATCH_MAX = 1024
REQUEST_BYTES_MAX = 128 * 1024
"""The size of the largest message that the gateway accepts, which fits 1,024 payments of 128 bytes each."""
REQUEST_ID_KEY = "x-request-id"
"""The metadata key that carries a call's request ID. The gateway sends it when it accepts a stream."""

_CERTIFICATE_FAILURES = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.PERMISSION_DENIED)
TIMEOUT_MAX_S = 1e9
"""gRPC treats an infinite deadline, or one in 300 years, as expired."""
_GEVENT_THREADS_MAX = 64
_LOCK_POLL_S = 0.005

# The generator of operations.py replaces the second name of each pair with the first.
type Method[Response] = Callable[..., Response]
type AsyncMethod[Response] = Callable[..., Awaitable[Response]]
Channel = grpc.Channel
AsyncChannel = grpc.aio.Channel

_active_pids: list[int] = []
"""A process id for each call in progress, and for good after `forbid_fork`. A fork copies the parent's."""


@cache
def forbid_fork(pid: int) -> None:
    """Record that gRPC will not work in a child of this process. Raises `ClientClosed` like `require_unforked`."""
    require_unforked()
    _active_pids.append(pid)


def require_unforked() -> None:
    """Raise `ClientClosed` in a process that was forked while gRPC was active: any call would crash or hang."""
    if _active_pids[:1] not in ([], [os.getpid()]):
        raise ClientClosed(
            "gRPC does not work in a process that was forked during a call, after an AsyncClient was used, or with"
            " GRPC_ENABLE_FORK_SUPPORT=0: do not use a client before the fork, and log in separately in each"
            ' worker, or start the workers with "spawn"'
        )


def _is_under_gevent() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and monkey.is_anything_patched()


@contextmanager
def _native_locks() -> Iterator[None]:
    """Give the channel that is created in this block a native lock. The block must not yield to other greenlets.

    Native threads share that lock. With gevent's replacement they miss wake-ups, and hang under load.
    """
    patched = threading.RLock
    if _is_under_gevent():
        threading.RLock = _thread.RLock
    try:
        yield
    finally:
        threading.RLock = patched


def _run_blocking[Response](call: Callable[[], Response]) -> Response:
    """Run a call that blocks in C. Under gevent it runs on a native thread, so that other greenlets continue."""
    if not _is_under_gevent():
        return call()

    def capture() -> tuple[Any, Exception | None]:
        try:
            return call(), None
        except Exception as error:
            return None, error

    response, error = _gevent_pool(sys.modules["gevent"].get_hub(), os.getpid()).spawn(capture).get()
    if error is not None:
        raise error
    return cast("Response", response)


@cache
def _gevent_pool(hub: object, _pid: int) -> Any:
    # Not the hub's own pool: slow payments would fill its ten threads, which also resolve host names.
    return ThreadPool(_GEVENT_THREADS_MAX, hub)


def trace_metadata() -> tuple[tuple[str, str], ...]:
    """Return the W3C traceparent of the current span as metadata, if the application uses OpenTelemetry."""
    trace = sys.modules.get("opentelemetry.trace")
    if trace is None or not (span := trace.get_current_span().get_span_context()).is_valid:
        return ()
    return (("traceparent", f"00-{span.trace_id:032x}-{span.span_id:016x}-{span.trace_flags.sampled:02x}"),)


def join_addresses(address: str | Sequence[str]) -> str:
    """Return one or more ``host:port`` addresses as a comma-separated string.

    Raises ValueError for a malformed address, which gRPC would accept but never connect to.
    """
    joined = (address if isinstance(address, str) else ",".join(address)).replace(", ", ",")
    if not is_address_list(joined):
        raise ValueError(f"{address!r} is not host:port, such as localhost:50052, or a list of such addresses")
    return joined


class Connection:
    """A channel to the node ``peer``, by default the gateway. Subclasses create their stubs in `_open`.

    A session is bound to a certificate, so the channel keeps its certificate for as long as calls succeed. If a
    call fails in a way that a new certificate may fix, and there is one on disk, the call is retried once on a new
    channel. A revocation of the peer's certificate takes effect on the next call, because calls to an impostor
    would not fail.
    """

    _is_closed = False
    _pid = 0
    """The process that opened the channel, if any has."""

    def __init__(
        self, address: str, tls: Tls, interceptors: Sequence[Any] = (), *, peer: Identity | None = None
    ) -> None:
        self._address = join_addresses(address)
        self._tls = tls
        self._interceptors = interceptors
        self._peer = peer or Identity(tls.identity.cluster, PeerKind.GATEWAY)
        self._peer_name = self._peer.name or GATEWAY
        self._holders: dict[tuple[str, int], object] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connection. Later calls raise `ClientClosed`."""
        self._is_closed = True
        if self._pid == os.getpid():
            _run_blocking(self._channel.close)

    @contextmanager
    def _exclusive(self, purpose: str) -> Iterator[None]:
        """Exclude other threads and greenlets. Each process has its own lock: one copied by a fork may be held."""
        holders, key, token = self._holders, (purpose, os.getpid()), object()
        # Not a threading.Lock: Ctrl-C just after acquiring one would leave it taken, and a lock from before
        # gevent's monkey-patching would also block the greenlet that holds it.
        try:
            while holders.setdefault(key, token) is not token:
                time.sleep(_LOCK_POLL_S)
            yield
        finally:
            if key in holders and holders[key] is token:  # Without a call, after which Ctrl-C could arrive.
                del holders[key]

    def _open(self) -> None:
        # A previous channel is not closed: other threads may have calls in flight. It ends with the last of them.
        self._target = resolve(self._address)
        with _native_locks():
            self._channel = dial_blocking(self._address, self._tls, self._peer, interceptors=self._interceptors)

    def _call[Response](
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
        self._connect()
        tls = self._tls
        if trace := trace_metadata():
            options["metadata"] = (*(options.get("metadata") or ()), *trace)
        try:
            return self._call_once(get_method, request, **options)
        except grpc.RpcError as error:
            failure = from_rpc_error(error, self._peer_name, self._address)
            is_reloaded = error.code() in _CERTIFICATE_FAILURES and self._reload_certificate(tls)
            may_have_started = isinstance(failure, Unavailable) and not isinstance(failure, NotStarted)
            if not is_reloaded or (at_most_once and may_have_started):
                raise failure from error
        try:
            return self._call_once(get_method, request, **options)
        except grpc.RpcError as error:
            raise from_rpc_error(error, self._peer_name, self._address) from error

    def _call_once[Response](
        self,
        get_method: Callable[[], Callable[..., Response]],
        request: Any,
        timeout: float | None = None,
        **options: Any,
    ) -> Response:
        _active_pids.append(pid := os.getpid())
        try:
            if not self._is_closed:
                timeout = default_deadline_s(request) if timeout is None else min(timeout, TIMEOUT_MAX_S)
                return _run_blocking(partial(get_method(), request, timeout=timeout, **options))
        except ValueError:  # raised by gRPC, before it sends, if another thread has closed the channel
            if not self._is_closed:
                raise
        finally:
            _active_pids.remove(pid)
        raise ClientClosed("this client was closed: create a new one")

    def _connect(self) -> None:
        """Open a channel if this process has none, or after a change of DNS or of the peer's certificate."""
        require_unforked()
        if self._is_closed or (self._is_connected() and refresh_for_peer(self._tls, self._peer) is self._tls):
            return
        with self._exclusive("channel"):
            tls = refresh_for_peer(self._tls, self._peer)
            if tls is not self._tls or not self._is_connected():
                self._tls = tls
                self._open()
                self._pid = os.getpid()
                if os.environ.get("GRPC_ENABLE_FORK_SUPPORT", "").lower() in ("0", "false", "f", "no", "n"):
                    forbid_fork(self._pid)

    def _is_connected(self) -> bool:
        return self._pid == os.getpid() and self._target == resolve(self._address)

    def _reload_certificate(self, failed: Tls) -> bool:
        """Switch to the certificate on disk; return whether it differs from the one that failed."""
        with self._exclusive("channel"):
            if self._tls is failed:
                tls = reload_if_changed(failed)
                if tls is None:
                    return False
                self._tls = tls
                self._open()
            return True
