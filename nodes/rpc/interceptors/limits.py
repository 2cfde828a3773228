"""Admission control, with a concurrency limit and an optional rate limit for each client identity.

A call that exceeds a limit is not queued. It is rejected at once with RESOURCE_EXHAUSTED and RetryInfo. Each
identity has its own limits, and nodes and operators are exempt, so clients cannot use up the capacity that health
checks and two-phase commit need.

Limits apply to the identity rather than to the certificate, because a client keeps its old certificates after a
renewal. A client can also derive a second valid certificate from each one, because an ECDSA signature (r, s) is
also valid as (r, -s).

Unrelated people share the console's identity, so the console's limits apply to each user separately, or to each IP
address before login. A call with an API key counts towards the limits of that key, regardless of its certificate.
"""

import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from google.protobuf.message import Message

from interbank.names import PeerKind
from nodes.common.scheduling.rate_limits import LeakyBuckets, source_of
from nodes.rpc.context import peer_host
from nodes.rpc.errors import RETRY_AFTER_S, ResourceExhausted
from nodes.rpc.health_service import WATCH_METHOD
from nodes.rpc.interceptors.base import Call, Interceptor, Proceed

_CLIENTS_TRACKED = 10_000
_CERTIFICATE = "this certificate"


@dataclass(frozen=True, slots=True)
class Limits:
    """The limits of each client identity."""

    max_concurrent_calls: int = 256
    """The maximum number of unary calls and open streams, counted together."""
    rate_limit: int | None = None
    """The maximum number of requests per second, which is also the maximum burst size, or None for no limit. Each
    call counts as one request, and so does each item of a batch.
    """
    exempt_methods: frozenset[str] = frozenset()
    """Methods, as ``/package.Service/Method``, that no limit applies to."""
    queued_methods: frozenset[str] = frozenset()
    """Methods that wait in a bounded queue of their own, and therefore count only towards the rate limit."""
    request_bytes_max: int | None = None
    """A limit on the size of each request below the server's ``max_message_bytes``. No identity is exempt."""
    bulk_services: tuple[str, ...] = ()
    """The services, as ``/package.Service/``, to which ``request_bytes_max`` does not apply."""


class Admission(NamedTuple):
    """The result of a rate limit check for a batch of requests.

    The first ``admitted`` requests are within the limit. ``error`` is the error for the remaining requests, if
    any.
    """

    admitted: int
    error: ResourceExhausted | None = None


_admit: ContextVar[Callable[[int, bool], Admission]] = ContextVar(
    "admit", default=lambda count, _: Admission(count)
)


def admit_items(count: int) -> Admission:
    """Charge the ``count`` items of a batch to the rate limit of the current call's client."""
    return _admit.get()(count, False)


def charge_items(count: int) -> None:
    """Like `admit_items`, for items that cannot be separated. All are admitted, and later calls wait for them."""
    _admit.get()(count, True)


class LimitsInterceptor(Interceptor):
    """Enforces `Limits`.

    It runs after authentication, so a revoked certificate cannot use up the quota of its replacement.
    """

    def __init__(self, limits: Limits, clock: Callable[[], float] = time.monotonic) -> None:
        super().__init__()
        self.rejections: Counter[tuple[str, str]] = Counter()
        """The number of rejections by identity and by the name of the limit in `Limits`."""
        self._exempt_methods = limits.exempt_methods | {WATCH_METHOD}
        self._queued_methods = limits.queued_methods
        self._request_bytes_max, self._bulk_services = limits.request_bytes_max, limits.bulk_services
        self._concurrency = ConcurrencyLimit("calls", per_identity=limits.max_concurrent_calls)
        self._rate = limits.rate_limit or 0
        self._buckets = LeakyBuckets(clock, leak_rate=self._rate, max_keys=_CLIENTS_TRACKED)

    async def intercept(self, call: Call, proceed: Proceed) -> Message | None:
        """Admit a client's call if it is within the limits."""
        if (limit := self._request_bytes_max) and not call.method.startswith(self._bulk_services):
            _check_size(call, limit)
            call.for_each_request(lambda _: _check_size(call, limit))
        key = self.acquire(call)
        if call.method in self._queued_methods:
            self.release(key)
            return await proceed(call)
        try:
            if key and self._rate:
                _admit.set(partial(self._charge, call.authenticated_caller.identity.path, key))
            return await proceed(call)
        finally:
            self.release(key)

    def acquire(self, call: Call) -> str:
        """Count a call towards both limits, and return the key for `release`. Raises `ResourceExhausted`."""
        caller = call.authenticated_caller
        identity = caller.identity
        api_key_id = caller.principal.api_key_id if caller.principal else ""
        if not (api_key_id or identity.kind is PeerKind.CLIENT) or call.method in self._exempt_methods:
            return ""
        client = key = identity.path
        if api_key_id:
            key = f"the API key {api_key_id}"
        elif identity.is_console:
            key += (
                f" for {caller.principal.user}"
                if caller.principal
                else f" at {source_of(peer_host(call.context))}"
            )
        try:
            self._concurrency.acquire(key, "this API key" if api_key_id else _CERTIFICATE)
        except ResourceExhausted:
            self.rejections[client, "max_concurrent_calls"] += 1
            raise
        if self._rate and (error := self._charge(client, key, 1).error):
            self.release(key)
            raise error
        return key

    def release(self, key: str) -> None:
        """Release the concurrency slot of a call that has finished."""
        if key:
            self._concurrency.release(key)

    def _charge(self, client: str, key: str, count: int, is_whole: bool = False) -> Admission:
        """Admit as many of ``count`` requests as fit into the bucket of ``key``, or else all of them."""
        admitted = count if is_whole else min(count, max(0, int(self._rate - self._buckets.add(key, 0))))
        level = self._buckets.add(key, admitted)
        if admitted == count:
            return Admission(count)
        self.rejections[client, "rate_limit"] += count - admitted
        message = f"{key} has exceeded its rate limit of {self._rate} requests per second; retry later"
        # Until the rejected requests fit, or as many of them as ever can.
        excess = level + min(count - admitted, self._rate) - self._rate
        return Admission(admitted, ResourceExhausted(message, retry_after_s=excess / self._rate))


class ConcurrencyLimit:
    """Limits the number of operations in flight for each identity, and optionally in total.

    ``what`` is the name of the operations in error messages, such as "statements".
    """

    def __init__(self, what: str, *, per_identity: int, total: int | None = None) -> None:
        self._what = what
        self._per_identity = per_identity
        self._total = total
        self._in_flight: Counter[str] = Counter()

    def acquire(self, identity: str, holder: str = _CERTIFICATE) -> None:
        """Take a slot, or raise `ResourceExhausted` at once if none is free. The error mentions ``holder``."""
        if self._in_flight[identity] >= self._per_identity:
            message = f"{holder} has too many {self._what} in flight; retry later"
            raise ResourceExhausted(message, retry_after_s=RETRY_AFTER_S)
        if self._total is not None and self._in_flight.total() >= self._total:
            message = f"this node has too many {self._what} in flight; retry later"
            raise ResourceExhausted(message, retry_after_s=RETRY_AFTER_S)
        self._in_flight[identity] += 1

    def release(self, identity: str) -> None:
        """Release a slot."""
        self._in_flight[identity] -= 1
        if not self._in_flight[identity]:
            del self._in_flight[identity]

    @contextmanager
    def hold(self, identity: str, holder: str = _CERTIFICATE) -> Iterator[None]:
        """Hold a slot until the context exits. Raises `ResourceExhausted` if no slot is free."""
        self.acquire(identity, holder)
        try:
            yield
        finally:
            self.release(identity)


def _check_size(call: Call, limit: int) -> None:
    if call.request_bytes > limit:
        raise ResourceExhausted(f"the message is larger than max ({call.request_bytes} vs. {limit} bytes)")
