"""Carries out the resolutions of payouts (`nodes.core.closed_loop.payout_resolutions`).

A resolution is committed as pending before it moves money, and no other resolution is possible until it has ended.
Its transaction has a payment ID from the payout's own series, so a repeat finds that transaction.

A payout that was paid also stays pending while its wallet waits for the money of another payout. Resolving that
one completes it, so the order of the answers does not matter.
"""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from msgspec.structs import replace

from interbank.v1 import payout_pb2 as pb
from interbank.v1.payment_pb2 import ACCOUNT_STATUS_FROZEN, Balance
from nodes.common.clock import clock
from nodes.core.closed_loop import payout_resolutions as rules
from nodes.core.closed_loop.payouts import Payout, PayoutDestination, PayoutResolution
from nodes.core.funding.batches import PASSING_REASONS
from nodes.core.models import Decision, Kind
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import parse_actor
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.gateway.services.bank_statements.outcomes import Item
from nodes.gateway.services.bank_statements.payouts import match_recorded_entries
from nodes.gateway.services.bank_statements.service import BankStatementService
from nodes.gateway.services.bulk_funding.funder import Funder
from nodes.gateway.services.payments.submitter import Submitter, actor_of
from nodes.gateway.services.payout_evidence.returns import check_evidence
from nodes.gateway.services.payouts import wallets
from nodes.gateway.services.payouts.codec import payout_to_proto
from nodes.gateway.services.payouts.freezes import find_frozen_out, list_status_changes
from nodes.gateway.services.payouts.selection import (
    Selection,
    check_loss_is_stated,
    explain_problems,
    select_payouts,
)
from nodes.gateway.services.proposals.action import current_approval
from nodes.presentation.declines import explain_decline
from nodes.rpc.context import current_caller
from nodes.rpc.errors import Aborted, FailedPrecondition, Unavailable
from nodes.storage.copy import pages
from nodes.storage.gateway_tables import save_payouts

_MEMOS = {Kind.DEPOSIT: "Payout put back", Kind.WITHDRAWAL: "Payout"}


@dataclass
class _Job:
    """One request, and what its pages have found so far."""

    request: pb.ResolvePayoutsRequest
    selection: Selection
    transfers: Sequence[Item] = ()
    """The open bank transfers of the accounts, of which those that a doubt has frozen out are credited."""
    loss_left_minor: int = 0
    problems: dict[Payout, str] = field(default_factory=dict)
    unaccepted: dict[Payout, int] = field(default_factory=dict)
    """The losses beyond the accepted amount, in minor units."""


class Resolver:
    """Resolves payouts for one term of leadership. Hold ``lock`` to run one request at a time."""

    def __init__(
        self,
        engine: PaymentEngine,
        audit: PaymentAuditLog,
        submitter: Submitter,
        currency: str,
        statements: BankStatementService,
    ) -> None:
        self.engine, self.submitter, self.currency = engine, submitter, currency
        self.funder = Funder(engine, submitter, currency)
        self.statements = statements
        self.lock = asyncio.Lock()
        self._audit = audit

    async def resolve(self, request: pb.ResolvePayoutsRequest) -> pb.ResolvePayoutsResponse:
        """Resolve the payouts that are left. Raises `RpcError`, as payout.proto describes."""
        caller = current_caller()
        request.actor = parse_actor(actor_of(caller, request.actor))
        check_loss_is_stated(request)
        async with self.lock:
            selection = await self.engine.read(partial(select_payouts, request))
            selection.require_possible()
            if not selection.payouts:
                raise FailedPrecondition("the run has no payout to which this resolution applies")
            if left := selection.left:
                await self.engine.read(partial(check_evidence, request, left))
                approval = current_approval.get()
                if request.loss_minor and not (approval and approval.is_finishing):
                    found = await wallets.forecast(self.engine, selection, self.currency)
                    found.require_loss(request.loss_minor, self.currency)
                facts: dict[str, object] = {
                    "resolution": selection.resolution.name,
                    "payouts": [payout.id for payout in left],
                }
                facts |= {"loss_minor": request.loss_minor, "unrelated_debits": [*request.unrelated_debit_ids]}
                self._audit.record(caller, "resolve_payouts", actor=request.actor, reason=request.reason, **facts)
            transfers = await wallets.read_open_transfers(self.engine, left)
            problems = await self._run(
                _Job(request, selection, transfers, _find_accepted_loss(request, selection))
            )
            # A deferred payout that is still not covered stays in doubt, and staff then answer for it again.
            await self.record_paid(await wallets.read_deferred(self.engine, selection), request)
            await match_recorded_entries(self.engine)
            if problems:
                error = FailedPrecondition if len(problems) == len(selection.payouts) else Aborted
                raise error(explain_problems(problems))
            selection = await self.engine.read(partial(select_payouts, request))
        return pb.ResolvePayoutsResponse(payouts=[payout_to_proto(payout) for payout in selection.payouts])

    async def record_paid(
        self, payouts: Iterable[Payout], origin: pb.ResolvePayoutsRequest | pb.ResolveDebitsRequest
    ) -> dict[Payout, str]:
        """Resolve payouts that are known to be paid, without any loss, and return why some are left.

        The caller must hold the lock. Raises `Unavailable` if a repeat can do more.
        """
        groups = defaultdict[tuple[PayoutResolution, bool], list[str]](list)
        runs = {run.id: run for run in await self.engine.read(lambda state: state.store.tables.payouts.runs())}
        for payout in payouts:
            groups[rules.resolution_as_paid(payout, runs.get(payout.run_id)), payout.is_cash].append(payout.id)
        problems: dict[Payout, str] = {}
        for (resolution, is_cash), ids in groups.items():
            request = pb.ResolvePayoutsRequest(
                payout_ids=ids,
                resolution=pb.PayoutResolution.ValueType(resolution),
                is_cash=is_cash,
                actor=origin.actor,
                reason=origin.reason,
            )
            problems |= await self._run(_Job(request, await self.engine.read(partial(select_payouts, request))))
        return problems

    async def _run(self, job: _Job) -> dict[Payout, str]:
        for page in _pages(job.selection.left):
            await _Page(self, job, page).run()
        return job.problems | wallets.explain_losses(job.unaccepted, sum(job.unaccepted.values()), self.currency)


def _find_accepted_loss(request: pb.ResolvePayoutsRequest, selection: Selection) -> int:
    """Return how much a request may still record as a loss, in minor units."""
    if request.accept_loss:
        return sum(payout.amount_minor for payout in selection.left)
    approval = current_approval.get()
    if not (approval and approval.is_finishing):
        return request.loss_minor
    done = [payout for payout in selection.payouts if payout.resolved_sequence > approval.proposed_after]
    return request.loss_minor - sum(payout.shortfall_minor for payout in done)


def _pages(payouts: Sequence[Payout]) -> Iterator[list[Payout]]:
    """Yield pages in which no account appears twice, because one payout may change what the next one finds."""
    rounds, seen = defaultdict[int, list[Payout]](list), Counter[str]()
    for payout in payouts:
        rounds[seen[payout.account]].append(payout)
        seen[payout.account] += 1
    for found in rounds.values():
        yield from pages(found, wallets.PAGE)


class _Page:
    """The resolution of some payouts of different accounts. Each step drops the payouts that cannot go on."""

    def __init__(self, resolver: Resolver, job: _Job, payouts: list[Payout]) -> None:
        self._resolver, self._engine = resolver, resolver.engine
        self._job, self._request, self._resolution = job, job.request, job.selection.resolution
        self._payouts = payouts
        self._ordered: set[str] = set()
        """The payouts for which an earlier call has ordered a transaction that has committed, or still may."""
        self._doubts: list[Payout] = []
        """The accounts' payouts that have ever been in doubt, including those outside this request."""

    async def run(self) -> None:
        """Resolve the payouts, and add those that cannot be resolved to the job. Raises `Unavailable`."""
        balances = await self._read_balances()
        await self._engine.query(self._begin)
        await self._unfreeze(balances)
        if await self._credit_frozen_out():
            balances = await self._read_balances()
        await self._drop_uncovered(balances)
        decisions = await self._move(Kind.DEPOSIT, balances) | await self._move(Kind.WITHDRAWAL, balances)
        await self._freeze_again(decisions)
        await self._engine.query(partial(self._finish, decisions))
        if any(decision.reason in PASSING_REASONS for decision in decisions.values()):
            raise Unavailable("some payouts are left, because their bank is unavailable")

    async def _read_balances(self) -> dict[str, Balance]:
        needed = [it for it in self._payouts if it.is_in_doubt or rules.transaction_for(it, self._resolution)]
        return await wallets.read_balances(self._engine, needed)

    async def _reload(self, state: GatewayState) -> list[Payout]:
        found = await state.store.tables.payouts.load_many([payout.id for payout in self._payouts])
        return [*found.values()]

    async def _begin(self, state: GatewayState) -> None:
        """Check the payouts again, because a statement or a download may have come, and commit the intent."""
        reader, payouts, changed = state.store.tables.payouts, await self._reload(state), []
        resumed = [payout for payout in payouts if payout.pending_resolution is self._resolution]
        self._ordered = await wallets.find_ordered(resumed, state)
        runs = [await reader.load_run(run_id) for run_id in set(self._request.undownloaded_run_ids)]
        downloaded = {run.id for run in runs if run and run.downloads}
        for payout in payouts:
            problem = self._job.selection.find_obstacle(payout)
            if payout.run_id in downloaded:
                problem = "its file has been downloaded since this was proposed"
            if not problem or payout.id in self._ordered:
                changed.append(replace(payout, pending_resolution=self._resolution, is_cash=self._request.is_cash))
                continue
            self._job.problems[payout] = problem
            if payout.pending_resolution is self._resolution:
                changed.append(rules.without_intent(payout))
        if changed:
            await state.store.commit(save_payouts(changed))
        self._payouts = [payout for payout in changed if payout.pending_resolution]
        accounts = {payout.account for payout in self._payouts}
        owned = await reader.of_users({payout.user for payout in self._payouts})
        self._doubts = [payout for payout in owned if payout.is_in_doubt and payout.account in accounts]

    async def _unfreeze(self, balances: Mapping[str, Balance]) -> None:
        frozen = {account for account, balance in balances.items() if balance.status == ACCOUNT_STATUS_FROZEN}
        frozen &= {payout.account for payout in self._doubts}
        await self._set_status(Kind.UNFREEZE, [payout for payout in self._payouts if payout.account in frozen])

    async def _freeze_again(self, decisions: Mapping[str, Decision]) -> None:
        """Freeze the accounts that still contain the money of a payout in doubt."""
        resolved = {it.id for it in self._payouts if it.id not in decisions or decisions[it.id].is_committed}
        left = {it.account: it for it in self._doubts if it.id not in resolved and rules.needs_freeze(it)}
        await self._set_status(Kind.FREEZE, [*left.values()])

    async def _set_status(self, kind: Kind, payouts: Sequence[Payout]) -> None:
        if payouts:
            terms = kind, payouts, self._resolver.currency, self._request.actor
            orders = await self._engine.query(partial(list_status_changes, *terms))
            answers = await asyncio.gather(*map(self._resolver.submitter.submit, orders))
            if not all(answer.decision.is_committed for answer in answers):
                raise Unavailable("some payouts are left, because a bank has not changed an account's status")

    async def _credit_frozen_out(self) -> bool:
        """Credit the transfers that a doubt's freeze has declined, and return whether there were any."""
        accounts = {payout.account for payout in self._doubts}
        items = [item for item in self._job.transfers if item.account in accounts]
        if due := await find_frozen_out(self._engine, items):
            others = [item.transfer.row_id for item in items if item.transfer]
            with suppress(FailedPrecondition):  # A transfer that is left out still prevents a loss.
                await self._resolver.statements.retry_declined(due, self._request.actor, others)
        return bool(due)

    async def _drop_uncovered(self, balances: Mapping[str, Balance]) -> None:
        """Drop the payouts that their wallets cannot cover, unless their losses are accepted."""
        job, unordered = self._job, [payout for payout in self._payouts if payout.id not in self._ordered]
        funds = {account: balance.available_minor for account, balance in balances.items()}
        lacking = rules.find_lacking(unordered, self._resolution, funds)
        losses, refused, deferred = await wallets.judge_shortfalls(self._engine, lacking, self._resolver.currency)
        for payout in unordered:
            # It would be owed again, although staff may mean a later transfer that a recovery has lost.
            if rules.stays_returned(payout, self._resolution) and payout.account not in balances:
                refused[payout] = "it has come back: if a later transfer has paid it, record it as paid by hand"
        job.problems |= refused
        given_up = [*refused]
        for payout, lack_minor in losses.items():
            if lack_minor <= job.loss_left_minor:
                job.loss_left_minor -= lack_minor
            else:
                job.unaccepted[payout] = lack_minor
                given_up.append(payout)

        async def give_up(state: GatewayState) -> None:
            found = await state.store.tables.payouts.load_many([payout.id for payout in given_up])
            await state.store.commit(save_payouts(map(rules.without_intent, found.values())))

        if given_up:
            await self._engine.query(give_up)
        self._payouts = [payout for payout in self._payouts if payout not in (*given_up, *deferred)]

    async def _move(self, kind: Kind, balances: Mapping[str, Balance]) -> dict[str, Decision]:
        """Order the transactions of one kind, and return their decisions by the payouts' IDs."""
        orders = []
        for payout in self._payouts:
            if rules.transaction_for(payout, self._resolution) is kind:
                amount_minor = self._find_amount(payout, kind, balances.get(payout.account))
                if amount_minor > 0:
                    orders.append(replace(payout, amount_minor=amount_minor))
        if not orders:
            return {}
        decisions = await self._resolver.funder.order_payouts(kind, orders, _MEMOS[kind], self._request.actor)
        return {payout.id: decision for payout, decision in zip(orders, decisions, strict=True)}

    def _find_amount(self, payout: Payout, kind: Kind, balance: Balance | None) -> int:
        """Return how much to move for a payout. ``balance`` is None if its account is closed."""
        amount_minor = payout.amount_minor - payout.shortfall_minor
        if payout.id in self._ordered:  # The order only finds the earlier transaction.
            return amount_minor
        if balance is None or rules.stays_returned(payout, self._resolution):
            return 0
        return min(amount_minor, balance.available_minor) if kind is Kind.WITHDRAWAL else amount_minor

    async def _finish(self, decisions: Mapping[str, Decision], state: GatewayState) -> None:
        payouts, changed, requests = await self._reload(state), [], []
        # A proposal does not repeat a decline, although another call may have done so since.
        declined = [it for it in payouts if it.id in decisions and not decisions[it.id].is_committed]
        ordered = await wallets.find_ordered(declined, state)
        destinations = await state.store.tables.payouts.load_destinations({payout.user for payout in payouts})
        for payout in payouts:
            if (decision := decisions.get(payout.id)) and not decision.is_committed:
                self._job.problems[payout] = f"its bank has declined ({explain_decline(decision.reason)})"
                if payout.id not in ordered:
                    changed.append(rules.without_intent(payout))
                continue
            changed.append(self._complete(payout, decision, state.coordinator.last_sequence))
            if (destination := destinations.get(payout.user)) and destination.bank == payout.bank:
                requests.append(self._update_request(destination, payout))
        if changed:
            await state.store.commit(save_payouts(changed, destinations=requests))

    def _update_request(self, destination: PayoutDestination, payout: Payout) -> PayoutDestination:
        if self._resolution is PayoutResolution.BANK_DID_NOT_PAY and not payout.returned_date:
            later = [
                it
                for it in self._doubts
                if it.account == payout.account and it.created_at_us > payout.created_at_us
            ]
            is_answered = any(rules.is_paid(other) for other in later)
            return destination if is_answered else rules.restore_request(destination, payout)
        if payout.is_in_doubt and destination.requested_at_us <= payout.created_at_us:
            return replace(destination, requested_at_us=0)  # A recovery has lost its use.
        return destination

    def _complete(self, payout: Payout, decision: Decision | None, last_sequence: int) -> Payout:
        resolution, kind = self._resolution, rules.transaction_for(payout, self._resolution)
        if kind is Kind.WITHDRAWAL and decision:
            payout = rules.with_withdrawal(payout, decision)
        elif kind is Kind.WITHDRAWAL and not rules.stays_returned(payout, resolution):
            payout = replace(payout, shortfall_minor=payout.amount_minor)
        elif kind is Kind.DEPOSIT and not decision:
            resolution = PayoutResolution.OWED_AGAIN
        sequence = decision.sequence if decision else last_sequence
        resolved = rules.with_resolution(payout, resolution, clock.now_us(), self._request.actor, sequence)
        return replace(resolved, is_cash=self._request.is_cash)
