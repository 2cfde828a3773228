"""Determines which operator calls require a second approver, and intercepts those calls.

In a cluster that requires a second approver, a call is handled as follows:

    If the call                                                 then it
    is made with the operator's certificate                     runs
    is also allowed for auditors                                runs
    has ``one_operator_suffices`` in its access rule            runs
    only freezes an account, or only suspends a user's access   runs
    secures a user                                              locks the user, and then waits
    could let the caller log in as another operator             is refused (`refuse_operator_change`)
    is any other call, even to a newly added method             waits (`nodes.gateway.services.proposals.service`)

In any cluster, an operator who has a passkey must first confirm the calls in the last four rows with it.
"""

from collections.abc import Awaitable, Callable
from functools import cache

import grpc
from google.protobuf.message import Message

from interbank.names import fold_user, split_account
from interbank.v1 import access_pb2
from interbank.v1.account_pb2 import ChangeAccountRequest, ReversePaymentRequest
from interbank.v1.admin_pb2 import (
    AddUserRequest,
    ChangeUserRequest,
    OffboardUserRequest,
    RevokeUserMandateRequest,
    SecureUserRequest,
)
from interbank.v1.api_key_pb2 import RevokeUserApiKeyRequest
from interbank.v1.bank_statement_pb2 import ResolveTransferRequest
from interbank.v1.operator_pb2 import ResolveInDoubtRequest
from interbank.v1.payment_pb2 import TRANSACTION_KIND_FREEZE
from interbank.v1.settlement_pb2 import CloseWindowRequest, SettleWindowRequest
from nodes.core.roles import Role
from nodes.core.users.registry import User
from nodes.rpc.errors import FailedPrecondition
from nodes.rpc.interceptors.base import Call, Interceptor, MethodHandler, Proceed, find_method, require_decoded

_PROTECTIVE_FIELDS = frozenset({"name", "actor", "reason", "idempotency_key", "end_sessions"})
"""A `ChangeUserRequest` that has only these, or also disables the user, gives nobody any access."""
_FIELDS_WITHOUT_CREDENTIALS = frozenset(
    {
        "operator_password",
        "role",
        "limits",
        "remove_per_payment_limit",
        "remove_per_day_limit",
        "accounts",
        "remove_merchant",
    }
)
"""The other fields of a `ChangeUserRequest` that may concern an operator. A new field is refused by default."""


@cache
def may_need_approval(method: str) -> bool:
    """Return whether the access rule of ``/package.Service/Method`` requires approval for some of its calls."""
    rule = find_method(method).GetOptions().Extensions[access_pb2.access]
    return not rule.one_operator_suffices and any(
        access_pb2.ROLE_OPERATOR in roles and access_pb2.ROLE_AUDITOR not in roles
        for roles in (rule.roles, rule.console.roles)
    )


def needs_approval(call: Call) -> bool:
    """Return whether an authenticated call needs a second operator in a cluster that requires one."""
    principal = call.authenticated_caller.principal
    if principal is None or principal.role != Role.OPERATOR or not may_need_approval(call.method):
        return False
    return not is_protective(require_decoded(call.request))


def is_protective(request: Message) -> bool:
    """Return whether a request only freezes an account, or only suspends a user's access."""
    if isinstance(request, ChangeAccountRequest):
        return request.kind == TRANSACTION_KIND_FREEZE
    return isinstance(request, ChangeUserRequest) and not _unprotective_fields(request)


def _unprotective_fields(request: ChangeUserRequest) -> set[str]:
    fields = {field.name for field, _ in request.ListFields()} - _PROTECTIVE_FIELDS
    return fields - {"is_disabled"} if request.is_disabled else fields


def refuse_operator_change(request: AddUserRequest | ChangeUserRequest, user: User | None) -> None:
    """Raise `FailedPrecondition` if a request creates, promotes or enables an operator, or sets their credentials.

    ``user`` is the current record of the user that the request refers to. A second approval would not make such a
    request safe, because the proposer would know the new password and could then accept their own proposals.
    """
    is_refused = request.role == access_pb2.ROLE_OPERATOR
    if isinstance(request, ChangeUserRequest) and user and user.role == Role.OPERATOR:
        is_refused |= not _unprotective_fields(request) <= _FIELDS_WITHOUT_CREDENTIALS
    if is_refused:
        raise FailedPrecondition(
            "this cluster requires a second approver, so the console cannot create, promote or enable an operator,"
            " or change an operator's credentials: use `cluster user` with the operator's certificate"
        )


def subject_of(request: Message) -> str:  # noqa: PLR0911 - one return for each kind of subject
    """Return the name of what a request changes, such as "the account bob@HDFC". The request may be invalid."""
    match request:
        case ChangeAccountRequest():
            return f"the account {'@'.join(split_account(request.account) or ())}"
        case AddUserRequest() | ChangeUserRequest() | SecureUserRequest() | OffboardUserRequest():
            return f"the user {fold_user(request.name)}"
        case ReversePaymentRequest():
            return f"the payment {request.original_id}"
        case ResolveTransferRequest():
            return f"the bank transfer {request.id}"
        case RevokeUserApiKeyRequest():
            return f"the API key {request.id}"
        case RevokeUserMandateRequest():
            return f"the mandate {request.mandate_id}"
        case CloseWindowRequest() | SettleWindowRequest():
            return f"window {request.number}"
        case ResolveInDoubtRequest():
            return f"the transaction {request.transaction.payment_id.hex()} of {request.transaction.payer}"
    return ""


class ApprovalGate(Interceptor):
    """Passes every call of a method that `may_need_approval` to ``handle``.

    That includes the calls that need no approval, because they may change the subject of a waiting proposal.
    This is the last interceptor, so ``proceed`` runs only the method itself.
    """

    def __init__(self, handle: Callable[[Call, Proceed], Awaitable[Message | None]]) -> None:
        super().__init__()
        self._handle = handle

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable["MethodHandler | None"]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> "MethodHandler | None":
        """Wrap only the methods that may need approval, so that payments incur no overhead."""
        inner = await continuation(handler_call_details)
        if inner is None or not may_need_approval(handler_call_details.method):
            return inner
        return await super().intercept_service(continuation, handler_call_details)

    async def intercept(self, call: Call, proceed: Proceed) -> Message | None:
        """Pass a call to ``handle``."""
        return await self._handle(call, proceed)
