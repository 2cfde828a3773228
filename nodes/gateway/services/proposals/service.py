"""Proposals, which are calls that wait for approval by a second operator (see `gate`).

    WAITING -> RUNNING -> DONE | REFUSED | UNCONFIRMED      another operator accepts the proposal
    WAITING -> REJECTED | EXPIRED | CANCELLED
    UNCONFIRMED -> RUNNING                                  another operator finishes it, while ``can_finish``

Each state is durable before anything depends on it (`nodes.gateway.services.proposals.store`). A request runs
again only if it is idempotent, so it never has an effect twice. Nor does it repeat a decline
(`nodes.gateway.services.funding.funder`).

A proposal is cancelled when its subject changes. Freezing a frozen account or disabling a disabled user counts as
a change, because the operator who does so has a new reason that the proposer did not know.

A new type of request needs a case in `describe_request`, and may have one in `subject_of` and in `list_steps`. Its
method must raise `Unavailable` if it leaves steps undone.
"""

import asyncio
import secrets
import traceback
from collections.abc import Callable, Sequence
from contextvars import copy_context
from copy import deepcopy
from dataclasses import replace
from functools import partial
from typing import Any, NoReturn, TypeGuard

from google.protobuf.message import Message

from interbank.money import fold_currency
from interbank.names import format_transaction_id
from interbank.v1 import proposal_pb2 as pb
from interbank.v1 import proposal_pb2_grpc
from interbank.v1.access_pb2 import Role
from interbank.v1.account_pb2 import (
    ChangeAccountRequest,
    ChangeAccountResponse,
    ReversePaymentRequest,
    ReversePaymentResponse,
)
from interbank.v1.activation_pb2 import ActivationLink
from interbank.v1.admin_pb2 import (
    AddUserRequest,
    ChangeUserRequest,
    SecureUserRequest,
)
from interbank.v1.bank_statement_pb2 import ResolveTransferResponse
from interbank.v1.funding_pb2 import RunBatchRequest, RunBatchResponse
from interbank.v1.operator_pb2 import GetStatusResponse
from interbank.v1.payment_pb2 import OUTCOME_COMMITTED, OUTCOME_DECLINED
from interbank.v1.settlement_pb2 import SettleWindowResponse
from nodes.common.clock import clock
from nodes.common.errors import print_error
from nodes.common.tasks import cancel_all
from nodes.core.closed_loop.batches import PASSING_REASONS, payout_window
from nodes.core.kinds import FUNDING
from nodes.core.models import Kind, Reason, Transaction
from nodes.core.users.registry import RegistryError, User
from nodes.gateway.access import Access
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import parse_name
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.gateway.registry.idempotency import KeyedRequest, check_key
from nodes.gateway.registry.live import check_names
from nodes.gateway.services.accounts.reversals import find_reversal
from nodes.gateway.services.accounts.service import refuse_derived_id
from nodes.gateway.services.credentials.revocations import lock_user
from nodes.gateway.services.funding.funder import (
    Approval,
    current_approval,
    find_made_by_hand,
    refuse_made_by_hand,
)
from nodes.gateway.services.payments.operator_orders import parse_change
from nodes.gateway.services.proposals.gate import is_protective, needs_approval, refuse_operator_change, subject_of
from nodes.gateway.services.proposals.steps import list_steps
from nodes.gateway.services.proposals.store import LIFETIME_S, Held, Origin, ProposalStore, basis_of
from nodes.gateway.services.proposals.text import ERASABLE_LABELS, describe_request, find_duplicates
from nodes.gateway.services.users.codec import check_password_source, merchant_from_proto
from nodes.presentation.cautions import WARNING_LABEL
from nodes.rpc.context import Caller, Context, current_caller, current_principal, peer_host, set_caller
from nodes.rpc.errors import (
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    RpcError,
)
from nodes.rpc.interceptors.base import Call, Proceed, current_call, find_method, require_decoded

WAITING_PER_OPERATOR_MAX = 20
ACCEPT_WAIT_S = 3.0
"""How long `AcceptProposal` waits for the request's result. This is less than a client's usual deadline."""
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
    """Implements proposal.proto for one term of leadership. Set ``servicers``, and keep `run` running.

    ``secret`` protects the stored proposals, and ``now_s`` returns Unix time.
    """

    def __init__(
        self,
        engine: PaymentEngine,
        audit: PaymentAuditLog,
        access: Access,
        secret: bytes,
        now_s: Callable[[], float] = clock.now_s,
    ) -> None:
        self.servicers: Sequence[object] = ()
        """The services whose methods run the accepted requests."""
        self._engine = engine
        self._audit = audit
        self._registry = access.registry
        self._access = access
        self._currency = access.currency
        self._now_s = now_s
        self._store = ProposalStore(engine.query_at_once, access.registry, secret, now_s)
        self._runs: set[asyncio.Task[None]] = set()

    async def run(self) -> None:
        """Load the proposals, and keep deleting old ones. Cancelling this interrupts the running requests."""
        try:
            while True:
                await self._store.query(lambda _: asyncio.sleep(0))
                await asyncio.sleep(_EXPIRY_INTERVAL_S)
        finally:
            await cancel_all(*self._runs)

    async def run_or_propose(self, call: Call, proceed: Proceed) -> Message | None:
        """Run a call that `ApprovalGate` intercepted, or store it as a proposal and raise `AwaitingApproval`.

        An operator who has a passkey must first confirm the call with it, whether or not the cluster requires a
        second approver, and even if the call is protective.
        """
        repeat, proceed = proceed, partial(self._run_and_cancel_outdated, proceed)
        principal = call.authenticated_caller.principal
        # The certificate is exempt, because the commands of 3.0 use such IDs.
        if principal and isinstance(call.request, ChangeAccountRequest | ReversePaymentRequest):
            refuse_derived_id(call.request)
        if not needs_approval(call):
            if principal and principal.needs_passkey and is_protective(require_decoded(call.request)):
                self._access.step_up.confirm_request(call.authenticated_caller, _attribute(call))
            return await proceed(call)
        caller, request = call.authenticated_caller, _attribute(call)
        assert caller.principal is not None
        await self._authenticate_replacement(call, request)
        if not (self._registry.second_approver or caller.principal.needs_passkey):
            return await proceed(call)
        # A repeat changes nothing, so an approver must never be shown it as a change.
        if isinstance(request, KeyedRequest) and (await self._engine.query(partial(check_key, request))).earlier:
            return await repeat(call)
        user, transaction_id = None, ""
        if isinstance(request, ChangeAccountRequest | ReversePaymentRequest):
            change = await self._parse_transaction(request)
            # A decision is final, so the method can only report it, or refuse the reuse of its id.
            if await self._engine.query(lambda state: state.store.load_decisions([change.key])):
                return await proceed(call)
            transaction_id = format_transaction_id(*change.key)
            if change.kind is Kind.UNFREEZE:  # Whether that is safe depends on who can log in as the owner.
                user = await self._load_user(change.payer)
        # A change of a user needs fresh authentication anyway, which for such an operator is the passkey.
        if caller.principal.needs_passkey and not isinstance(request, AddUserRequest | ChangeUserRequest):
            self._access.step_up.confirm_request(caller, request)
        if not self._registry.second_approver:
            return await proceed(call)
        return await self._propose(call, request, user, transaction_id)

    async def _propose(self, call: Call, request: Message, user: User | None, transaction_id: str) -> NoReturn:
        """Store a confirmed request as a proposal, and raise `AwaitingApproval`. ``user`` is its basis, if any."""
        caller, was_disabled = call.authenticated_caller, False
        assert caller.principal is not None
        if isinstance(request, SecureUserRequest):  # The lock can be undone, so it does not wait for the approval.
            before = await self._load_user(parse_name(request.name))
            was_disabled = bool(request.invite and before and before.is_disabled)
            user = await self._engine.query(
                partial(lock_user, self._registry, self._access.authenticator, caller, request)
            )
        if isinstance(request, AddUserRequest | ChangeUserRequest):
            check_password_source(request, is_console=True)
            # Now and not at the acceptance, so that the proposal need not keep the proposer's password.
            await self._access.step_up.authenticate_afresh(
                caller, request, request.operator_password, peer_host(call.context)
            )
            request.ClearField("operator_password")
            user = await self._load_user(parse_name(request.name))
            refuse_operator_change(request, user)
            await self._check_merchant(request)
        proposed_after = self._engine.coordinator.last_sequence
        title, details = await describe_request(request, user, self._engine, self._currency)
        if was_disabled:
            details = [*details, (WARNING_LABEL, "This user was already disabled, and would be enabled again.")]
        proposal = pb.Proposal(title=title, transaction_id=transaction_id)
        if isinstance(request, AddUserRequest | ChangeUserRequest | SecureUserRequest) and request.invite:
            new_role = getattr(request, "role", Role.ROLE_UNSPECIFIED)
            proposal.invited_user = parse_name(request.name)
            proposal.invited_role = new_role if new_role or not user else Role.ValueType(user.role)
        for label, text in details:
            proposal.details.add(label=label, text=text, is_warning=label == WARNING_LABEL)
        origin = Origin(caller.identity, caller.thumbprint, caller.principal.token_id, caller.host)
        held = Held(
            proposal, call.method, request, origin, basis_of(user) if user else None, proposed_after=proposed_after
        )
        held = await self._store.query(partial(self._add, held, caller))
        raise AwaitingApproval(await self._present(held, caller))

    async def _authenticate_replacement(self, call: Call, request: Message) -> None:
        """Require fresh authentication if a request replaces a login, and remove the password from the request.

        An operator who has a passkey confirms every `SecureUserRequest` with it, and is not asked twice.
        """
        if isinstance(request, SecureUserRequest):
            caller, step_up, password = call.authenticated_caller, self._access.step_up, request.operator_password
            request.ClearField("operator_password")
            if request.invite and not step_up.is_passkey_fresh(caller):
                await step_up.authenticate_afresh(caller, request, password, peer_host(call.context))

    async def _parse_transaction(self, request: ChangeAccountRequest | ReversePaymentRequest) -> Transaction:
        if isinstance(request, ReversePaymentRequest):
            refund, _ = await find_reversal(self._engine, request)
            return refund
        request.currency = fold_currency(request.currency)  # so that a repeat finds its proposal
        return parse_change(request)

    async def _check_merchant(self, request: AddUserRequest | ChangeUserRequest) -> None:
        """Refuse a merchant name that is taken now. The name is checked again when the request runs."""
        merchants = {parse_name(request.name): merchant_from_proto(request, is_sandbox=self._registry.is_sandbox)}
        try:
            await self._engine.query(partial(check_names, merchants=merchants))
        except RegistryError as error:
            raise FailedPrecondition(str(error)) from None

    async def _load_user(self, name: str) -> User | None:
        return (await self._engine.query(lambda state: state.store.registry.load_users([name]))).get(name)

    async def _run_and_cancel_outdated(self, proceed: Proceed, call: Call) -> Message | None:
        """Run a call, and cancel the proposals about its subject. A change of a balance cancels none."""
        request = require_decoded(call.request)
        subject = "" if _is_funding(request) else subject_of(request)
        # Beforehand, because the bank may be slow and the gateway may crash. Afterwards, for newer proposals.
        await self._store.cancel_about(subject, call.authenticated_caller)
        response = await proceed(call)
        await self._store.cancel_about(subject, call.authenticated_caller)
        return response

    async def _present(self, held: Held, reader: Caller) -> pb.Proposal:
        """Return a copy of a proposal with its duplicates, and with any secret that is meant for ``reader``."""
        proposal = pb.Proposal()
        proposal.CopyFrom(held.proposal)
        proposal.can_finish &= not held.is_running
        if isinstance(held.request, RunBatchRequest):
            proposal.payout_window = payout_window(held.request.batch.key)
        if held.is_open:
            duplicates = {
                other.proposal.id: other.proposal.transaction_id
                for other in self._store.held.values()
                if other is not held
                and (other.subject, other.proposal.title) == (held.subject, proposal.title)
                and other.proposal.state not in _STATES_WITHOUT_EFFECT
            }
            proposal.duplicate_proposal_ids.extend(duplicates)
            if _is_funding(held.request):
                recorded = await self._engine.query(partial(find_duplicates, parse_change(held.request)))
                proposal.duplicate_transaction_ids.extend(
                    sorted(recorded - {proposal.transaction_id, *duplicates.values()})
                )
        elif (link := held.link) and reader.principal and await self._is_usable(link, proposal.invited_user):
            if reader.principal.user == proposal.proposer:
                proposal.link.CopyFrom(ActivationLink(token=link.token, expires_at=link.expires_at))
            elif reader.principal.user == proposal.decided_by:
                proposal.link.CopyFrom(ActivationLink(code=link.code, expires_at=link.expires_at))
        return proposal

    async def _is_usable(self, link: ActivationLink, name: str) -> bool:
        user = await self._load_user(name)
        return bool(user and user.activation and user.activation.accepts(link.token, link.code, clock.now_us()))

    async def _add(self, held: Held, caller: Caller, state: GatewayState) -> Held:
        """Store a new proposal and return it. If the same request is still pending, return its proposal."""
        assert caller.principal is not None
        proposal, name = held.proposal, caller.principal.user
        held.proposer_changed_at_us = (await state.store.registry.load_users([name]))[name].changed_at_us
        self._access.authenticator.require_current(caller)
        own = [
            other for other in self._store.held.values() if other.proposal.proposer == name and not other.has_ended
        ]
        for other in own:
            if (other.method, other.request) == (held.method, held.request):
                return other
        if len(own) >= WAITING_PER_OPERATOR_MAX:
            raise FailedPrecondition(
                f"{name} has {len(own)} proposals waiting, which is the limit:"
                " ask another operator to accept some of them, or withdraw some"
            )
        proposal.id, proposal.proposer = secrets.token_hex(16), name
        proposal.proposed_at.FromMicroseconds(int(self._now_s() * 1e6))
        proposal.expires_at.FromSeconds(proposal.proposed_at.seconds + LIFETIME_S)
        effects = [
            detail.label if detail.label in ERASABLE_LABELS else f"{detail.label}: {detail.text}"
            for detail in proposal.details
        ]
        self._audit.record(caller, "propose", proposal=proposal.id, change=proposal.title, effects=effects)
        self._store.update(held, pb.PROPOSAL_STATE_WAITING)
        return held

    async def ListProposals(self, request: pb.ListProposalsRequest, context: Context) -> pb.ListProposalsResponse:
        """Return all proposals, newest first."""

        async def read(_: GatewayState) -> list[Held]:
            return [*reversed(self._store.held.values())]

        proposals = [await self._present(held, current_caller()) for held in await self._store.query(read)]
        return pb.ListProposalsResponse(proposals=proposals, second_approver=self._registry.second_approver)

    async def GetProposal(self, request: pb.GetProposalRequest, context: Context) -> pb.GetProposalResponse:
        """Return a proposal with its steps."""
        held = await self._store.query(partial(self._find, request.id))
        # The state is read first, so that a proposal never appears to have ended with steps that are out of date.
        proposal = await self._present(held, current_caller())
        proposal.steps.extend(await list_steps(held.request, self._engine, held.proposed_after))
        return pb.GetProposalResponse(proposal=proposal)

    async def AcceptProposal(
        self, request: pb.AcceptProposalRequest, context: Context
    ) -> pb.AcceptProposalResponse:
        """Start another operator's request if the proposal is open, and wait briefly for its result."""
        approver, principal, variables = current_caller(), current_principal(), copy_context()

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
        current_approval.set(Approval(held.proposed_after, is_repeat))
        try:
            if _is_funding(held.request):
                await self._refuse_if_made_by_hand(parse_change(held.request))
            response = await self._run_and_cancel_outdated(self._call_method, call)
            if isinstance(link := getattr(response, "link", None), ActivationLink) and link.code:
                held.link = link
            outcome = _judge(response)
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

    async def _refuse_if_made_by_hand(self, change: Transaction) -> None:
        by_hand = await find_made_by_hand(self._engine, change.kind)
        if by_hand and not await self._engine.query(lambda state: state.store.load_decisions([change.key])):
            refuse_made_by_hand(change, by_hand)

    async def _call_method(self, call: Call) -> Message | None:
        """Call a servicer directly. The interceptors admitted the call when it was proposed."""
        method = find_method(call.method)
        base = f"{method.containing_service.name}Servicer"
        servicer = next(each for each in self.servicers if base in [cls.__name__ for cls in type(each).__mro__])
        set_caller(call.authenticated_caller)
        request = deepcopy(call.request)  # A method may change its request, which must stay as it was approved.
        response: Message = await getattr(servicer, method.name)(request, call.context)
        return response

    async def RejectProposal(
        self, request: pb.RejectProposalRequest, context: Context
    ) -> pb.RejectProposalResponse:
        """Reject a waiting proposal, or abandon what is left of an interrupted one, and return it."""
        caller, name = current_caller(), current_principal().user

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

        return pb.RejectProposalResponse(proposal=await self._present(await self._store.query(reject), caller))

    def describe(self, status: GetStatusResponse) -> None:
        """Add to ``status`` whether a second approver is required, and which proposals need an operator."""
        self._store.expire()
        opened_at_s = [held.changed_at_s for held in self._store.held.values() if held.is_open]
        status.gateway.second_approver = self._registry.second_approver
        status.gateway.waiting_proposals = len(opened_at_s)
        status.gateway.newest_proposal_us = int(max(opened_at_s, default=0) * 1e6)

    async def _find(self, proposal_id: str, _: GatewayState) -> Held:
        if proposal_id not in self._store.held:
            raise NotFound("there is no such proposal: it ended over a day ago, or the gateway was recovered")
        return self._store.held[proposal_id]

    def _record_decision(self, held: Held, caller: Caller, action: str) -> None:
        proposal = held.proposal
        self._audit.record(caller, action, proposal=proposal.id, proposer=proposal.proposer, change=proposal.title)


def _is_funding(request: Message) -> TypeGuard[ChangeAccountRequest]:
    return isinstance(request, ChangeAccountRequest) and int(request.kind) in FUNDING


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


def _judge(response: Message | None) -> tuple[pb.ProposalState.ValueType, str]:
    """Return the state and the explanation of a proposal whose method has returned ``response``."""
    if isinstance(response, ChangeAccountResponse) and response.payment.outcome != OUTCOME_COMMITTED:
        reason = Reason(response.payment.reason).name.lower().replace("_", " ")
        return pb.PROPOSAL_STATE_REFUSED, f"the transaction was declined ({reason})"
    if isinstance(response, ReversePaymentResponse) and response.payment.outcome != OUTCOME_COMMITTED:
        return pb.PROPOSAL_STATE_REFUSED, response.explanation
    if isinstance(response, RunBatchResponse):
        return _judge_batch(response)
    if isinstance(response, ResolveTransferResponse) and response.transfer.reason:
        reason = Reason(response.transfer.reason).name.lower().replace("_", " ")
        return pb.PROPOSAL_STATE_REFUSED, f"the deposit was declined ({reason})"
    if isinstance(response, SettleWindowResponse) and response.remaining:
        debts = "; ".join(f"{debt.debtor} to {debt.creditor} ({debt.error})" for debt in response.remaining)
        return pb.PROPOSAL_STATE_UNCONFIRMED, f"these debts are not recorded as paid yet: {debts}"
    return pb.PROPOSAL_STATE_DONE, ""


def _judge_batch(response: RunBatchResponse) -> tuple[pb.ProposalState.ValueType, str]:
    """Like `_judge`. A declined row has ended, so only interrupted rows leave something to finish."""
    results = response.results
    committed = sum(result.outcome == OUTCOME_COMMITTED for result in results)
    declined = sum(it.outcome == OUTCOME_DECLINED and Reason(it.reason) not in PASSING_REASONS for it in results)
    if left := len(results) - committed - declined:
        return pb.PROPOSAL_STATE_UNCONFIRMED, f"{left:,} of the {len(results):,} rows were not completed"
    return (pb.PROPOSAL_STATE_DONE, "") if committed else (pb.PROPOSAL_STATE_REFUSED, "every row was declined")
