"""Determines which operator calls require a second approver, and intercepts those calls.

In a cluster that requires a second approver, the first row that applies to a call decides:

    If the call                                                 then it
    is also allowed for auditors                                runs
    has ``one_operator_suffices`` in its access rule            runs
    has no `Action`                                             is refused
    is made with the operator's certificate                     runs
    is protective, such as a freeze                             runs
    repeats a request that has already run                      runs, and only reports the result
    is any other call                                           waits as a proposal

In any cluster, an operator who has a passkey must first confirm a protective call, or one that would wait.
"""

from collections.abc import Awaitable, Callable
from enum import Enum, auto
from functools import cache

import grpc
from google.protobuf.message import Message

from interbank.v1 import access_pb2
from nodes.core.roles import Role
from nodes.gateway.services.proposals.action import Action, Scope
from nodes.rpc.context import Caller
from nodes.rpc.interceptors.base import Call, Interceptor, MethodHandler, Proceed, find_method


class Verdict(Enum):
    """What happens to a call that the gate has not refused."""

    RUN = auto()
    REPEAT = auto()
    PROPOSE = auto()


@cache
def may_need_approval(method: str) -> bool:
    """Return whether the access rule of ``/package.Service/Method`` requires approval for some of its calls."""
    rule = find_method(method).GetOptions().Extensions[access_pb2.access]
    return not rule.one_operator_suffices and any(
        access_pb2.ROLE_OPERATOR in roles and access_pb2.ROLE_AUDITOR not in roles
        for roles in (rule.roles, rule.console.roles)
    )


def is_operators_session(caller: Caller) -> bool:
    """Return whether an operator has logged in, as opposed to calling with the operator's certificate."""
    return caller.principal is not None and caller.principal.role == Role.OPERATOR


async def decide[Request: Message](action: Action[Request], request: Request, scope: Scope) -> Verdict:
    """Return what happens to a call of an operator's session. Raises `RpcError`, such as `PasskeyRequired`."""
    caller, registry = scope.call.authenticated_caller, scope.access.registry
    assert caller.principal is not None
    has_passkey, is_protective = caller.principal.needs_passkey, action.is_protective(request)
    await action.admit(request, scope)
    if not (registry.second_approver or has_passkey):
        return Verdict.RUN
    # A repeat changes nothing, so an approver must never be shown it as a change.
    if not is_protective and await action.is_repeat(request, scope):
        return Verdict.REPEAT
    if has_passkey and not action.asks_for_passkey(request):
        scope.access.step_up.confirm_request(caller, request)
    return Verdict.PROPOSE if registry.second_approver and not is_protective else Verdict.RUN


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
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[MethodHandler | None]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> MethodHandler | None:
        """Wrap only the methods that may need approval, so that payments incur no overhead."""
        inner = await continuation(handler_call_details)
        if inner is None or not may_need_approval(handler_call_details.method):
            return inner
        return await super().intercept_service(continuation, handler_call_details)

    async def intercept(self, call: Call, proceed: Proceed) -> Message | None:
        """Pass a call to ``handle``."""
        return await self._handle(call, proceed)
