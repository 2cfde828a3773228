"""Carries out the resolutions of payouts (`nodes.core.closed_loop.payout_resolutions`).

A resolution is committed as pending before it moves money, and no other resolution is possible until it has ended.
Its transaction has a payment ID from the payout's own series, so a repeat finds that transaction.

A step back in time freezes the account of a payout in doubt, also under an ID from that payout's series. Only such
a freeze is ever lifted here, and the bank transfers that it has declined are then credited before anything is
withdrawn. What a wallet still lacks is a loss only if the request accepts that, and nothing can still make it up.
"""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from interbank.money import format_money
from interbank.v1 import payout_pb2 as pb
from interbank.v1.payment_pb2 import ACCOUNT_STATUS_CLOSED, ACCOUNT_STATUS_FROZEN, Balance
from nodes.common.clock import clock
from nodes.core.closed_loop import payout_resolutions as rules
from nodes.core.closed_loop.bank_transfers import BankTransfer, State, is_worth_repeating
from nodes.core.closed_loop.batches import PASSING_REASONS
from nodes.core.closed_loop.payouts import Payout, PayoutResolution, PayoutRun, payout_id_of, state_of
from nodes.core.kinds import STATUS_CHANGES
from nodes.core.models import BY_OPERATOR, THE_BANK, Decision, Kind, Reason, Transaction
from nodes.gateway.batch import GatewayState, ReadState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import check_field, parse_actor, parse_reason
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.gateway.services.bank_statements.outcomes import Item, page_open_items
from nodes.gateway.services.bank_statements.payouts import match_recorded_entries
from nodes.gateway.services.bank_statements.service import BankStatementService
from nodes.gateway.services.bulk_funding.attempts import Series, load_series
from nodes.gateway.services.bulk_funding.funder import Funder
from nodes.gateway.services.payments.submitter import Submitter, actor_of
from nodes.gateway.services.payouts.codec import payout_to_proto
from nodes.gateway.services.payouts.returns import check_returns
from nodes.presentation.declines import explain_decline
from nodes.rpc.context import current_caller
from nodes.rpc.errors import RETRY_AFTER_S, Aborted, FailedPrecondition, NotFound, Unavailable
from nodes.storage.copy import pages
from nodes.storage.gateway_tables import save_payouts
from nodes.storage.interface import GatewayStore

_PAYOUTS_MAX = 5000
_PAGE = 100
_HISTORY_PAGE = 200
_MEMOS = {
    Kind.DEPOSIT: "Payout put back",
    Kind.WITHDRAWAL: "Payout",
    Kind.FREEZE: "A payout is in doubt",
    Kind.UNFREEZE: "A payout is no longer in doubt",
}


class Selection(NamedTuple):
    """The payouts of a request, including those that it has already resolved, and their runs by ID."""

    resolution: PayoutResolution
    payouts: list[Payout]
    runs: dict[str, PayoutRun]

    @property
    def left(self) -> list[Payout]:
        """The payouts that are not resolved yet. Those with a withdrawal come first, as they may fill a wallet."""
        left = [payout for payout in self.payouts if not rules.is_resolved(payout, self.resolution)]
        return sorted(left, key=lambda payout: not payout.withdrawal_id)

    def find_obstacle(self, payout: Payout) -> str:
        """See `nodes.core.closed_loop.payout_resolutions.find_obstacle`."""
        return rules.find_obstacle(payout, self.runs.get(payout.run_id), self.resolution)

    def require_possible(self) -> None:
        """Raise `FailedPrecondition` if a payout has an obstacle, unless the request may have been interrupted."""
        left = self.left
        has_begun = len(left) < len(self.payouts) or any(it.pending_resolution is self.resolution for it in left)
        if not has_begun and (
            problems := {payout: text for payout in left if (text := self.find_obstacle(payout))}
        ):
            raise FailedPrecondition(explain_problems(problems))


def explain_problems(problems: Mapping[Payout, str]) -> str:
    """Return one sentence about the payouts that cannot be resolved, from the reason for each."""
    payout, text = next(iter(problems.items()))
    others = f" ({len(problems) - 1:,} more cannot be resolved either)" if len(problems) > 1 else ""
    return f"the payout {payout.id} of {payout.account} cannot be resolved, because {text}{others}"


async def select_payouts(request: pb.ResolvePayoutsRequest, state: ReadState | GatewayState) -> Selection:
    """Validate a request, and return what it refers to. Raises `InvalidArgument` or `NotFound`."""
    reader, ids = state.store.tables.payouts, dict.fromkeys(request.payout_ids)
    names = "PUT_BACK, PAID_BY_HAND, BANK_PAID or BANK_DID_NOT_PAY"
    check_field("resolution", int(request.resolution) in rules.APPLIES_TO, f"must be {names}")
    resolution = PayoutResolution(request.resolution)
    is_by_hand = resolution is PayoutResolution.PAID_BY_HAND
    check_field("is_cash", is_by_hand or not request.is_cash, "must be false unless they were paid by hand")
    check_field("payout_ids", bool(ids) != bool(request.run_id), "must be given if there is no run, and only then")
    run_ids = {request.run_id, *request.undownloaded_run_ids} - {""}
    check_field("payout_ids", len(ids) + len(run_ids) <= _PAYOUTS_MAX, f"must be at most {_PAYOUTS_MAX:,}")
    parse_reason(request.reason)
    if not all(text.isascii() and text.isprintable() for text in (*ids, *run_ids)):
        raise NotFound("there is no payout or run with such an ID")
    if request.run_id:
        payouts = [
            payout
            for payout in await reader.of_run(request.run_id)
            if state_of(payout) is rules.APPLIES_TO[resolution][0]
            or resolution is payout.pending_resolution
            or rules.is_resolved(payout, resolution)
        ]
    elif len(found := await reader.load_many(ids)) == len(ids):
        payouts = [found[payout_id] for payout_id in ids]
    else:
        raise NotFound("one of these payouts does not exist: list the payouts again")
    runs = {}
    for run_id in run_ids | {payout.run_id for payout in payouts if payout.run_id}:
        if (run := await reader.load_run(run_id)) is None:
            raise NotFound("there is no payout run with this ID")
        runs[run_id] = run
    return Selection(resolution, payouts, runs)


async def read_balances(engine: PaymentEngine, payouts: Sequence[Payout]) -> dict[str, Balance]:
    """Return the balance of each of the payouts' accounts that is not closed or missing. Raises `Unavailable`."""
    found = {}
    for page in _pages(payouts):
        try:
            connections = [engine.banks.connections[payout.bank] for payout in page]
            responses = await asyncio.gather(
                *(bank.get_balances(payout.user) for bank, payout in zip(connections, page, strict=True))
            )
        except (KeyError, ConnectionError):  # A bank has no connection until it has registered.
            raise Unavailable("a payout's bank is unavailable", retry_after_s=RETRY_AFTER_S) from None
        for payout, response in zip(page, responses, strict=True):
            if response.balances and response.balances[0].status != ACCOUNT_STATUS_CLOSED:
                found[payout.account] = response.balances[0]
    return found


async def find_status_change(
    store: GatewayStore, user: str, bank: str, before: int, after: int = 0
) -> Transaction | None:
    """Return an account's last committed freeze, unfreeze or closure between two sequence numbers, or None."""
    while before > after and (page := await store.history(user, before, _HISTORY_PAGE)):
        for transaction in (it.transaction for it in page if it.is_committed and it.sequence > after):
            if transaction.kind in STATUS_CHANGES and transaction.payer_bank == bank:
                return transaction
        before = page[-1].sequence
    return None


async def read_open_transfers(engine: PaymentEngine, payouts: Sequence[Payout]) -> list[Item]:
    """Return the open bank transfers of the accounts whose payouts have been in doubt. Some may be credited."""
    if not (accounts := {payout.account for payout in payouts if payout.is_in_doubt}):
        return []
    return [item async for page in page_open_items(engine) for item in page if item.account in accounts]


async def find_frozen_out(engine: PaymentEngine, items: Sequence[Item]) -> list[BankTransfer]:
    """Return the matched transfers that were declined because a payout in doubt had frozen their accounts."""

    async def read(page: list[BankTransfer], state: ReadState) -> list[BankTransfer]:
        series, found = {transfer: Series.of_row_id(transfer.row_id) for transfer in page}, []
        await load_series(state.store, series.values())
        for transfer, one in series.items():
            last = next((it for it in reversed(one.attempts()) if not is_worth_repeating(it)), None)
            if last and last.reason is Reason.PAYEE_CANNOT_RECEIVE:
                user = transfer.account.partition("@")[0]
                change = await find_status_change(state.store, user, transfer.bank, last.sequence)
                found += [transfer] if change and payout_id_of(change.payment_id, Kind.FREEZE) else []
        return found

    due = [item.transfer for item in items if item.transfer and item.is_creditable]
    return [transfer for page in pages(due, _PAGE) for transfer in await engine.read(partial(read, page))]


async def refuse_losses(
    engine: PaymentEngine,
    request: pb.ResolvePayoutsRequest,
    shortfalls: Mapping[Payout, int],
    currency: str,
    settled: Collection[str] = (),
) -> dict[Payout, str]:
    """Return why some ``shortfalls``, in minor units, must not be recorded as losses.

    ``settled`` has the IDs of the transfers and the payouts that will have been dealt with by then.
    """

    async def read(page: list[Payout], state: ReadState) -> list[Payout]:
        return await state.store.tables.payouts.of_users({payout.user for payout in page})

    remedies = {
        item.account: "credit or dismiss its waiting bank transfer first"
        for item in await read_open_transfers(engine, [*shortfalls])
        if item.transfer and item.transfer.id not in settled and item.state in (State.MATCHED, State.DECLINED)
    }
    for page in pages(shortfalls, _PAGE):
        for other in await engine.read(partial(read, page)):
            if rules.may_add_money(other) and other.id not in settled:
                remedies[other.account] = f"resolve its payout {other.id} first"
    otherwise = "" if request.accept_loss else "upload the latest statements, or else accept the loss"
    return {
        payout: f"its wallet lacks {format_money(shortfall_minor, currency)}: {remedy}"
        for payout, shortfall_minor in shortfalls.items()
        if (remedy := remedies.get(payout.account, otherwise))
    }


def status_change(payout: Payout, kind: Kind, payment_id: bytes, currency: str, actor: str) -> Transaction:
    """Return the transaction that freezes or unfreezes an account because of a payout."""
    terms = payout.user, payout.bank, THE_BANK, payout.bank, 0, currency, _MEMOS[kind], kind
    return Transaction(payment_id, *terms, other_initiator=BY_OPERATOR, actor=actor)


def _pages(payouts: Sequence[Payout]) -> Iterator[list[Payout]]:
    """Yield pages in which no account appears twice, because one payout may change what the next one finds."""
    rounds, seen = defaultdict[int, list[Payout]](list), Counter[str]()
    for payout in payouts:
        rounds[seen[payout.account]].append(payout)
        seen[payout.account] += 1
    for found in rounds.values():
        yield from (found[start : start + _PAGE] for start in range(0, len(found), _PAGE))


class Resolver:
    """Resolves payouts for one term of leadership, one request at a time."""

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
        self._audit = audit
        self._lock = asyncio.Lock()

    async def resolve(self, request: pb.ResolvePayoutsRequest) -> pb.ResolvePayoutsResponse:
        """Resolve the payouts that are left. Raises `RpcError`, as payout.proto describes."""
        caller = current_caller()
        request.actor = parse_actor(actor_of(caller, request.actor))
        async with self._lock:
            selection = await self.engine.read(partial(select_payouts, request))
            selection.require_possible()
            if not selection.payouts:
                raise FailedPrecondition("the run has no payout to which this resolution applies")
            if left := selection.left:
                await self.engine.read(partial(check_returns, left))
                facts = {"resolution": selection.resolution.name, "payouts": [payout.id for payout in left]}
                self._audit.record(caller, "resolve_payouts", actor=request.actor, reason=request.reason, **facts)
            problems: dict[Payout, str] = {}
            transfers = await read_open_transfers(self.engine, left)
            for page in _pages(left):
                problems |= await _Page(self, request, selection, page).run(transfers)
            await match_recorded_entries(self.engine)
            if problems:
                error = FailedPrecondition if len(problems) == len(selection.payouts) else Aborted
                raise error(explain_problems(problems))
            selection = await self.engine.read(partial(select_payouts, request))
        return pb.ResolvePayoutsResponse(payouts=[payout_to_proto(payout) for payout in selection.payouts])


class _Page:
    """The resolution of some payouts of different accounts."""

    def __init__(
        self, resolver: Resolver, request: pb.ResolvePayoutsRequest, selection: Selection, payouts: list[Payout]
    ) -> None:
        self._resolver, self._engine = resolver, resolver.engine
        self._request, self._selection, self._resolution = request, selection, selection.resolution
        self._payouts = payouts
        self._ordered: set[str] = set()
        """The payouts for which an earlier call has ordered a transaction that has committed, or still may."""
        self._with_doubt: dict[str, list[Payout]] = {}
        """The payouts that have ever been in doubt, by account."""
        self._problems: dict[Payout, str] = {}

    async def run(self, transfers: Sequence[Item]) -> dict[Payout, str]:
        """Return why each payout that is left could not be resolved. See also `read_open_transfers`."""
        balances = await read_balances(self._engine, [it for it in self._payouts if self._needs_bank(it)])
        await self._engine.query(self._begin)
        frozen = {account for account, balance in balances.items() if balance.status == ACCOUNT_STATUS_FROZEN}
        await self._set_status(Kind.UNFREEZE, [it for it in self._payouts if it.account in frozen])
        if await self._credit([item for item in transfers if item.account in self._with_doubt]):
            balances = await read_balances(self._engine, [it for it in self._payouts if self._needs_bank(it)])
        await self._leave_in_doubt(balances)
        decisions = await self._move(Kind.DEPOSIT, balances) | await self._move(Kind.WITHDRAWAL, balances)
        resolved = {it.id for it in self._payouts if it.id not in decisions or decisions[it.id].is_committed}
        doubts = (it for found in self._with_doubt.values() for it in found if it.id not in resolved)
        await self._set_status(
            Kind.FREEZE, [*{it.account: it for it in doubts if rules.needs_freeze(it)}.values()]
        )
        await self._engine.query(partial(self._finish, decisions))
        if any(decision.reason in PASSING_REASONS for decision in decisions.values()):
            raise Unavailable("some payouts are left, because their bank is unavailable")
        return self._problems

    def _needs_bank(self, payout: Payout) -> bool:
        return payout.is_in_doubt or rules.transaction_for(payout, self._resolution) is not None

    async def _reload(self, state: GatewayState) -> list[Payout]:
        found = await state.store.tables.payouts.load_many([payout.id for payout in self._payouts])
        return [*found.values()]

    async def _find_ordered(self, payouts: Sequence[Payout], state: GatewayState) -> set[str]:
        undecided, found = [*state.coordinator.in_flight, *state.coordinator.contradicted], set()
        for payout in payouts:
            if payout.pending_resolution and (kind := rules.transaction_for(payout, payout.pending_resolution)):
                await load_series(state.store, [series := Series.of_payout(payout.id, kind)])
                is_undecided = any(
                    by == BY_OPERATOR and payment_id.startswith(series.prefix) for payment_id, by in undecided
                )
                if is_undecided or any(decision.is_committed for decision in series.attempts()):
                    found.add(payout.id)
        return found

    async def _begin(self, state: GatewayState) -> None:
        """Check the payouts again, because a statement or a download may have come, and commit the intent."""
        reader, payouts, changed = state.store.tables.payouts, await self._reload(state), []
        self._ordered = await self._find_ordered(
            [payout for payout in payouts if payout.pending_resolution is self._resolution], state
        )
        runs = [await reader.load_run(run_id) for run_id in set(self._request.undownloaded_run_ids)]
        downloaded = {run.id for run in runs if run and run.downloads}
        for payout in payouts:
            problem = self._selection.find_obstacle(payout)
            if payout.run_id in downloaded:
                problem = "its file has been downloaded since this was proposed"
            if not problem or payout.id in self._ordered:
                changed.append(replace(payout, pending_resolution=self._resolution))
                continue
            self._problems[payout] = problem
            if payout.pending_resolution is self._resolution:
                changed.append(replace(payout, pending_resolution=PayoutResolution.NONE))
        if changed:
            await state.store.commit(save_payouts(changed))
        self._payouts = [payout for payout in changed if payout.pending_resolution]
        accounts = {payout.account for payout in self._payouts}
        for payout in await reader.of_users({payout.user for payout in self._payouts}):
            if payout.is_in_doubt and payout.account in accounts:
                self._with_doubt.setdefault(payout.account, []).append(payout)

    async def _set_status(self, kind: Kind, payouts: Sequence[Payout]) -> None:
        """Freeze or unfreeze each account whose last change of status was the opposite one, made for a payout."""
        opposite = Kind.FREEZE if kind is Kind.UNFREEZE else Kind.UNFREEZE

        async def list_orders(state: GatewayState) -> list[Transaction]:
            orders, before = [], state.coordinator.last_sequence + 1
            for payout in payouts:
                last = await find_status_change(state.store, payout.user, payout.bank, before)
                if last and payout_id_of(last.payment_id, opposite):
                    await load_series(state.store, [series := Series.of_payout(payout.id, kind)])
                    terms = series.next_id(), self._resolver.currency, self._request.actor
                    orders.append(status_change(payout, kind, *terms))
            return orders

        if payouts := [payout for payout in payouts if payout.account in self._with_doubt]:
            answers = await asyncio.gather(
                *map(self._resolver.submitter.submit, await self._engine.query(list_orders))
            )
            if not all(answer.decision.is_committed for answer in answers):
                raise Unavailable("some payouts are left, because a bank has not changed an account's status")

    async def _credit(self, items: Sequence[Item]) -> bool:
        """Credit the transfers that a doubt's freeze has declined, and return whether there were any."""
        if due := await find_frozen_out(self._engine, items):
            others = [item.transfer.row_id for item in items if item.transfer]
            with suppress(FailedPrecondition):  # A transfer that is left out still prevents a loss.
                await self._resolver.statements.retry_declined(due, self._request.actor, others)
        return bool(due)

    async def _leave_in_doubt(self, balances: Mapping[str, Balance]) -> None:
        """Give up the payouts that would be a loss that is not allowed, or that a lost run may have replaced."""
        shortfalls, problems = dict[Payout, int](), dict[Payout, str]()
        for payout in (payout for payout in self._payouts if payout.id not in self._ordered):
            balance = balances.get(payout.account)
            if rules.transaction_for(payout, self._resolution) is Kind.WITHDRAWAL:
                if (lack_minor := payout.amount_minor - max(0, balance.available_minor if balance else 0)) > 0:
                    shortfalls[payout] = lack_minor
            elif self._resolution is PayoutResolution.BANK_PAID and payout.returned_date and not balance:
                # It would count as returned, and be paid again, although staff may mean a later transfer.
                problems[payout] = "it has come back: if a later transfer has paid it, record it as paid by hand"
        problems |= await refuse_losses(self._engine, self._request, shortfalls, self._resolver.currency)

        async def commit(state: GatewayState) -> None:
            found = await state.store.tables.payouts.load_many([payout.id for payout in problems])
            changed = [replace(payout, pending_resolution=PayoutResolution.NONE) for payout in found.values()]
            await state.store.commit(save_payouts(changed))

        if problems:
            await self._engine.query(commit)
            self._problems |= problems
            self._payouts = [payout for payout in self._payouts if payout not in problems]

    async def _move(self, kind: Kind, balances: Mapping[str, Balance]) -> dict[str, Decision]:
        """Order the transactions of one kind, except for accounts that are closed, or have nothing to withdraw."""
        orders = []
        for payout in self._payouts:
            if rules.transaction_for(payout, self._resolution) is kind:
                amount_minor = payout.amount_minor - payout.shortfall_minor
                if payout.id not in self._ordered:
                    if (balance := balances.get(payout.account)) is None:
                        continue
                    if kind is Kind.WITHDRAWAL:
                        amount_minor = min(amount_minor, balance.available_minor)
                if amount_minor > 0:
                    orders.append(replace(payout, amount_minor=amount_minor))
        if not orders:
            return {}
        decisions = await self._resolver.funder.order_payouts(kind, orders, _MEMOS[kind], self._request.actor)
        return {payout.id: decision for payout, decision in zip(orders, decisions, strict=True)}

    async def _finish(self, decisions: Mapping[str, Decision], state: GatewayState) -> None:
        payouts, changed, requests = await self._reload(state), [], []
        # A proposal does not repeat a decline, although another call may have done so since.
        declined = [it for it in payouts if it.id in decisions and not decisions[it.id].is_committed]
        ordered = await self._find_ordered(declined, state)
        destinations = await state.store.tables.payouts.load_destinations({payout.user for payout in payouts})
        for payout in payouts:
            if (decision := decisions.get(payout.id)) and not decision.is_committed:
                self._problems[payout] = f"its bank has declined ({explain_decline(decision.reason)})"
                if payout.id not in ordered:
                    changed.append(replace(payout, pending_resolution=PayoutResolution.NONE))
                continue
            changed.append(self._complete(payout, decision, state.coordinator.last_sequence))
            if (destination := destinations.get(payout.user)) and destination.bank == payout.bank:
                if self._resolution is PayoutResolution.BANK_DID_NOT_PAY and not payout.returned_date:
                    requests.append(rules.restore_request(destination, payout))
                elif payout.is_in_doubt and 0 < destination.requested_at_us <= payout.created_at_us:
                    requests.append(replace(destination, requested_at_us=0))  # A recovery has lost its use.
        if changed:
            await state.store.commit(save_payouts(changed, destinations=requests))

    def _complete(self, payout: Payout, decision: Decision | None, last_sequence: int) -> Payout:
        resolution, kind = self._resolution, rules.transaction_for(payout, self._resolution)
        if kind is Kind.WITHDRAWAL:
            payout = rules.with_withdrawal(payout, decision)
            payout = payout if decision else replace(payout, shortfall_minor=payout.amount_minor)
        elif kind is Kind.DEPOSIT and not decision:
            resolution = PayoutResolution.OWED_AGAIN
        sequence = decision.sequence if decision else last_sequence
        resolved = rules.with_resolution(payout, resolution, clock.now_us(), self._request.actor, sequence)
        return replace(resolved, is_cash=self._request.is_cash)
