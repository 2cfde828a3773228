"""Determines which user's data a request may read."""

from interbank.names import fold_user, is_user_name
from interbank.v1 import access_pb2
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.rpc.context import current_caller, current_principal
from nodes.rpc.errors import PermissionDenied, invalid_fields


def resolve_subject(audit: PaymentAuditLog, requested: str) -> str:
    """Return the user whose data the request reads: the caller, or the user that an auditor specifies.

    An auditor's access to another user's data is recorded in the audit log. Raises `InvalidArgument` if an auditor
    specifies no valid user, and `PermissionDenied` if any other caller specifies another user.
    """
    principal, requested = current_principal(), fold_user(requested)
    if principal.role == access_pb2.ROLE_AUDITOR:
        if not is_user_name(requested):
            raise invalid_fields(("user", "an auditor must specify the user whose accounts to show"))
    elif requested not in ("", principal.user):
        raise PermissionDenied(f"{principal.user} may not read other users' accounts")
    user = requested or principal.user
    if user != principal.user:
        audit.record(current_caller(), "read", about_user=user)
    return user


def require_console() -> None:
    """Raise `PermissionDenied` unless the web console is calling. Use it for requests for people's names."""
    if not current_caller().identity.is_console:
        raise PermissionDenied("only the web console can read people's names in this way: use LookUpPayee")
