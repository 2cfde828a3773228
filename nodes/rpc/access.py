"""Access control: the rules declared in the .proto files, enforced on every call.

A call is denied unless a rule allows it. A rule names the kinds of certificate that may call, and the roles if the
method requires a login. A server with a method that has no rule does not start. Methods find out who called with
`current_caller`. Checked in this order:

    ===========  =============================================================  =================================
    certificate  one identity of this cluster, valid, trusted and not revoked   `Gatekeeper.identify`
    method       its rule admits this kind of certificate                       `Gatekeeper.admit`
    token        genuine, valid now, issued to this certificate                 `nodes.gateway.auth.tokens`
    login        on record, and its user unchanged                              `nodes.gateway.auth.sessions`
    role         the rule admits it                                             `Gatekeeper`
    ownership    the user's own accounts and payments, or an auditor looks      `nodes.gateway.api.payments`
    ===========  =============================================================  =================================

On an open stream, the login is checked again for each message and when its payments begin, and the certificate
whenever revocations or trusted authorities change (`nodes.rpc.live_streams`).
"""

import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

import grpc
from google.protobuf import descriptor_pool
from google.protobuf.descriptor import MethodDescriptor

from interbank.names import Identity, PeerKind
from interbank.tls import NO_REVOCATIONS
from interbank.v1 import access_pb2
from nodes.common.errors import ConfigError
from nodes.rpc.context import Caller, Metadata, Principal
from nodes.rpc.errors import CERTIFICATE, RpcError
from nodes.security.tls import Peer


class Denial(NamedTuple):
    """A denied call: which certificate made it, and which user and payment it is about."""

    rpc: str
    peer: str
    thumbprint: str
    code: str
    details: str
    about: dict[str, Any]


class Rule(NamedTuple):
    """Which clients may call one method. Without roles the certificate suffices."""

    peers: frozenset[PeerKind]
    roles: frozenset[int]


Authenticate = Callable[[str, str], Principal]
"""(token, thumbprint of the caller's certificate) -> login; raises `RpcError`."""

_HEALTH = "grpc.health.v1.Health"
_NOT_OFFERED = frozenset({f"/{_HEALTH}/List"})
"""A node has a single health status, so there is no list of them."""
_ANY_CERTIFICATE = Rule(frozenset(PeerKind), frozenset())
_NOBODY = Rule(frozenset(), frozenset())


def collect_rules(services: Iterable[str]) -> dict[str, Rule]:
    """Return the rule of each method (``/package.Service/Method``) of the services; raises `ConfigError`.

    The health service, whose .proto file is not ours to annotate, answers any certificate of the cluster.
    """
    rules = {}
    for service in services:
        described = descriptor_pool.Default().FindServiceByName(service)
        for method in described.methods:
            name = f"/{service}/{method.name}"
            if name in _NOT_OFFERED:
                continue
            rules[name] = _ANY_CERTIFICATE if service == _HEALTH else _read_rule(name, method)
    return rules


def _read_rule(name: str, method: MethodDescriptor) -> Rule:
    declared = method.GetOptions().Extensions[access_pb2.access]
    if not declared.peers:
        raise ConfigError(f"{name} has no access rule: declare who may call it in its .proto file")
    return Rule(frozenset(map(PeerKind, declared.peers)), frozenset(declared.roles))


class Gatekeeper:
    """Admits or refuses each call, by the rules of the methods that a server offers."""

    def __init__(self, cluster: str, rules: Mapping[str, Rule], authenticate: Authenticate | None) -> None:
        self._cluster = cluster
        self._rules = rules
        self._authenticate = authenticate
        self.revoked = NO_REVOCATIONS
        """Identities whose certificates are revoked; replaced when the file of revocations changes."""
        self.authorities_pem = b""
        """The trusted authorities, once they have changed: open connections may rely on a former one."""
        if authenticate is None and any(rule.roles for rule in rules.values()):
            raise ConfigError("an RPC requires a login, but this server cannot check logins")

    def admit(self, method: str, peer: Peer, metadata: Metadata) -> Caller:
        """Return the caller if it may call ``method``; raises `RpcError`."""
        identity = self.identify(peer)
        rule = self._rules.get(method, _NOBODY)
        if identity.kind not in rule.peers:
            raise RpcError(
                grpc.StatusCode.PERMISSION_DENIED,
                f"the certificate of {identity.path} may not call {_short(method)}",
            )
        if not rule.roles:
            return Caller(identity, peer.thumbprint, None)
        token = find_token(metadata)
        if token is None:
            said = "log in first: exactly one 'authorization: Bearer <token>' is needed"
            raise RpcError(grpc.StatusCode.UNAUTHENTICATED, said)
        return Caller(identity, peer.thumbprint, self._check_login(method, rule, token, peer.thumbprint), token)

    def identify(self, peer: Peer) -> Identity:
        """Return the identity of a certificate if that is valid here; raises `RpcError`."""
        identity = peer.identity
        if not peer.uri:
            raise _refuse_certificate("the certificate must have exactly one URI, a SPIFFE ID")
        if identity is None:
            raise _refuse_certificate(f"not a SPIFFE ID of a payment cluster: {peer.uri[:200]!r}")
        if identity.cluster != self._cluster:
            said = f"the certificate belongs to the cluster {identity.cluster}, not to {self._cluster}"
            raise _refuse_certificate(said)
        # A handshake that resumes an earlier TLS session does not check the certificate (RFC 8446, section 2.2).
        if peer.valid_until < time.time():
            said = f"the certificate of {identity.path} has expired: use a new one"
            raise _refuse_certificate(said)
        if not self._is_trusted(identity, peer):
            said = f"the certificate of {identity.path} is signed by an authority no longer trusted: use a new one"
            raise _refuse_certificate(said)
        if self.revoked and peer.is_revoked(self.revoked):
            said = f"the certificate of {identity.path} was revoked: ask the operator for a new one"
            raise _refuse_certificate(said)
        return identity

    def _is_trusted(self, identity: Identity, peer: Peer) -> bool:
        """Return whether the certificate comes from an authority that is trusted now.

        Clients keep their connections until they reconnect, since their logins are bound to the certificate.
        """
        if not self.authorities_pem or identity.kind is PeerKind.CLIENT:
            return True
        return peer.is_signed_by_any(self.authorities_pem)

    def admit_again(self, method: str, caller: Caller) -> None:
        """Check that the login behind an open stream is still valid; raises `RpcError`."""
        rule = self._rules[method]
        if rule.roles:
            self._check_login(method, rule, caller.token, caller.thumbprint)

    def _check_login(self, method: str, rule: Rule, token: str, thumbprint: str) -> Principal:
        assert self._authenticate is not None
        login = self._authenticate(token, thumbprint)
        if login.role not in rule.roles:
            wanted = " or ".join(sorted(map(_role_name, rule.roles)))
            raise RpcError(
                grpc.StatusCode.PERMISSION_DENIED,
                f"{_short(method)} needs the role {wanted}; {login.user} has the role {_role_name(login.role)}",
                about=login.user,
            )
        return login


def _refuse_certificate(said: str) -> RpcError:
    """Return a refusal of the caller itself, marked so that clients can tell it from a refusal of the request."""
    return RpcError(grpc.StatusCode.PERMISSION_DENIED, said, [(CERTIFICATE, said)])


def find_token(metadata: Metadata) -> str | None:
    """Return the bearer token of a call, unchecked; None unless it has exactly one."""
    found = [value for key, value in metadata if key == "authorization"]
    if len(found) != 1 or not isinstance(found[0], str) or not found[0].startswith("Bearer "):
        return None
    return found[0].removeprefix("Bearer ")


def _role_name(role: int) -> str:
    return access_pb2.Role.Name(role).removeprefix("ROLE_").lower()  # type: ignore[arg-type]


def _short(method: str) -> str:
    return method.rpartition("/")[2]
