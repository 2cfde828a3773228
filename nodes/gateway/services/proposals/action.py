"""The row with which a subject declares an operator's action, which is an RPC that may need a second approver.

Each subject keeps its rows in its module ``actions``, and marks the method that carries out a row with `runs`.
"""

import inspect
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, NamedTuple

from google.protobuf.message import Message

from interbank.v1 import proposal_pb2 as pb
from nodes.core.users.registry import User
from nodes.gateway.access import Access
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.services.proposals.premises import Premises
from nodes.rpc.context import Context, peer_host
from nodes.rpc.errors import Aborted, FailedPrecondition, ResourceExhausted, Unavailable
from nodes.rpc.interceptors.base import Call

Detail = tuple[str, str]
"""The label and the text of one effect of a request."""
Outcome = tuple[pb.ProposalState.ValueType, str]
"""The state in which a proposal ends, and its explanation."""
DONE: Outcome = pb.PROPOSAL_STATE_DONE, ""


class PersonalDetail(Detail):
    """A detail whose text can be erased later, such as a display name. The audit log records only its label."""


class WarningDetail(Detail):
    """A detail that the approver's page makes prominent."""


def warn(*texts: str) -> list[Detail]:
    """Return a warning for each text that is not empty."""
    return [WarningDetail(("Warning", text)) for text in texts if text]


class Description(NamedTuple):
    """What the approver reads. It shows every field that has an effect, as the RPC will parse that field."""

    title: str
    details: list[Detail]
    basis: User | None = None
    """The user whose access the approver relies on. The proposal is cancelled if that access changes."""
    fields: pb.Proposal | None = None
    """Any further fields of the proposal, such as ``transaction_id``."""


ListProposed = Callable[[], Awaitable[Mapping[str, Message]]]
"""Returns the request of each proposal that has not ended, by the proposal's ID."""


async def list_nothing() -> Mapping[str, Message]:
    """Stand in for `ListProposed` where there are no proposals."""
    return {}


class Scope(NamedTuple):
    """The parts of the gateway that an action's functions may use, and the call that has brought the request."""

    engine: PaymentEngine
    access: Access
    call: Call
    list_proposed: ListProposed = list_nothing


class Approval(NamedTuple):
    """The proposal that the current call carries out."""

    proposed_after: int
    """The newest sequence number at the time of the proposal."""
    is_finishing: bool
    """Whether an earlier run of the proposal was interrupted."""
    approver: str = ""
    """The name of the operator who has accepted it."""


current_approval: ContextVar[Approval | None] = ContextVar("current_approval", default=None)
is_admitted_as_repeat: ContextVar[bool] = ContextVar("is_admitted_as_repeat", default=False)
"""Whether the current call has passed the gate without an approval, only because of `Action.is_repeat`."""


async def reauthenticate(request: Any, scope: Scope, *, is_needed: bool) -> None:
    """Remove ``operator_password`` from a request and, if ``is_needed``, require fresh authentication.

    This is for `Action.admit`. The gate asks an operator who has a passkey for it, so they are not asked here.
    """
    caller, step_up, password = scope.call.authenticated_caller, scope.access.step_up, request.operator_password
    request.ClearField("operator_password")
    if is_needed and not step_up.is_passkey_fresh(caller):
        await step_up.authenticate_afresh(caller, request, password, peer_host(scope.call.context))


@contextmanager
def after_first_commit() -> Iterator[None]:
    """Replace the errors that would tell the caller that the request has had no effect."""
    try:
        yield
    except (Unavailable, ResourceExhausted) as error:
        raise Unavailable(f"some steps are left, because {error.brief_message}") from error
    except FailedPrecondition as error:
        raise Aborted(f"some steps are left, because {error.message}") from error


async def _nothing(*_: object) -> Any:
    """Check nothing, find nothing, and answer no."""
    return ()


async def _no_premises(*_: object) -> Premises:
    return {}


@dataclass(frozen=True)
class Action[Request: Message]:
    """What the gate needs to know about one RPC. Every function may raise `RpcError` to refuse the request.

    The functions receive the copy of an operator's request that a proposal stores, with the operator as ``actor``.
    ``admit``, ``is_repeat``, ``describe`` and ``restate`` may normalize that copy, and must remove any password.
    """

    request_type: type[Request]
    subject: Callable[[Request], str]
    """Names what a request changes, such as "the user bob", or is empty. The request may be invalid."""
    describe: Callable[[Request, Scope], Awaitable[Description]]
    """Refuses whatever the RPC would refuse, before another operator is asked, and describes the rest."""
    restate: Callable[[Request, Scope], Awaitable[Description]] | None = None
    """Describes what is left of a waiting request, if other calls can do a part of it. A refusal cancels it.

    It runs just before the acceptance too, so that an accepted proposal's title is its result. The approver may
    have read an earlier description, so what is left must never grow. The scope's call may be anybody's.
    """
    subject_ids: Callable[[Request], Iterable[str]] = lambda _: ()
    """Returns the users, accounts and records on whose pages a proposal appears (``ListProposalsRequest``)."""
    effect: Callable[[Request], object] = lambda _: None
    """Two proposals with the same subject and an equal effect are shown as possible duplicates."""
    outdates_proposals: Callable[[Request], bool] = lambda _: True
    """Whether running a request cancels the other proposals about its subject."""
    premises: Callable[[Request, PaymentEngine, Access], Awaitable[Premises]] = _no_premises
    """Reads the facts that decide what a request does, if the approver sees them and the request lacks them.

    It runs before ``describe``, so the request may be invalid. Omit a fact once the request's own steps may have
    changed it, or an interrupted proposal could not be finished. Omit what a stranger can change at will.
    """
    leaves_out_changed: bool = False
    """Whether a changed premise leaves out one row of a list, and does not cancel the proposal.

    The RPC, ``restate`` and ``list_steps`` must then compare each row's premises with `shown_premises`.
    """

    explain_removed: Callable[[Request], str] = lambda _: ""
    """Names the replacement if a request uses a feature that has been removed, or else returns an empty string.

    Such a call is refused, and such a stored proposal is cancelled. The request still has its unknown fields.
    """
    admit: Callable[[Request, Scope], Awaitable[None]] = _nothing
    """Checks every request of an operator's session, in any cluster, before anything else."""
    is_protective: Callable[[Request], bool] = lambda _: False
    """Whether a request only takes access away, so that it must not wait for a second operator."""
    is_repeat: Callable[[Request, Scope], Awaitable[bool]] = _nothing
    """Whether a request has already run, so that the RPC can only report the result.

    Other calls run between this check and the RPC. Unless the answer stays true for ever, as it does for a used
    idempotency key, the RPC must write nothing if `is_admitted_as_repeat` is set.
    """
    repeat_outdates_proposals: bool = False
    """Whether ``outdates_proposals`` also applies to a repeat."""
    asks_for_passkey: Callable[[Request], bool] = lambda _: False
    """Whether both ``describe`` and the RPC ask for the operator's passkey, so that the gate must not."""

    recheck: Callable[[Request, PaymentEngine], Awaitable[None]] = _nothing
    """Checks an accepted request each time before it runs."""
    abandon: Callable[[Request, PaymentEngine], Awaitable[None]] | None = None
    """Ends what an interrupted request has begun, when an operator abandons the rest."""
    judge: Callable[[Any], Outcome] = lambda _: DONE
    """Reads the RPC's response. An RPC can also raise `Unavailable` to say that it has left steps undone."""
    list_steps: Callable[[Request, PaymentEngine, int], Awaitable[Sequence[pb.ProposalStep]]] = _nothing
    """Tells from the records how far a request has come. The last argument is `Approval.proposed_after`."""
    find_duplicates: Callable[[Request, PaymentEngine], Awaitable[Iterable[str]]] = _nothing
    """Returns the IDs of the recent transactions that had the same effect as a request."""
    annotate: Callable[[Request], pb.Proposal] = lambda _: pb.Proposal()
    """Returns the fields of a proposal that are not stored."""


class Row(NamedTuple):
    """An action, and the servicer's method that carries it out."""

    action: Action[Any]
    method: Callable[[Message, Context], Awaitable[Message]]


def runs[Method](action: Action[Any]) -> Callable[[Method], Method]:
    """Return the decorator for the servicer's method that carries out ``action``."""

    def mark(method: Method) -> Method:
        vars(method)["action"] = action
        return method

    return mark


def collect_rows(servicers: Iterable[object]) -> dict[type[Message], Row]:
    """Return the rows that the servicers have declared, by the type of their requests."""
    return {
        method.action.request_type: Row(method.action, getattr(servicer, name))
        for servicer in servicers
        for name, method in inspect.getmembers(type(servicer), lambda member: hasattr(member, "action"))
    }
