"""Authenticates each call: identifies the calling certificate, and the user behind it.

The TLS handshake has already verified the certificate's signature. All other checks are repeated on every call,
because a connection can outlive a revocation, and a resumed TLS session skips the certificate altogether (RFC
8446, section 2.2). On an open stream, the token is checked again for each message, and the certificate is checked
again whenever the revocations or the CAs change.

A call may arrive through a proxy, which forwards its caller's certificate. Certificates are public, so a forwarded
certificate is accepted only from trusted senders. Envoy and the HTTP API may forward client certificates. Another
replica of this node may forward any certificate except the gateway's. A replica must also present the fencing
token of the lease, so that the node's private key alone is not enough. The console forwards no certificate. It
forwards only its user's IP address, which is used for rate limits and the audit log.

An API key can be used in place of a token. For a caller that has only an API key, the HTTP API forwards no
certificate. Such a call is always authenticated by its key, regardless of the method, so that it never gains the
privileges of the HTTP API itself.
"""

import asyncio
import secrets
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress

from google.protobuf.message import Message

from interbank.api_key_format import API_KEY_PREFIX
from interbank.errors import CERTIFICATE_FIELD
from interbank.names import Identity, PeerKind
from interbank.tls import Tls
from nodes.common.clock import clock
from nodes.rpc.context import (
    DEVICE_NAME_KEY,
    DEVICE_TOKEN_KEY,
    FORWARDED_FOR_KEY,
    PASSKEY_CREDENTIAL_KEY,
    Caller,
    Metadata,
    Principal,
    forwarded_host,
    peer_host,
)
from nodes.rpc.errors import RETRY_AFTER_S, PermissionDenied, RpcError, Unauthenticated, Unavailable
from nodes.rpc.interceptors.access_control import DENY_ALL, AccessRule
from nodes.rpc.interceptors.base import Call, Interceptor, Proceed
from nodes.security.tls import FORWARDED_CERTIFICATE_KEY, Peer, read_forwarded_peer

FENCING_TOKEN_KEY = "x-fencing-token"  # noqa: S105 - the name of metadata
_PROXIES = PeerKind.PROXY, PeerKind.API
_BEARER_API_KEY = f"Bearer {API_KEY_PREFIX}"
_CLIENTS = PeerKind.CLIENT, PeerKind.API
_TIMELESS_SERVICES = (
    "/grpc.",
    *(f"/interbank.v1.{name}Service/" for name in ("Node", "Certificate", "Clock", "Replica")),
)
"""The calls that ReplicaService carries are checked one by one."""
_LOGIN, _PASSKEY_SERVICE = "/interbank.v1.PaymentService/Login", "/interbank.v1.PasskeyService/"
_DEVICE_NAME_MAX = 40
_HOST_MAX = 64
_TOKEN_CHECK_INTERVAL_S = 5.0
_CALLER_REMEMBERED_S = 24 * 3600

Authenticate = Callable[[str, str], Principal]
"""A function that takes a token and the caller's `Caller.binding`, and returns the user. It raises `RpcError` if
the token is not accepted.
"""
AdmitApiKey = Callable[[str, str], Awaitable[None]]
"""A function that takes an API key and the caller's IP address, and loads the key so that `Authenticate` can
verify it. It raises `RpcError` if the key is not accepted.
"""


class AuthenticationInterceptor(Interceptor):
    """Authenticates a call, and sets `Call.caller`.

    ``authenticate`` may be None if no rule requires a session. If ``admit_api_key`` is None, an API key is treated
    like any other token.
    """

    def __init__(
        self,
        tls: Tls,
        rules: Mapping[str, AccessRule],
        authenticate: Authenticate | None,
        admit_api_key: AdmitApiKey | None = None,
    ) -> None:
        super().__init__()
        self.fencing_token = ""
        """The fencing token of the lease that this process holds, or an empty string if it holds no lease."""
        self._tls = tls
        self._has_ca_changed = False
        self._rules = rules
        self._authenticate = authenticate
        self._admit_api_key = admit_api_key
        self._streams: dict[Call, asyncio.Timeout] = {}
        self._last_calls: dict[Identity, tuple[Peer, float]] = {}

    async def intercept(self, call: Call, proceed: Proceed) -> Message | None:
        """Verify the certificate, and the bearer token if the method requires a session."""
        identity = self.verify_certificate(call)
        _require_right_clock(call, identity)
        rule = self._rules.get(call.method, DENY_ALL).for_identity(identity)
        admit_api_key = self._admit_api_key if _has_api_key(call.metadata) else None
        # A certificate that may not call the method is denied by the next interceptor, whatever its token.
        if (rule.roles and identity.kind in rule.peers) or (admit_api_key and identity.kind is PeerKind.API):
            token = _bearer_token(call.metadata)
            if admit_api_key:
                await admit_api_key(token, peer_host(call.context))
            self._verify_token(call, identity, token)
            call.for_each_request(lambda _: self._verify_token(call, identity, token))
        else:
            call.caller = self._identify(call, identity)
        return await (self._proceed_until_revoked(call, proceed) if call.is_streaming else proceed(call))

    def authenticate(self, call: Call) -> None:
        """Like `intercept`, for a unary call that requires a session. An API key must already be admitted."""
        self._verify_token(call, self.verify_certificate(call), _bearer_token(call.metadata))

    def reauthenticate(self, call: Call) -> None:
        """Raise `RpcError` if the certificate, session or API key of an admitted call is no longer valid."""
        self.verify_certificate(call)
        if (caller := call.authenticated_caller).principal:
            assert self._authenticate is not None
            self._authenticate(caller.token, caller.binding)

    def update(self, tls: Tls) -> None:
        """Apply new revocations and CAs, and end the open streams whose certificates they invalidate."""
        self._has_ca_changed |= tls.ca_pem != self._tls.ca_pem
        self._tls = tls
        for call, scope in self._streams.items():
            try:
                self.verify_certificate(call)
            except PermissionDenied, Unavailable:
                if not scope.expired():
                    scope.reschedule(0)

    def caller_expiries(self) -> dict[Identity, float]:
        """Return the Unix time at which each recent caller's certificate expires. Nodes are not included."""
        since_s = time.monotonic() - _CALLER_REMEMBERED_S
        streaming = {call.peer.identity for call in self._streams}
        return {
            identity: peer.valid_until
            for identity, (peer, at_s) in self._last_calls.items()
            if (at_s > since_s or identity in streaming)
            and identity.kind not in (PeerKind.GATEWAY, PeerKind.BANK)
            and not peer.is_revoked(self._tls.revoked)
        }

    async def _proceed_until_revoked(self, call: Call, proceed: Proceed) -> Message | None:
        # A stream of requests checks its token with each request, and must still report the outcomes in flight.
        is_watched = call.requests is None and call.authenticated_caller.principal is not None
        watcher = asyncio.create_task(self._watch_token(call)) if is_watched else None
        try:
            # A timeout without a deadline is a cancel scope, which `update` and `_watch_token` can expire.
            async with asyncio.timeout(None) as self._streams[call]:
                return await proceed(call)
        except TimeoutError:
            if not self._streams[call].expired():
                raise
        finally:
            del self._streams[call]
            if watcher:
                watcher.cancel()
        # Outside the handler, so that the error does not keep the method's data alive while its status is stuck.
        (self.reauthenticate if is_watched else self.verify_certificate)(call)
        raise Unavailable("the call's credentials could not be verified for a moment; retry", (), RETRY_AFTER_S)

    async def _watch_token(self, call: Call) -> None:
        """End a stream whose token has ended. The check before each response misses a client that never reads."""
        with suppress(RpcError):
            while True:
                await asyncio.sleep(_TOKEN_CHECK_INTERVAL_S)
                self.reauthenticate(call)
        if not (scope := self._streams[call]).expired():
            scope.reschedule(0)

    def _identify(self, call: Call, identity: Identity) -> Caller:
        revoked_before, host = self._tls.revoked.get(identity, 0), peer_host(call.context)
        from_console = dict(call.metadata) if identity.is_console else {}
        return Caller(
            identity,
            call.peer.thumbprint,
            None,
            revoked_before=revoked_before,
            host=host,
            device_token=str(from_console.get(DEVICE_TOKEN_KEY, "")),
            device_name=str(from_console.get(DEVICE_NAME_KEY, ""))[:_DEVICE_NAME_MAX],
        )

    def _verify_token(self, call: Call, identity: Identity, token: str) -> None:
        assert self._authenticate is not None
        caller = self._identify(call, identity)
        principal = self._authenticate(token, caller.binding)
        credential = str(dict(call.metadata).get(PASSKEY_CREDENTIAL_KEY, "")) if principal.needs_passkey else ""
        call.caller = caller._replace(principal=principal, token=token, passkey_credential=credential)

    def verify_certificate(self, call: Call) -> Identity:
        """Return who is calling, directly or through a proxy. Raises `PermissionDenied` or `Unavailable`."""
        sender = self._verify_peer(call, call.proxy or call.peer)
        # Not left to access control, because only a follower knows who has sent it the call that it passes on.
        rule = self._rules.get(call.method, DENY_ALL)
        if rule.only_through_api and sender.kind is not PeerKind.API and sender != self._tls.identity:
            raise PermissionDenied(f"only the HTTP API may call {call.method.rpartition('/')[2]}")
        if call.proxy is None and (sender.kind in _PROXIES or sender == self._tls.identity):
            self._read_forwarded(call)
        if call.proxy is None:
            if sender.is_console or sender.kind is PeerKind.API:
                _read_forwarded_host(call)
            return sender
        identity = self._verify_peer(call, call.peer)
        if sender.kind in _PROXIES:
            is_allowed = identity.kind is PeerKind.CLIENT and self._tls.identity.kind is PeerKind.GATEWAY
            # The console makes these calls directly, so a proxy's key need not reach them.
            is_allowed &= self._rules.get(call.method, DENY_ALL).console is None
            # Otherwise the API could turn a staff member's password into a console's session or a passkey.
            is_allowed &= not (identity.is_console and call.method == _LOGIN)
            is_allowed &= not (sender.kind is PeerKind.API and call.method.startswith(_PASSKEY_SERVICE))
        else:
            token = str(dict(call.metadata).get(FENCING_TOKEN_KEY, "")).encode()
            if not token or not secrets.compare_digest(token, self.fencing_token.encode()):
                raise Unavailable(
                    "this replica does not hold the lease under which the call was forwarded", retry_after_s=0.1
                )
            is_allowed = is_forwardable(identity, call.method)
        if not is_allowed:
            raise PermissionDenied(f"{sender.path} may not forward calls of {identity.path} to this node")
        return identity

    def _read_forwarded(self, call: Call) -> None:
        if values := [str(value) for key, value in call.metadata if key == FORWARDED_CERTIFICATE_KEY]:
            try:
                call.peer, call.proxy = read_forwarded_peer(",".join(values)), call.peer
            except ValueError:
                raise PermissionDenied(
                    f"{FORWARDED_CERTIFICATE_KEY} must contain exactly one Cert element"
                ) from None
            _read_forwarded_host(call)

    def _verify_peer(self, call: Call, peer: Peer) -> Identity:
        identity, cluster = peer.identity, self._tls.identity.cluster
        if identity is None:
            problem = (
                "the certificate must contain exactly one URI, which must be the SPIFFE ID of a member of a"
                " payment cluster"
            )
        elif identity.cluster != cluster:
            problem = f"the certificate belongs to the cluster {identity.cluster}, not to {cluster}"
        elif peer.valid_until < clock.real_s():
            problem = f"the certificate of {identity.path} has expired: use a new one"
        elif not self._has_trusted_issuer(identity, call, peer):
            problem = (
                f"the certificate of {identity.path} is signed by an authority that is no longer trusted: use a"
                " new one"
            )
        elif self._tls.revoked and peer.is_revoked(self._tls.revoked):
            problem = f"the certificate of {identity.path} was revoked: ask the operator for a new one"
        else:
            self._last_calls[identity] = peer, time.monotonic()
            return identity
        # Naming the field lets a client tell a rejected certificate from a rejected request.
        raise PermissionDenied(problem, [(CERTIFICATE_FIELD, problem)])

    def _has_trusted_issuer(self, identity: Identity, call: Call, peer: Peer) -> bool:
        # No handshake here has checked a forwarded certificate.
        if not self._has_ca_changed and (call.proxy is None or peer is call.proxy):
            return True
        # A client's session outlasts a CA rotation, because its token is bound to the old certificate. That
        # certificate cannot start another session. The console's tokens are bound to no one certificate, and
        # API keys to none at all.
        if (
            identity.kind is PeerKind.CLIENT
            and not identity.is_console
            and not _has_api_key(call.metadata)
            and self._rules.get(call.method, DENY_ALL).for_identity(identity).roles
        ):
            return True
        return peer.is_signed_by_any(self._tls.ca_pem)


def _require_right_clock(call: Call, identity: Identity) -> None:
    """Refuse clients while the clock is wrong. Operators and the other nodes must still reach the gateway."""
    if clock.verdict().offset_us and identity.kind in _CLIENTS and not call.method.startswith(_TIMELESS_SERVICES):
        raise Unavailable(
            "the gateway's clock is wrong, so the request was not started; retry later", (), RETRY_AFTER_S
        )


def _read_forwarded_host(call: Call) -> None:
    # The last address is the one that the proxy itself appended.
    forwarded_host.set(str(dict(call.metadata).get(FORWARDED_FOR_KEY, "")).rpartition(",")[2].strip()[:_HOST_MAX])


def _has_api_key(metadata: Metadata) -> bool:
    return any(key == "authorization" and str(value).startswith(_BEARER_API_KEY) for key, value in metadata)


def _bearer_token(metadata: Metadata) -> str:
    values = [value for key, value in metadata if key == "authorization"]
    if len(values) != 1 or not isinstance(values[0], str) or not values[0].startswith("Bearer "):
        raise Unauthenticated(
            "log in first: the call must have exactly one 'authorization: Bearer <token>' header"
        )
    return values[0].removeprefix("Bearer ")


def is_forwardable(caller: Identity, method: str) -> bool:
    """Return whether a follower may pass a call on to its leader.

    The gateway dials the leader of each bank. Its recovery has the same certificate, but does not know the leader.
    """
    return caller.kind is not PeerKind.GATEWAY or method.startswith("/interbank.v1.AuditService/")
