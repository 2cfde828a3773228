"""Reads one bank's records up to a cut, and adds up the lines of its reconciliation.

The records are read in steps, while payments, deposits and imports continue. Decisions never change, and only
those up to the cut count. An entry does change when its deposit commits, so the open entries are read first: a
deposit up to the cut belongs to one of them, or its entry is already closed. An import can add entries anywhere,
so the entries are added up again if the real account has changed between two steps. A payout, too, records its
withdrawal only afterwards, so the withdrawals of the leavers and of the runs under way are read first.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import date, datetime, time, tzinfo
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from interbank.sanitize import quote
from nodes.common.clock import clock
from nodes.core.closed_loop import reconciliation as rules
from nodes.core.closed_loop.bank_debts import BankDebts, Settlement, list_debts
from nodes.core.closed_loop.payouts import Payout
from nodes.core.closed_loop.real_account import Correction, RealAccount
from nodes.core.closed_loop.reconciliation import EntryFacts, FundingFacts, Reconciliation, Signs
from nodes.core.models import Decision
from nodes.core.settlement import Debt, Window
from nodes.core.users.registry import User
from nodes.gateway.batch import GatewayState, ReadState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.services.bank_statements.outcomes import page_open_items
from nodes.gateway.services.cash.floats import load_float_minor
from nodes.gateway.services.payments.attempts import Series, load_series
from nodes.gateway.services.payments.lookup import find_window
from nodes.gateway.services.payments.periods import read_last_day
from nodes.gateway.services.settlement.accounts import read_closing_balances
from nodes.gateway.services.settlement.balances import read_closing_total
from nodes.rpc.errors import RETRY_AFTER_S, FailedPrecondition, NotFound, Unavailable, invalid_fields
from nodes.storage.books import (
    AFTER_ALL_ENTRIES,
    BEFORE_ALL_ENTRIES,
    BooksReader,
    EntryScope,
    FundingScope,
    PayoutScope,
    Position,
)

_STEP_MERCHANTS = 100
_STEP_ACCOUNTS = 10_000
_STEP_PAYOUTS = 250
_STEP_WINDOWS = 100


class Cut(NamedTuple):
    """The moment that a reconciliation describes. For the present, ``window`` is the open one."""

    bank: str
    iban: str
    """The bank's present IBAN, which may be empty."""
    banks: Sequence[str]
    window: Window
    entry: int
    """The number of the last chain entry whose changes of users count."""
    last_day: date
    time_zone: tzinfo
    debts: Mapping[Debt, date]
    """The result of `list_debts` for all windows up to this one."""

    @property
    def last_booking_date(self) -> str:
        """The last date of the entries that count. The present includes those that a bank has dated ahead."""
        return (self.last_day if self.window.closed_at_us else date.max).isoformat()

    @property
    def until_us(self) -> int:
        """The time up to which staff's answers count, if they record that money has moved."""
        return self.window.closed_at_us or 2**62


class RealMoney(NamedTuple):
    """The real account at a cut, or None before its first statement, with the corrections that count."""

    account: RealAccount | None
    corrections: Sequence[Correction]
    earlier_cash_minor: int
    first_date: str = ""
    """The first day of the bank's statements, on this account or on a former one."""


class Merchants(NamedTuple):
    """The balances of the stalls and of the cashiers at a cut, and the sizes of the floats, all by user name."""

    stalls_minor: dict[str, int]
    cashiers_minor: dict[str, int]
    floats_minor: dict[str, int]


def local_day(at_us: int, time_zone: tzinfo) -> date:
    """Return the calendar day of a time in microseconds since 1970."""
    return datetime.fromtimestamp(at_us // 1_000_000, time_zone).date()


async def find_cut(bank: str, number: int, state: GatewayState) -> Cut:
    """Return the close of the window ``number``, or the present if it is 0. Raises `RpcError`."""
    settings = await state.store.registry.newest_banks()
    ibans = {known.name: known.iban for known in (settings and settings.banks) or ()}
    if not bank and len(ibans) != 1:
        raise invalid_fields(("bank", f"must be one of the cluster's banks: {', '.join(sorted(ibans))}"))
    if (bank := bank or next(iter(ibans))) not in ibans:
        raise NotFound(f"there is no bank {quote(bank)}; the banks are {', '.join(sorted(ibans))}")
    window, zone = await find_window(state, number), state.coordinator.time_zone
    if not number:
        entry, last_day = state.chain.head.number, local_day(clock.now_us(), zone)
    elif not window.closed_at_us:
        raise FailedPrecondition(f"window {number} is still open: ask for the present reconciliation instead")
    elif window.is_recovered:
        raise FailedPrecondition(
            f"a recovery has rebuilt window {number}, so its closing balances are unknown: ask for a later window,"
            " or for the present"
        )
    else:
        last_day = await read_last_day(state.store, window, zone)
        entry = await state.store.books.find_closing_entry(number)
    earlier = [closed for closed in state.windows.closed.values() if closed.number < window.number]
    debts = list_debts(bank, [*earlier, window], zone)
    return Cut(bank, ibans[bank], sorted(ibans), window, entry, last_day, zone, debts)


async def load_real_money(cut: Cut, state: ReadState) -> RealMoney:
    """Return the account of the bank's IBAN. A window that ended before it began uses the account of that time."""
    reader = state.store.tables.real_accounts
    accounts = [account for account in await reader.read_rows() if account.bank == cut.bank]
    begun = sorted(
        (account for account in accounts if account.first_date <= cut.last_booking_date),
        key=lambda account: (account.iban == cut.iban, account.first_date),
    )
    earlier_cash_minor = sum(account.earlier_cash_minor for account in begun)
    if not begun or not (begun[-1].iban == cut.iban or cut.window.closed_at_us):
        return RealMoney(None, [], earlier_cash_minor)
    corrections = [
        correction
        for correction in await reader.corrections(begun[-1].iban)
        if not correction.is_filled and correction.booking_date <= cut.last_booking_date
    ]
    return RealMoney(begun[-1], corrections, earlier_cash_minor, min(account.first_date for account in begun))


@dataclass
class Books:
    """The records of one bank up to a cut. Create it with `open`. Every method can raise `RpcError`."""

    engine: PaymentEngine
    cut: Cut
    total_minor: int
    """The sum of all balances, according to the bank."""
    real: RealMoney
    credited: dict[str, int]
    """The sequence number of the deposit of each entry that is credited but was still open, by the entry's ID."""
    cashier_changes: list[tuple[int, str, bool]]
    withdrawn: dict[int, Payout]
    """The payouts whose records did not show their withdrawals yet, by the sequence numbers of those."""
    owed_ids: Collection[str] = ()
    """The IDs of the credits that staff have dismissed as repaid only after the close."""

    @classmethod
    async def open(cls, engine: PaymentEngine, cut: Cut) -> Books:
        """Ask the bank for its total, and read what decides the facts of the entries and the deposits."""
        if (total_minor := await read_closing_total(engine, cut.window, cut.bank)) is None:
            raise FailedPrecondition(
                f"{cut.bank} keeps its own ledger, so the cluster does not know what it owes its customers:"
                " reconcile its real money in that ledger"
            )
        credited = {
            item.transfer.id: item.outcome.sequence
            async for page in page_open_items(engine)
            for item in page
            if item.transfer and item.outcome and item.outcome.is_committed
            if item.outcome.sequence <= cut.window.until and item.transfer.bank == cut.bank
        }
        changes = await engine.read(lambda state: state.store.books.read_cashier_changes(cut.entry))
        withdrawn = await _read_unrecorded_withdrawals(engine, cut)
        real = await engine.read(partial(load_real_money, cut))
        books = cls(engine, cut, total_minor, real, credited, changes, withdrawn)
        if cut.window.closed_at_us:
            books.owed_ids = await books._find_still_owed()
        return books

    # -- the lines --------------------------------------------------------------

    async def add_up(self, initial_minor: Mapping[str, int], merchants: Merchants | None) -> Reconciliation:
        """Return the lines. Without ``merchants``, only the surplus and its explanation are meaningful.

        ``initial_minor`` is the result of `read_unrecorded_balances`.
        """
        found = Reconciliation()
        for entry_facts, sum_minor in await self._sum_entries():  # This comes first, because it may renew `real`.
            found.add(rules.classify_entry(entry_facts), sum_minor)
        async for scope in self.funding_steps(self.cut.window.until):
            for facts, sum_minor in await self.engine.read(partial(_sum_funding, scope)):
                found.add(self.classify_funding(facts), sum_minor)
        for is_cash, sum_minor in await self.engine.read(
            lambda it: it.store.books.sum_paid_by_hand(self.payout_scope)
        ):
            found.add(rules.PAID_IN_CASH if is_cash else rules.PAID_BY_HAND, sum_minor)
        losses = await self.engine.read(lambda state: state.store.books.list_payout_losses(self.payout_scope))
        found.add(rules.PAYOUT_LOSS, sum(loss_minor for _, loss_minor in losses))
        written_off = await self.engine.read(lambda state: state.store.books.list_written_off(self.payout_scope))
        found.add(rules.PAYOUT_LOSS, sum(payout.shortfall_minor for payout in written_off))
        for user, amount_minor in initial_minor.items():
            found.add(self.classify_unrecorded(user), amount_minor)
        found.add(rules.BANK_TOTAL, self.total_minor)
        found.add(rules.OPENING_BALANCE, self.real.account.opening_minor if self.real.account else 0)
        found.add(rules.CORRECTION, sum(correction.amount_minor for correction in self.real.corrections))
        found.add(rules.EARLIER_CASH, self.real.earlier_cash_minor)
        debts = await self.read_debts()
        found.add(rules.UNSETTLED_DEBT, sum(map(debts.owed_minor, debts.unsettled)))
        found.add(rules.SETTLED_DEBT, sum(debts.owed_minor(settlement.debt) for settlement in debts.settlements))
        found.add(rules.IN_TRANSIT, await self.read_in_transit_minor(debts))
        if merchants:
            found.add(rules.STALL_BALANCE, sum(merchants.stalls_minor.values()))
            found.add(rules.CASHIER_BALANCE, sum(merchants.cashiers_minor.values()))
            found.add(rules.FLOAT_SIZE, sum(merchants.floats_minor.values()))
        if self.cut.window.closed_at_us:
            found.merge_cash()
        return found

    def classify_funding(self, facts: FundingFacts) -> Signs:
        """Return the line of a deposit, a withdrawal or an initial balance."""
        return rules.classify_funding(facts, has_account=self.real.account is not None)

    def classify_unrecorded(self, user: str) -> Signs:
        """Return the line of an initial balance that has no decision."""
        is_cashier = {name: is_cashier for _, name, is_cashier in self.cashier_changes}.get(user)
        return self.classify_funding(FundingFacts.OF_CASHIER if is_cashier else FundingFacts.EARLIER)

    @property
    def payout_scope(self) -> PayoutScope:
        """What decides how much is owed for each payout."""
        cut = self.cut
        return PayoutScope(cut.bank, cut.last_booking_date, cut.window.until, cut.until_us)

    # -- entries ----------------------------------------------------------------

    @property
    def entry_scope(self) -> EntryScope:
        """What decides the facts of the entries."""
        account, cut = self.real.account, self.cut
        iban, first_date = (account.iban, account.first_date) if account else ("", "")
        dates = first_date, cut.last_booking_date
        return EntryScope(cut.bank, iban, *dates, cut.window.until, self.credited, self.owed_ids)

    async def _sum_entries(self) -> list[tuple[EntryFacts, int]]:
        sums = list[tuple[EntryFacts, int]]()

        async def read(before: Position, state: ReadState) -> Position:
            if (real := await load_real_money(self.cut, state)) != self.real:
                self.real, before = real, AFTER_ALL_ENTRIES
                sums.clear()
            first = await state.store.books.find_entry_step(self.cut.bank, before)
            sums.extend(await state.store.books.sum_entries(self.entry_scope, first, before))
            return first

        position = AFTER_ALL_ENTRIES
        while position != BEFORE_ALL_ENTRIES:
            position = await self.engine.read(partial(read, position))
        return sums

    async def _list_entries[T](
        self, list_step: Callable[[BooksReader, str, Position, Position], Awaitable[list[T]]]
    ) -> list[T]:
        """Return what a method of the reader finds in all steps of the bank's entries up to the cut."""

        async def read(before: Position, state: ReadState) -> Position:
            first = await state.store.books.find_entry_step(self.cut.bank, before)
            found.extend(await list_step(state.store.books, self.cut.bank, first, before))
            return first

        found, position = list[T](), (self.cut.last_booking_date, AFTER_ALL_ENTRIES[0])
        while position != BEFORE_ALL_ENTRIES:
            position = await self.engine.read(partial(read, position))
        return found

    async def _find_still_owed(self) -> set[str]:
        repaid, closed_at_us = await self._list_entries(BooksReader.list_repaid), self.cut.window.closed_at_us
        owed = [credit for credit in repaid if credit.is_dismissed_after(closed_at_us)]
        owed_ids = {credit.id for credit in owed}
        # What the bank had taken back by the close was no longer owed, whatever staff have done since.
        if amounts_minor := {credit.amount_minor for credit in owed if credit.is_reversed}:
            debits = await self._list_entries(partial(BooksReader.list_other_debits, amounts_minor=amounts_minor))
            owed_ids -= {debit.credit_id for debit in debits}
        return owed_ids

    # -- other banks ------------------------------------------------------------

    async def read_debts(self) -> BankDebts:
        """Return the bank's debts and claims, with the settlements that had committed by the cut."""

        async def read(windows: range, state: ReadState) -> list[Decision]:
            return await state.store.books.list_settlements(cut.bank, windows, cut.window.until)

        cut, settlements = self.cut, list[Settlement]()
        for first in range(1, cut.window.number, _STEP_WINDOWS):
            for decision in await self.engine.read(partial(read, range(first, first + _STEP_WINDOWS))):
                settlements.append(Settlement(decision, local_day(decision.decided_at_us, cut.time_zone)))
        settlements.sort(key=lambda settlement: settlement.decision.sequence)
        return BankDebts(cut.bank, cut.debts, settlements)

    async def read_in_transit_minor(self, debts: BankDebts) -> int:
        """Return what is in transit between the banks. Without a statement, no transfer is awaited."""
        cut = self.cut
        if not (self.real.first_date and (debts.debts or debts.settlements)):
            return 0
        transfers = await self._list_entries(partial(BooksReader.list_marked, last_date=cut.last_booking_date))
        return debts.in_transit_minor(transfers, date.fromisoformat(self.real.first_date), cut.last_day)

    # -- deposits and withdrawals -----------------------------------------------

    async def funding_steps(self, until: int) -> AsyncIterator[FundingScope]:
        """Yield the steps up to a sequence number, newest first. The cashiers do not change within a step."""

        async def find_step(after: int, last: int, state: ReadState) -> int:
            return await state.store.books.find_funding_step(self.cut.bank, after, last)

        start_us = 0
        if self.real.account:
            start = datetime.combine(date.fromisoformat(self.real.account.first_date), time(), self.cut.time_zone)
            start_us = int(start.timestamp()) * 1_000_000
        for after, cashiers in reversed(list(self._cashier_periods())):
            while until > after:
                first = await self.engine.read(partial(find_step, after, until))
                credited = [sequence for sequence in self.credited.values() if first < sequence <= until]
                yield FundingScope(self.cut.bank, first, until, start_us, cashiers, credited, self.withdrawn)
                until = first

    def _cashier_periods(self) -> Iterator[tuple[int, frozenset[str]]]:
        """Yield each set of cashiers with the sequence number after which it applies, oldest first."""
        cashiers = frozenset[str]()
        yield 0, cashiers
        for sequence, name, is_cashier in self.cashier_changes:
            if is_cashier != (name in cashiers):
                cashiers ^= {name}
                yield sequence, cashiers

    # -- balances ---------------------------------------------------------------

    async def read_unrecorded_balances(self, known_minor: dict[str, int]) -> dict[str, int]:
        """Return the initial balances that the bank has created without a decision, by user name.

        Such a balance never changes. ``known_minor`` remembers them by account, from one call to the next.
        """

        async def read(after: str, state: ReadState) -> tuple[list[str], str]:
            return await state.store.books.read_unopened(bank, after, _STEP_ACCOUNTS)

        bank = self.cut.bank
        users, after = await self.engine.read(partial(read, ""))
        while after:
            more, after = await self.engine.read(partial(read, after))
            users += more
        try:
            for user in users:
                if f"{user}@{bank}" not in known_minor:
                    found = await self.engine.banks.connections[bank].get_balances(user)
                    known_minor[f"{user}@{bank}"] = found.opening_minor
        except KeyError, ConnectionError:
            raise Unavailable(
                f"{bank} is unavailable; retry when it is back", retry_after_s=RETRY_AFTER_S
            ) from None
        return {user: known_minor[f"{user}@{bank}"] for user in users if known_minor[f"{user}@{bank}"]}

    async def read_merchant_records(self) -> list[User]:
        """Return the records of the bank's stalls and cashiers at the cut, ordered by name."""

        async def read(after: str, state: ReadState) -> list[User]:
            return await state.store.books.read_merchants(self.cut.entry, after, _STEP_MERCHANTS)

        users = page = await self.engine.read(partial(read, ""))
        while len(page) == _STEP_MERCHANTS:
            users = users + (page := await self.engine.read(partial(read, page[-1].name)))
        return [user for user in users if user.merchant and user.account_at(self.cut.bank)]

    async def read_merchants(self, initial_minor: Mapping[str, int]) -> Merchants:
        """Return the merchants' figures. ``initial_minor`` is the result of `read_unrecorded_balances`."""

        async def read_float(cashier: User, state: ReadState) -> int:
            return await load_float_minor(state.store, cashier, cut.bank, cut.window.until)

        cut, users, merchants = self.cut, await self.read_merchant_records(), Merchants({}, {}, {})
        balances = await read_closing_balances(self.engine, cut.window, cut.bank, [user.name for user in users])
        for user in users:
            balance_minor = balances[user.name] + initial_minor.get(user.name, 0)
            if user.merchant and user.merchant.is_cashier:
                merchants.cashiers_minor[user.name] = balance_minor
                merchants.floats_minor[user.name] = await self.engine.read(partial(read_float, user))
            else:
                merchants.stalls_minor[user.name] = balance_minor
        return merchants


async def _read_unrecorded_withdrawals(engine: PaymentEngine, cut: Cut) -> dict[int, Payout]:
    async def read(run_id: str, after: str, state: ReadState) -> str:
        page = await state.store.tables.payouts.of_run(run_id, after, _STEP_PAYOUTS)
        waiting = (it for it in page if it.bank == cut.bank and not (it.withdrawal_id or it.is_in_doubt))
        series = {it: Series.of_payout(it.id) for it in waiting}
        await load_series(state.store, series.values())
        for payout, attempts in series.items():
            if (outcome := attempts.outcome()) and outcome.is_committed and outcome.sequence <= cut.window.until:
                found[outcome.sequence] = replace(payout, withdrawn_at_us=outcome.decided_at_us)
        return page[-1].id if page else ""

    found = dict[int, Payout]()
    runs = await engine.read(lambda state: state.store.tables.payouts.unsealed_runs())
    # A leaver's claim has no run.
    for run_id in "", *(run.id for run in runs if run.started_at_us and run.bank == cut.bank):
        after = ""
        while after := await engine.read(partial(read, run_id, after)):
            pass
    return found


async def _sum_funding(scope: FundingScope, state: ReadState) -> list[tuple[FundingFacts, int]]:
    return await state.store.books.sum_funding(scope)
