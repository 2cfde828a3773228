"""The scope that a login requests, which determines who may start the session and what the session may do."""

from enum import IntEnum

from interbank.v1 import payment_pb2 as pb
from nodes.core.roles import Role
from nodes.core.users.registry import User
from nodes.rpc.context import Caller
from nodes.rpc.errors import invalid_fields


class SessionScope(IntEnum):
    """The values of interbank.v1.SessionScope."""

    ANY = pb.SESSION_SCOPE_UNSPECIFIED
    CUSTOMER = pb.SESSION_SCOPE_CUSTOMER
    APPROVAL = pb.SESSION_SCOPE_APPROVAL

    def admits(self, user: User) -> bool:
        """Return whether ``user`` may start a session with this scope."""
        return self is SessionScope.ANY or user.role == Role.CUSTOMER


def parse_session_scope(number: int, caller: Caller) -> SessionScope:
    """Return the scope of a request. Raises `InvalidArgument`, because an unknown scope cannot be enforced."""
    if number == SessionScope.ANY and caller.identity.is_customer_console:
        return SessionScope.CUSTOMER
    try:
        return SessionScope(number)
    except ValueError:
        raise invalid_fields(("scope", "must be a SessionScope value that this gateway supports")) from None
