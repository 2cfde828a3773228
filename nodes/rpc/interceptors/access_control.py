"""Enforces the access rules that the .proto files declare, on every call.

A rule lists the kinds of certificate that may call a method. If the method requires a session, the rule also lists
the permitted user roles. A call is denied unless a rule allows it, and a server refuses to start if one of its
methods has no rule. Some operator methods have a second rule, which allows the console to call them with the token
of the user who is logged in. The customers' console has the same rules, but only for customers.

An API key must also have one of the rule's scopes, so a method that declares no scopes rejects every API key.
Similarly, a token for the approval page is accepted only if the rule lists the user's role in ``approval_roles``.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import NamedTuple

from google.protobuf import descriptor_pool
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message

from interbank.api_keys import describe_scope
from interbank.enums import describe_role
from interbank.names import Identity, PeerKind
from interbank.v1 import access_pb2
from nodes.common.errors import ConfigError
from nodes.rpc.context import Principal
from nodes.rpc.errors import PermissionDenied
from nodes.rpc.interceptors.base import Call, Interceptor, Proceed

_STANDARD_SERVICES = ("grpc.health.v1.Health", "grpc.reflection.v1alpha.ServerReflection")


class AccessRule(NamedTuple):
    """Specifies who may call one method.

    ``roles`` contains interbank.v1.Role values. If it is empty, the method does not require a session.
    """

    peers: frozenset[PeerKind]
    roles: frozenset[int]
    console: AccessRule | None = None
    scopes: frozenset[int] = frozenset()
    approval_roles: frozenset[int] = frozenset()
    only_through_api: bool = False
    before_required_passkey: bool = False

    @property
    def is_read_only(self) -> bool:
        """Whether the method of a console rule is read-only. This is true exactly if auditors may call it."""
        return access_pb2.ROLE_AUDITOR in self.roles

    def for_identity(self, identity: Identity) -> AccessRule:
        """Return the rule that applies to a certificate."""
        return self.console if self.console and identity.is_console else self


DENY_ALL = AccessRule(frozenset(), frozenset())
_ANY_CERTIFICATE = AccessRule(frozenset(PeerKind), frozenset())


class AccessControlInterceptor(Interceptor):
    """Denies every call that the ``rules`` do not allow. The rules are keyed by ``/package.Service/Method``.

    When a console rule allows a user's call, ``on_console_call`` is called with that rule before the call runs. It
    may raise `RpcError` to reject the call.
    """

    def __init__(
        self,
        rules: Mapping[str, AccessRule],
        on_console_call: Callable[[Call, AccessRule], None] = lambda _call, _rule: None,
    ) -> None:
        super().__init__()
        self._rules = rules
        self._on_console_call = on_console_call

    async def intercept(self, call: Call, proceed: Proceed) -> Message | None:
        """Check the method's rule. A stream is checked only once, because a role change revokes the session."""
        self.check(call)
        return await proceed(call)

    def check(self, call: Call) -> None:
        """Like `authorize`, and report a user's call through the console."""
        rule = self.authorize(call)
        if rule.roles and rule is self._rules[call.method].console:
            self._on_console_call(call, rule)

    def authorize(self, call: Call) -> AccessRule:
        """Return the rule that allows an authenticated call, or raise `PermissionDenied`."""
        declared, caller = self._rules.get(call.method, DENY_ALL), call.authenticated_caller
        rule = declared.for_identity(caller.identity)
        kind = caller.identity.kind
        if caller.principal and caller.principal.scopes is not None:
            require_scope(caller.principal, rule.scopes, _name(call))
            if kind is PeerKind.API:  # it forwards a client that has no certificate
                kind = PeerKind.CLIENT
        if kind not in rule.peers or (caller.identity.is_customer_console and _is_for_staff(call, declared)):
            raise PermissionDenied(f"the certificate of {caller.identity.path} may not call {_name(call)}")
        if rule.roles:
            assert caller.principal is not None
            user, role = caller.principal.user, caller.principal.role
            if caller.principal.is_for_approval and role not in rule.approval_roles:
                raise PermissionDenied(
                    f"a session that was started on the approval page may not call {_name(call)}: log in again"
                )
            if caller.principal.must_add_passkey and not rule.before_required_passkey:
                raise PermissionDenied(
                    f"this cluster requires a passkey for staff: {user} must add one in the console first"
                )
            if role not in rule.roles:
                allowed = " or ".join(sorted(map(describe_role, rule.roles)))
                raise PermissionDenied(
                    f"{_name(call)} requires the role {allowed}, but {user} has the role {describe_role(role)}"
                )
        return rule


def _is_for_staff(call: Call, declared: AccessRule) -> bool:
    """Return whether a console's call has a staff member's token, or is the operator's and needs no token."""
    if principal := call.authenticated_caller.principal:
        return principal.role != access_pb2.ROLE_CUSTOMER
    return declared.console is not None and declared.peers == {PeerKind.OPERATOR}


def require_scope(principal: Principal, scopes: Collection[int], action: str) -> None:
    """Raise `PermissionDenied` if the principal is an API key that has none of the ``scopes`` for ``action``."""
    if principal.scopes is None or any(scope in scopes for scope in principal.scopes):
        return
    # Only pairing creates a key with one of the other scopes, so the advice leaves them out.
    if not (advised := set(scopes) - {access_pb2.SCOPE_TILL, access_pb2.SCOPE_PAIRING}):
        raise PermissionDenied(f"no API key may call {action}: log in and use a session instead")
    needed, held = (
        " or ".join(map(describe_scope, sorted(advised))),
        ", ".join(map(describe_scope, principal.scopes)),
    )
    raise PermissionDenied(
        f"{action} needs the scope {needed}; the API key {principal.token_id} has only {held}: create another key"
    )


def load_access_rules(services: Iterable[str]) -> dict[str, AccessRule]:
    """Return the rule of each method of the named services. Raises `ConfigError` if a method has none."""
    return {
        f"/{service}/{method.name}": _access_rule(method)
        for service in services
        for method in descriptor_pool.Default().FindServiceByName(service).methods
    }


def _access_rule(method: MethodDescriptor) -> AccessRule:
    service = method.containing_service.full_name
    if service in _STANDARD_SERVICES:
        return _ANY_CERTIFICATE  # their .proto files belong to gRPC, and cannot carry a rule
    declared = method.GetOptions().Extensions[access_pb2.access]
    console = None
    if declared.HasField("console"):
        console = AccessRule(frozenset({PeerKind.CLIENT}), frozenset(declared.console.roles))
    elif not declared.peers:
        raise ConfigError(
            f"/{service}/{method.name} has no access rule: declare who may call it in its .proto file"
        )
    return AccessRule(
        frozenset(map(PeerKind, declared.peers)),
        frozenset(declared.roles),
        console,
        frozenset(declared.scopes),
        frozenset(declared.approval_roles),
        only_through_api=declared.only_through_api,
        before_required_passkey=declared.before_required_passkey,
    )


def _name(call: Call) -> str:
    return call.method.rpartition("/")[2]
