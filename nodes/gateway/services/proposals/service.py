"""Proposals, which are calls that wait for approval by a second operator (see `gate`).

    WAITING -> RUNNING -> DONE | REFUSED | UNCONFIRMED      another operator accepts the proposal
    WAITING -> REJECTED | EXPIRED | CANCELLED
    UNCONFIRMED -> RUNNING                                  another operator finishes it, while ``can_finish``

Each state is durable before anything depends on it (`nodes.gateway.services.proposals.store`). A request runs
again only if it is idempotent, so it never has an effect twice. Nor does it repeat a decline
(`nodes.gateway.services.bulk_funding.funder`).

A proposal is cancelled when one of its premises changes (`nodes.gateway.services.proposals.premises`), or when an
operator acts on its subject. That includes freezing a frozen account or disabling a disabled user, because the
operator who does so has a new reason that the proposer did not know.
"""

import asyncio
import secrets
import traceback
from collections.abc import Callable, Iterable
from contextlib import suppress
from contextvars import copy_context
from copy import deepcopy
from dataclasses import replace
from functools import partial
from typing import Any

from google.protobuf.message import Message

from interbank.v1 import proposal_pb2 as pb
from interbank.v1 import proposal_pb2_grpc
from interbank.v1.activation_pb2 import ActivationLink
from interbank.v1.operator_pb2 import GetStatusResponse
from nodes.common.clock import clock
from nodes.common.errors import print_error
from nodes.common.tasks import cancel_all
from nodes.gateway.access import Access
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.gateway.registry.people import find_user
from nodes.gateway.services.proposals.action import (
    Action,
    Approval,
    Detail,
    PersonalDetail,
    Scope,
    WarningDetail,
    collect_rows,
    current_approval,
    is_admitted_as_repeat,
)
from nodes.gateway.services.proposals.gate import Verdict, decide, is_operators_session
from nodes.gateway.services.proposals.premises import digest_premises, explain_change, shown_premises
from nodes.gateway.services.proposals.store import LIFETIME_S, Held, Origin, ProposalStore, basis_of
from nodes.rpc.context import Caller, Context, current_caller, current_principal, set_caller
from nodes.rpc.errors import FailedPrecondition, InvalidArgument, NotFound, PermissionDenied, RpcError
from nodes.rpc.interceptors.base import Call, Proceed, current_call, require_decoded

WAITING_PER_OPERATOR_MAX = 20
ACCEPT_WAIT_S = 3.0
"""How long `AcceptProposal` waits for the request's result. This is less than a client's usual deadline."""
_POLLED_BYTES_MAX = 1024 * 1024
"""A running proposal is polled. Listing the steps of a larger request each time would starve that request."""
_EXPIRY_INTERVAL_S = 60.0
_REFUSALS = InvalidArgument, FailedPrecondition, NotFound, PermissionDenied
"""The errors that a repeat of the request would also meet."""
_STATES_WITHOUT_EFFECT = (
    pb.PROPOSAL_STATE_REFUSED,
    pb.PROPOSAL_STATE_REJECTED,
    pb.PROPOSAL_STATE_EXPIRED,
    pb.PROPOSAL_STATE_CANCELLED,
)


class AwaitingApproval(FailedPrecondition):
    """The call has not run, because it needs approval. The caller receives ``proposal`` as an error detail."""

    def __init__(self, proposal: pb.Proposal) -> None:
        super().__init__(f"this change is waiting for a second operator to accept it, as proposal {proposal.id}")
        self.details = [proposal]


class ProposalService(proposal_pb2_grpc.ProposalServiceServicer):
    """Implements proposal.proto for one term of leadership. Keep `run` running.

    ``servicers`` declare the actions, ``secret`` protects the stored proposals, and ``now_s`` returns Unix time.
    """

    def __init__(
        self,
        engine: PaymentEngine,
        audit: PaymentAuditLog,
        access: Access,
        servicers: Iterable[object],
        secret: bytes,
        now_s: Callable[[], float] = clock.now_s,
    ) -> None:
        self._rows = collect_rows(servicers)
        self._engine = engine
        self._audit = audit
        self._registry = access.registry
        self._access = access
        self._now_s = now_s
        self._store = ProposalStore(engine.query_at_once, access.registry, self._rows, secret, now_s)
        self._runs: set[asyncio.Task[None]] = set()

    async def run(self) -> None:
        """Load the proposals, and keep deleting old ones. Cancelling this interrupts the running requests."""
        try:
            for held in await self._store.query(self._list):
                if held.premises is None:
                    with suppress(RpcError):
                        await self._check_premises(held)
            while True:
                await self._store.query(lambda _: asyncio.sleep(0))
                await asyncio.sleep(_EXPIRY_INTERVAL_S)
        finally:
            await cancel_all(*self._runs)

    async def run_or_propose(self, call: Call, proceed: Proceed) -> Message | None:
        """Run a call that `ApprovalGate` intercepted, or store it as a proposal and raise `AwaitingApproval`."""
        if (row := self._rows.get(type(require_decoded(call.request)))) is None:
            raise FailedPrecondition(f"{call.method} cannot be shown to a second approver: declare its action")
        if explanation := row.action.explain_removed(call.request):
            raise InvalidArgument(explanation)
        verdict = Verdict.RUN
        if is_operators_session(call.authenticated_caller):
            request, scope = _attribute(call), Scope(self._engine, self._access, call, self.list_proposed)
            verdict = await decide(row.action, request, scope)
            if verdict is Verdict.PROPOSE:
                raise AwaitingApproval(await self._propose(row.action, request, scope))
        return await self._execute(row.action, call, proceed, is_repeat=verdict is Verdict.REPEAT)

    async def list_proposed(self) -> dict[str, Message]:
        """Return the request of each proposal that has not ended, by the proposal's ID. Do not change them."""
        return {
            held.proposal.id: held.request for held in await self._store.query(self._list) if not held.has_ended
        }

    async def _execute(
        self, action: Action[Any], call: Call, proceed: Proceed, *, is_repeat: bool = False
    ) -> Message | None:
        """Run a call, and cancel the proposals that it outdates. No call runs anywhere else."""
        outdates = action.outdates_proposals(call.request) and (action.repeat_outdates_proposals or not is_repeat)
        subject = action.subject(call.request) if outdates else ""
        # Beforehand, because the bank may be slow and the gateway may crash. Afterwards, for newer proposals.
        await self._store.cancel_about(subject, call.authenticated_caller)
        token = is_admitted_as_repeat.set(is_repeat)
        try:
            response = await proceed(call)
        finally:
            is_admitted_as_repeat.reset(token)
        await self._store.cancel_about(subject, call.authenticated_caller)
        if action.restate:  # It may have done a part of the others, whose titles the list of proposals shows.
            with suppress(RpcError):
                for held in await self._store.query(self._list):
                    await self._restate(held)
        return response

    async def _propose(self, action: Action[Any], request: Message, scope: Scope) -> pb.Proposal:
        """Store a confirmed request as a proposal, and return that proposal."""
        caller, proposed_after = scope.call.authenticated_caller, self._engine.coordinator.last_sequence
        assert caller.principal is not None
        # Before the description, so that a change between the two cancels the proposal.
        premises = digest_premises(await action.premises(request, self._engine, self._access))
        title, details, user, fields = await action.describe(request, scope)
        proposal = fields or pb.Proposal()
        _set_description(proposal, title, details)
        effects = [detail[0] if isinstance(detail, PersonalDetail) else ": ".join(detail) for detail in details]
        origin = Origin(caller.identity, caller.thumbprint, caller.principal.token_id, caller.host)
        basis = basis_of(user) if user else None
        held = Held(proposal, scope.call.method, action, request, origin, basis, proposed_after=proposed_after)
        held.premises = premises
        return await self._present(await self._store.query(partial(self._add, held, effects, caller)), caller)

    async def _check_premises(self, held: Held) -> None:
        """Cancel an open proposal if one of its premises has changed. Raises `RpcError` if that is unknown."""
        if not held.is_open or (held.action.leaves_out_changed and held.premises is not None):
            return
        changed_at_s = held.changed_at_s
        try:
            present = await held.action.premises(held.request, self._engine, self._access)
            change = explain_change(held.premises, present)
        except _REFUSALS as error:
            present, change = {}, error.brief_message

        async def record(_: GatewayState) -> None:
            if not held.is_open or held.changed_at_s != changed_at_s:  # Another call has accepted it meanwhile.
                return
            if change:
                self._store.cancel(held, change)
            elif held.premises is None:
                self._store.keep_premises(held, digest_premises(present))

        await self._store.query(record)

    async def _restate(self, held: Held) -> None:
        """Make a waiting proposal show what is left of it. Raises `RpcError` if that is unknown."""
        if not (held.is_waiting and held.action.restate):
            return

        async def list_others() -> dict[str, Message]:
            return {key: other for key, other in (await self.list_proposed()).items() if key != held.proposal.id}

        # A copy, because another call may accept the proposal meanwhile.
        request, scope = deepcopy(held.request), Scope(self._engine, self._access, current_call.get(), list_others)
        token = shown_premises.set(held.premises)
        try:
            description, refusal = await held.action.restate(request, scope), ""
        except _REFUSALS as error:
            description, refusal = None, error.brief_message
        finally:
            shown_premises.reset(token)

        async def record(_: GatewayState) -> None:
            if not held.is_waiting:
                return
            if description is None:
                self._store.cancel(held, refusal)
                return
            before, held.request = (deepcopy(held.proposal), held.request), request
            _set_description(held.proposal, description.title, description.details)
            if (held.proposal, held.request) != before:
                self._store.update(held, pb.PROPOSAL_STATE_WAITING)

        await self._store.query(record)

    async def _present(self, held: Held, reader: Caller) -> pb.Proposal:
        """Return a copy of a proposal with its duplicates, and with any secret that is meant for ``reader``."""
        proposal = deepcopy(held.proposal)
        proposal.can_finish &= not held.is_running
        proposal.MergeFrom(held.action.annotate(held.request))
        if held.is_open:
            duplicates = {
                other.proposal.id: other.proposal.transaction_id
                for other in self._store.held.values()
                if other is not held
                and other.effect == held.effect
                and other.proposal.state not in _STATES_WITHOUT_EFFECT
            }
            proposal.duplicate_proposal_ids.extend(duplicates)
            recorded = {*await held.action.find_duplicates(held.request, self._engine)}
            recorded -= {proposal.transaction_id, *duplicates.values()}
            proposal.duplicate_transaction_ids.extend(sorted(recorded))
        elif (link := held.link) and reader.principal and await self._is_usable(link, proposal.invited_user):
            if reader.principal.user == proposal.proposer:
                proposal.link.CopyFrom(ActivationLink(token=link.token, expires_at=link.expires_at))
            elif reader.principal.user == proposal.decided_by:
                proposal.link.CopyFrom(ActivationLink(code=link.code, expires_at=link.expires_at))
        return proposal

    async def _is_usable(self, link: ActivationLink, name: str) -> bool:
        user = await find_user(name, self._engine)
        return bool(user and user.activation and user.activation.accepts(link.token, link.code, clock.now_us()))

    async def _add(self, held: Held, effects: list[str], caller: Caller, state: GatewayState) -> Held:
        """Store a new proposal and return it. If the same request is still pending, return its proposal."""
        assert caller.principal is not None
        proposal, name = held.proposal, caller.principal.user
        held.proposer_changed_at_us = (await state.store.registry.load_users([name]))[name].changed_at_us
        self._access.authenticator.require_current(caller)
        own = [
            other for other in self._store.held.values() if other.proposal.proposer == name and not other.has_ended
        ]
        for other in own:
            if (other.method, other.request) != (held.method, held.request):
                continue
            if not other.is_waiting or other.premises in (None, held.premises):
                return other
            self._store.cancel(other, "its subject has changed, and it was proposed again")
        if len(own) >= WAITING_PER_OPERATOR_MAX:
            raise FailedPrecondition(
                f"{name} has {len(own)} proposals waiting, which is the limit:"
                " ask another operator to accept some of them, or withdraw some"
            )
        proposal.id, proposal.proposer = secrets.token_hex(16), name
        proposal.proposed_at.FromMicroseconds(int(self._now_s() * 1e6))
        proposal.expires_at.FromSeconds(proposal.proposed_at.seconds + LIFETIME_S)
        self._audit.record(caller, "propose", proposal=proposal.id, change=proposal.title, effects=effects)
        self._store.update(held, pb.PROPOSAL_STATE_WAITING)
        return held

    async def ListProposals(self, request: pb.ListProposalsRequest, context: Context) -> pb.ListProposalsResponse:
        """Return all proposals, or those about some subjects, newest first."""
        proposals = [
            await self._present(held, current_caller())
            for held in await self._store.query(self._list)
            if not request.subject_ids or held.subject_ids.intersection(request.subject_ids)
        ]
        return pb.ListProposalsResponse(proposals=proposals, second_approver=self._registry.second_approver)

    async def GetProposal(self, request: pb.GetProposalRequest, context: Context) -> pb.GetProposalResponse:
        """Return a proposal with its steps."""
        held = await self._store.query(partial(self._find, request.id))
        with suppress(RpcError):  # The acceptance checks again.
            await self._check_premises(held)
            await self._restate(held)
        # The state is read first, so that a proposal never appears to have ended with steps that are out of date.
        proposal = await self._present(held, current_caller())
        if held.is_running and held.request.ByteSize() > _POLLED_BYTES_MAX:
            return pb.GetProposalResponse(proposal=proposal)
        token = shown_premises.set(held.premises)
        try:
            proposal.steps.extend(await held.action.list_steps(held.request, self._engine, held.proposed_after))
        finally:
            shown_premises.reset(token)
        return pb.GetProposalResponse(proposal=proposal)

    async def AcceptProposal(
        self, request: pb.AcceptProposalRequest, context: Context
    ) -> pb.AcceptProposalResponse:
        """Start another operator's request if the proposal is open, and wait briefly for its result."""
        approver, principal, variables = current_caller(), current_principal(), copy_context()
        found = await self._store.query(partial(self._find, request.id))
        await self._check_premises(found)
        await self._restate(found)

        # The query also starts the request, because it runs to its end even if this call is cancelled.
        async def start(state: GatewayState) -> tuple[Held, asyncio.Task[None] | None]:
            held = await self._find(request.id, state)
            if held.is_open:
                if held.proposal.proposer == principal.user:
                    raise PermissionDenied("you cannot accept your own proposal: ask another operator")
                await self._store.verify(held, state)
            self._access.authenticator.require_current(approver)
            if not held.is_open:
                return held, None
            if principal.needs_passkey:  # The id stands for one request, which never changes.
                self._access.step_up.confirm_request(approver, request)
            self._record_decision(held, approver, "accept_proposal")
            is_repeat, held.approver = not held.is_waiting, approver
            held.proposal.decided_by, held.proposal.can_finish = principal.user, held.is_repeatable
            self._store.update(held, pb.PROPOSAL_STATE_RUNNING)
            await self._store.save(state)
            task = asyncio.create_task(self._run(held, is_repeat=is_repeat), context=variables)
            self._runs.add(task)
            task.add_done_callback(self._runs.discard)
            return held, task

        held, task = await self._store.query(start)
        if task:
            await asyncio.wait([task], timeout=ACCEPT_WAIT_S)
        return pb.AcceptProposalResponse(proposal=await self._present(held, approver))

    async def _run(self, held: Held, *, is_repeat: bool) -> None:
        """Run an accepted request as its proposer. If this is cancelled, the next term finds it interrupted."""
        call = replace(current_call.get(), method=held.method, request=held.request, caller=held.as_proposer())
        current_approval.set(Approval(held.proposed_after, is_repeat, held.proposal.decided_by))
        shown_premises.set(held.premises)
        try:
            await held.action.recheck(held.request, self._engine)
            response = await self._execute(held.action, call, self._call_method)
            if isinstance(link := getattr(response, "link", None), ActivationLink) and link.code:
                held.link = link
            elif isinstance(link, ActivationLink) and link.is_mailed:
                held.proposal.link.is_mailed = True
            outcome = held.action.judge(response)
        except RpcError as error:
            is_refused = isinstance(error, _REFUSALS) and not is_repeat  # The first run may have had an effect.
            state = pb.PROPOSAL_STATE_REFUSED if is_refused else pb.PROPOSAL_STATE_UNCONFIRMED
            outcome = state, error.brief_message
        except Exception:  # As in any other call, a bug in one method must not stop the payments.
            print_error(traceback.format_exc())
            outcome = pb.PROPOSAL_STATE_UNCONFIRMED, "an internal error occurred"

        async def end(_: GatewayState) -> None:
            held.approver = None
            self._store.update(held, *outcome)

        await self._store.query(end)

    async def _call_method(self, call: Call) -> Message | None:
        """Call a servicer directly. The interceptors admitted the call when it was proposed."""
        set_caller(call.authenticated_caller)
        request = deepcopy(require_decoded(call.request))  # A method may change it, but it must stay as approved.
        return await self._rows[type(request)].method(request, call.context)

    async def RejectProposal(
        self, request: pb.RejectProposalRequest, context: Context
    ) -> pb.RejectProposalResponse:
        """Reject a waiting proposal, or abandon what is left of an interrupted one, and return it."""
        caller, name = current_caller(), current_principal().user
        found = await self._store.query(partial(self._find, request.id))
        abandon = found.action.abandon if found.is_open and not found.is_waiting else None
        if abandon:  # The proposal stays open if this fails, so that an operator can try again.
            await abandon(found.request, self._engine)

        async def reject(state: GatewayState) -> Held:
            held = await self._find(request.id, state)
            if held.is_open:
                self._record_decision(held, caller, "reject_proposal")
                if held.is_waiting:
                    held.proposal.decided_by = name
                    self._store.update(held, pb.PROPOSAL_STATE_REJECTED)
                else:
                    self._store.cancel(held, f"{name} has abandoned the rest")
            return held

        held = await self._store.query(reject)
        if abandon:
            await self._store.cancel_about(held.subject, caller)
        return pb.RejectProposalResponse(proposal=await self._present(held, caller))

    def describe(self, status: GetStatusResponse) -> None:
        """Add to ``status`` whether a second approver is required, and which proposals need an operator."""
        self._store.expire()
        opened_at_s = [held.changed_at_s for held in self._store.held.values() if held.is_open]
        status.gateway.second_approver = self._registry.second_approver
        status.gateway.waiting_proposals = len(opened_at_s)
        status.gateway.newest_proposal_us = int(max(opened_at_s, default=0) * 1e6)

    async def _list(self, _: GatewayState) -> list[Held]:
        return [*reversed(self._store.held.values())]

    async def _find(self, proposal_id: str, _: GatewayState) -> Held:
        if proposal_id not in self._store.held:
            raise NotFound("there is no such proposal: it ended over a day ago, or the gateway was recovered")
        return self._store.held[proposal_id]

    def _record_decision(self, held: Held, caller: Caller, action: str) -> None:
        proposal = held.proposal
        self._audit.record(caller, action, proposal=proposal.id, proposer=proposal.proposer, change=proposal.title)


def _set_description(proposal: pb.Proposal, title: str, details: Iterable[Detail]) -> None:
    proposal.title = title
    proposal.ClearField("details")
    for detail in details:
        proposal.details.add(label=detail[0], text=detail[1], is_warning=isinstance(detail, WarningDetail))


def _attribute(call: Call) -> Message:
    """Return a copy of a call's request, without unknown fields and with the caller as any ``actor``."""
    principal, received = call.authenticated_caller.principal, require_decoded(call.request)
    assert principal is not None
    request: Any = type(received)()
    request.CopyFrom(received)
    request.DiscardUnknownFields()
    if "actor" in received.DESCRIPTOR.fields_by_name:
        request.actor = principal.user
    return request  # type: ignore[no-any-return]
