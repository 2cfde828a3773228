"""Lists the items of one line of a reconciliation, a page at a time.

A line's items come from up to three sources, each newest first: the entries, the deposits and withdrawals, and a
short list of everything else. A page merges them by date, and its `Cursor` says how far it has read each source.
The line of the payouts lists what remains of each payout, and not the transactions and entries that cancel out.
The gateway keeps nothing between two pages.
"""

from collections.abc import Iterator, Mapping
from functools import cache, partial
from heapq import merge
from itertools import islice
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from interbank.names import format_transaction_id
from interbank.v1 import reconciliation_pb2 as pb
from nodes.core.closed_loop import reconciliation as rules
from nodes.core.closed_loop.bank_transfers import BankTransfer, Disposition
from nodes.core.closed_loop.payouts import Payout, PayoutResolution, end_to_end_id
from nodes.core.closed_loop.reconciliation import EntryFacts, FundingFacts, Line, Signs
from nodes.core.funding.batches import account_of
from nodes.core.models import Decision
from nodes.core.settlement import Debt
from nodes.gateway.batch import ReadState
from nodes.gateway.registry.people import read_owner_names
from nodes.gateway.services.cash.drawers import find_hand_in
from nodes.gateway.services.payments.attempts import load_outcomes
from nodes.gateway.services.payments.codec import memo_of
from nodes.gateway.services.reconciliation.books import Books, local_day
from nodes.gateway.services.settlement.accounts import page_closing_balances
from nodes.rpc.scans import start_scan
from nodes.storage.books import AFTER_ALL_ENTRIES, BEFORE_ALL_ENTRIES, FundingScope, Position

PAGE_ITEMS = 200
_DISPOSITIONS = {
    Disposition.UNSPECIFIED: pb.RECONCILIATION_ITEM_KIND_CREDIT,
    Disposition.CASH_PAID_IN: pb.RECONCILIATION_ITEM_KIND_CASH_PAID_IN,
    Disposition.OWN_MONEY: pb.RECONCILIATION_ITEM_KIND_OWN_MONEY,
    Disposition.SENT_BACK: pb.RECONCILIATION_ITEM_KIND_SENT_BACK,
    Disposition.DEPOSITED_BY_HAND: pb.RECONCILIATION_ITEM_KIND_DEPOSITED_BY_HAND,
    Disposition.SETTLEMENT: pb.RECONCILIATION_ITEM_KIND_SETTLEMENT_ENTRY,
    Disposition.OTHER_DEBIT: pb.RECONCILIATION_ITEM_KIND_DEBIT,
}


class Cursor(Struct, frozen=True):
    """Where the next page begins."""

    funding_until: int
    entries_before: Position = AFTER_ALL_ENTRIES
    others: int = 0
    """The number of items of the short list that earlier pages contained."""
    member: str = ""
    """The last user name that the pages of the members' balances have covered."""


class _Found(NamedTuple):
    """An item, and the fields of the `Cursor` that follows it."""

    item: pb.ReconciliationItem
    progress: Mapping[str, object]
    recalled_id: str = ""


async def list_items(
    books: Books, line: Line, initial_minor: Mapping[str, int], cursor: Cursor
) -> tuple[list[pb.ReconciliationItem], Cursor | None]:
    """Return a page, and the cursor of the next one, if there is one. See `Books.add_up` for ``initial_minor``."""
    if line is Line.MEMBERS:
        items, following = await _list_members(books, initial_minor, cursor)
    else:
        items, following = await _merge_sources(books, line, initial_minor, cursor)
    names = await read_owner_names(books.engine, {item.account for item in items if item.account})
    for item in items:
        item.name = names.get(item.account) or item.name
    return items, following


async def _list_members(
    books: Books, initial_minor: Mapping[str, int], cursor: Cursor
) -> tuple[list[pb.ReconciliationItem], Cursor | None]:
    """List the balances that are not zero, by user name."""
    has_time, cut, after, items = start_scan(), books.cut, cursor.member, list[pb.ReconciliationItem]()
    merchants = {user.name for user in await books.read_merchant_records()}
    while True:
        balances, after = await page_closing_balances(books.engine, cut.window, cut.bank, after)
        for user, recorded_minor in balances.items():
            if user not in merchants and (balance_minor := recorded_minor + initial_minor.get(user, 0)):
                items.append(_of_account(books, pb.RECONCILIATION_ITEM_KIND_BALANCE, user, balance_minor))
        if not after or len(items) >= PAGE_ITEMS or not has_time():
            return items, replace(cursor, member=after) if after else None


async def _merge_sources(
    books: Books, line: Line, initial_minor: Mapping[str, int], cursor: Cursor
) -> tuple[list[pb.ReconciliationItem], Cursor | None]:
    is_netted = line is Line.PAYOUTS
    others = await (_list_payouts(books) if is_netted else _list_others(books, line, initial_minor))
    others.sort(key=lambda item: item.date, reverse=True)
    sources = (
        [] if is_netted else await _list_entries(books, line, cursor.entries_before),
        [] if is_netted else await _list_funding(books, line, cursor.funding_until),
        [_Found(item, {"others": count}) for count, item in enumerate(others, 1) if count > cursor.others],
    )
    page = list(islice(merge(*sources, key=lambda found: found.item.date, reverse=True), PAGE_ITEMS))
    for found in page:
        cursor = replace(cursor, **found.progress)
        if found.recalled_id:
            await books.engine.read(partial(_name_recalled_deposit, found.recalled_id, found.item))
        if found.item.kind == pb.RECONCILIATION_ITEM_KIND_DRAWER:
            await books.engine.read(partial(_date_hand_ins, books, found.item))
    return [found.item for found in page], cursor if sum(map(len, sources)) > len(page) else None


# -- entries --------------------------------------------------------------------


@cache
def _find_entry_signs(line: Line) -> Mapping[EntryFacts, int]:
    """Return the facts of the entries that belong to a line, each with its sign there."""
    every = map(EntryFacts, range(2 ** len(EntryFacts)))
    return {facts: sign for facts in every if (sign := rules.classify_entry(facts).get(line))}


async def _list_entries(books: Books, line: Line, before: Position) -> list[_Found]:
    """Return one entry more than a page holds, if there are as many."""
    signs, found = _find_entry_signs(line), list[tuple[EntryFacts, BankTransfer]]()

    async def read(before: Position, state: ReadState) -> Position:
        reader, room = state.store.books, PAGE_ITEMS + 1 - len(found)
        first = await reader.find_entry_step(books.cut.bank, before)
        found.extend(await reader.list_entries(books.entry_scope, first, before, signs, room))
        return first

    while signs and before != BEFORE_ALL_ENTRIES and len(found) <= PAGE_ITEMS:
        before = await books.engine.read(partial(read, before))
    sequences = [transfer.credited_sequence or books.credited.get(transfer.id, 0) for _, transfer in found]
    deposits = await books.engine.read(lambda state: state.store.books.load_decisions({*sequences} - {0}))
    return [
        _Found(
            _describe_entry(transfer, signs[facts], deposits.get(sequence)),
            {"entries_before": (transfer.booking_date, transfer.id)},
            transfer.credit_id,
        )
        for (facts, transfer), sequence in zip(found, sequences, strict=True)
    ]


def _describe_entry(transfer: BankTransfer, sign: int, deposit: Decision | None) -> pb.ReconciliationItem:
    kinds = (
        (transfer.payout_state, pb.RECONCILIATION_ITEM_KIND_PAYOUT_ENTRY),
        (not transfer.is_credit and transfer.is_reversal, pb.RECONCILIATION_ITEM_KIND_RECALL),
        (
            not transfer.is_credit and transfer.disposition is not Disposition.SETTLEMENT,
            pb.RECONCILIATION_ITEM_KIND_DEBIT,
        ),
        (deposit, pb.RECONCILIATION_ITEM_KIND_CREDIT),
        (transfer.disposition, _DISPOSITIONS[transfer.disposition]),
        (transfer.is_reversal, pb.RECONCILIATION_ITEM_KIND_RETURNED_DEBIT),
        (transfer.is_reversed, pb.RECONCILIATION_ITEM_KIND_REVERSED_CREDIT),
    )
    item = pb.ReconciliationItem(
        kind=next((kind for applies, kind in kinds if applies), pb.RECONCILIATION_ITEM_KIND_CREDIT),
        date=transfer.booking_date,
        amount_minor=sign * transfer.amount_minor,
        account=transfer.account,
        name=transfer.counterparty,
        note=transfer.text,
        transfer_id=transfer.id,
        bank_reference=transfer.bank_reference,
    )
    if deposit:
        _name_deposit(item, deposit)
    return item


def _name_deposit(item: pb.ReconciliationItem, deposit: Decision) -> None:
    item.account = account_of(deposit.transaction)
    item.transaction_id = format_transaction_id(*deposit.transaction.key)


async def _name_recalled_deposit(credit_id: str, item: pb.ReconciliationItem, state: ReadState) -> None:
    """Name the deposit of the credit that a recall has taken back. Staff may have assigned it to any account."""
    if (credit := await state.store.tables.bank_transfers.load(credit_id)) is None:
        return
    outcome = (await load_outcomes(state.store, [credit.row_id])).get(credit.row_id)
    if outcome and outcome.is_committed:
        _name_deposit(item, outcome)


# -- deposits and withdrawals ---------------------------------------------------


async def _list_funding(books: Books, line: Line, until: int) -> list[_Found]:
    """Return one transaction more than a page holds, if there are as many."""
    every = map(FundingFacts, range(2 ** len(FundingFacts)))
    signs = {facts: sign for facts in every if (sign := books.classify_funding(facts).get(line))}
    found = list[tuple[FundingFacts, Decision]]()

    async def read(scope: FundingScope, state: ReadState) -> None:
        found.extend(await state.store.books.list_funding(scope, signs, PAGE_ITEMS + 1 - len(found)))

    async for scope in books.funding_steps(until if signs else 0):
        await books.engine.read(partial(read, scope))
        if len(found) > PAGE_ITEMS:
            break
    return [
        _Found(_describe_funding(books, facts, signs[facts], decision), {"funding_until": decision.sequence - 1})
        for facts, decision in found
    ]


def _describe_funding(books: Books, facts: FundingFacts, sign: int, decision: Decision) -> pb.ReconciliationItem:
    transaction = decision.transaction
    kinds = (
        (FundingFacts.WRITE_OFF | FundingFacts.WITHDRAWAL, pb.RECONCILIATION_ITEM_KIND_CASH_OVER),
        (FundingFacts.WRITE_OFF, pb.RECONCILIATION_ITEM_KIND_CASH_SHORT),
        (FundingFacts.WITHDRAWAL, pb.RECONCILIATION_ITEM_KIND_WITHDRAWAL),
        (FundingFacts.INITIAL_BALANCE, pb.RECONCILIATION_ITEM_KIND_INITIAL_BALANCE),
        (FundingFacts.OF_CASHIER, pb.RECONCILIATION_ITEM_KIND_HAND_IN),
    )
    return pb.ReconciliationItem(
        kind=next((kind for fact, kind in kinds if fact in facts), pb.RECONCILIATION_ITEM_KIND_DEPOSIT),
        date=local_day(decision.decided_at_us, books.cut.time_zone).isoformat(),
        amount_minor=sign * transaction.amount_minor,
        account=account_of(transaction),
        note=memo_of(transaction),
        transaction_id=format_transaction_id(*transaction.key),
        actor=transaction.actor,
    )


# -- payouts --------------------------------------------------------------------


async def _list_payouts(books: Books) -> list[pb.ReconciliationItem]:
    """Return one item for each withdrawal whose money is owed. A payout and its replacement share one."""

    async def read(after: str, state: ReadState) -> str:
        found, last = await state.store.books.list_payout_debts(books.payout_scope, after)
        debts.extend(debt for debt in found if debt[0].id not in unrecorded)
        return last

    debts = [(payout, payout.amount_minor) for payout in books.withdrawn.values()]
    unrecorded, items = {payout.id for payout, _ in debts}, dict[str, pb.ReconciliationItem]()
    after = await books.engine.read(partial(read, ""))
    while after:
        after = await books.engine.read(partial(read, after))
    for payout, debt_minor in debts:
        kind, at_us = pb.RECONCILIATION_ITEM_KIND_OPEN_PAYOUT, payout.withdrawn_at_us or payout.created_at_us
        if "" < payout.returned_date <= books.cut.last_booking_date:
            kind = pb.RECONCILIATION_ITEM_KIND_RETURNED_PAYOUT
        item = items.setdefault(payout.withdrawal_id or payout.id, _describe_payout(books, kind, payout, at_us))
        item.amount_minor += debt_minor
    for item in items.values():
        if item.amount_minor < 0:
            item.kind = pb.RECONCILIATION_ITEM_KIND_PAYOUT_IN_WALLET
    return [item for item in items.values() if item.amount_minor]


async def _list_payout_differences(books: Books, line: Line) -> list[pb.ReconciliationItem]:
    """Return what payouts add to another line than their own."""
    items, scope = [], books.payout_scope
    if line in rules.PAYOUT_LOSS:
        losses = await books.engine.read(lambda state: state.store.books.list_payout_losses(scope))
        for transfer, loss_minor in losses:
            items.append(
                _describe_entry(replace(transfer, amount_minor=loss_minor), rules.PAYOUT_LOSS[line], None)
            )
        for payout in await books.engine.read(lambda state: state.store.books.list_written_off(scope)):
            kind = pb.RECONCILIATION_ITEM_KIND_PAYOUT_WRITTEN_OFF
            items.append(item := _describe_payout(books, kind, payout, payout.resolved_at_us))
            item.amount_minor, item.actor = rules.PAYOUT_LOSS[line] * payout.shortfall_minor, payout.resolved_by
    if line in rules.PAID_BY_HAND or line in rules.PAID_IN_CASH:
        for payout in await books.engine.read(lambda state: state.store.books.list_paid_by_hand(scope)):
            if sign := (rules.PAID_IN_CASH if payout.is_cash else rules.PAID_BY_HAND).get(line):
                kind = pb.RECONCILIATION_ITEM_KIND_PAID_BY_HAND
                if payout.resolution is PayoutResolution.TAKEN_BACK:
                    kind = pb.RECONCILIATION_ITEM_KIND_TAKEN_BACK
                item = _describe_payout(books, kind, payout, payout.resolved_at_us)
                item.amount_minor, item.actor = sign * payout.amount_minor, payout.resolved_by
                items.append(item)
    return items


def _describe_payout(
    books: Books, kind: pb.ReconciliationItemKind.ValueType, payout: Payout, at_us: int
) -> pb.ReconciliationItem:
    day = local_day(at_us, books.cut.time_zone).isoformat()
    return pb.ReconciliationItem(kind=kind, date=day, account=payout.account, note=end_to_end_id(payout.id))


# -- other banks ----------------------------------------------------------------


async def _list_debts(books: Books, line: Line) -> list[pb.ReconciliationItem]:
    """Return the unsettled debts or the settled ones, whichever belong to a line, and what is in transit."""

    def describe(kind: pb.ReconciliationItemKind.ValueType, debt: Debt) -> pb.ReconciliationItem:
        [other], note = debt.banks - {debts.bank}, f"Window {debt.window}"
        return pb.ReconciliationItem(kind=kind, amount_minor=debts.owed_minor(debt), name=other, note=note)

    debts, items = await books.read_debts(), []
    if line in rules.UNSETTLED_DEBT:
        items += [describe(pb.RECONCILIATION_ITEM_KIND_UNSETTLED_DEBT, debt) for debt in reversed(debts.unsettled)]
    if line in rules.SETTLED_DEBT:
        for settlement in reversed(debts.settlements):
            transaction = settlement.decision.transaction
            items.append(item := describe(pb.RECONCILIATION_ITEM_KIND_OTHER_BANK, settlement.debt))
            item.date, item.actor = settlement.day.isoformat(), transaction.actor
            item.transaction_id = format_transaction_id(*transaction.key)
    if transit_minor := await books.read_in_transit_minor(debts):
        kind = pb.RECONCILIATION_ITEM_KIND_SETTLEMENT_IN_TRANSIT
        items.append(pb.ReconciliationItem(kind=kind, amount_minor=rules.IN_TRANSIT[line] * transit_minor))
    return items


# -- everything else ------------------------------------------------------------


async def _list_others(books: Books, line: Line, initial_minor: Mapping[str, int]) -> list[pb.ReconciliationItem]:
    if line in rules.IN_TRANSIT:
        return await _list_debts(books, line)
    items = await _list_payout_differences(books, line)
    for signs, item in _describe_figures(books, initial_minor):
        # A correction of zero has still let a refused statement in.
        if line in signs and (item.amount_minor or line is Line.CORRECTIONS):
            item.amount_minor *= signs[line]
            items.append(item)
    if line not in (Line.STALLS, Line.CASH_IN_DRAWERS, Line.CASH_IN_OFFICE):
        return items
    stalls, cashiers, floats = await books.read_merchants(initial_minor)
    drawers_line = Line.CASH_IN_OFFICE if books.cut.window.closed_at_us else Line.CASH_IN_DRAWERS
    for own_line, kind, amounts_minor in (
        (Line.STALLS, pb.RECONCILIATION_ITEM_KIND_BALANCE, stalls),
        (
            drawers_line,
            pb.RECONCILIATION_ITEM_KIND_DRAWER,
            {name: floats[name] - cashiers[name] for name in floats},
        ),
        (Line.CASH_IN_OFFICE, pb.RECONCILIATION_ITEM_KIND_FLOAT, {name: -floats[name] for name in floats}),
    ):
        if own_line is line:
            items += [_of_account(books, kind, user, amount) for user, amount in amounts_minor.items() if amount]
    return items


async def _date_hand_ins(books: Books, drawer: pb.ReconciliationItem, state: ReadState) -> None:
    """Add the days of the cashier's hand-ins on either side of the cut."""
    cut, name = books.cut, drawer.account.partition("@")[0]
    if last := await find_hand_in(name, cut.bank, range(cut.window.until, 0, -1), state):
        drawer.since_date = local_day(last.decided_at_us, cut.time_zone).isoformat()
    later = range(cut.window.until + 1, state.last_sequence + 1)
    if cut.window.closed_at_us and (following := await find_hand_in(name, cut.bank, later, state)):
        drawer.next_date = local_day(following.decided_at_us, cut.time_zone).isoformat()


def _describe_figures(
    books: Books, initial_minor: Mapping[str, int]
) -> Iterator[tuple[Signs, pb.ReconciliationItem]]:
    item, account = pb.ReconciliationItem, books.real.account
    for correction in reversed(books.real.corrections):
        yield (
            rules.CORRECTION,
            item(
                kind=pb.RECONCILIATION_ITEM_KIND_CORRECTION,
                date=correction.booking_date,
                since_date=correction.since_date,
                amount_minor=correction.amount_minor,
                note=correction.reason,
                actor=correction.actor,
            ),
        )
    if account:
        kind = pb.RECONCILIATION_ITEM_KIND_OPENING_BALANCE
        yield rules.OPENING_BALANCE, item(kind=kind, amount_minor=account.opening_minor)
    kind = pb.RECONCILIATION_ITEM_KIND_EARLIER_CASH
    yield rules.EARLIER_CASH, item(kind=kind, amount_minor=books.real.earlier_cash_minor)
    for user, amount_minor in initial_minor.items():
        kind = pb.RECONCILIATION_ITEM_KIND_INITIAL_BALANCE
        yield books.classify_unrecorded(user), _of_account(books, kind, user, amount_minor)


def _of_account(
    books: Books, kind: pb.ReconciliationItemKind.ValueType, user: str, amount_minor: int
) -> pb.ReconciliationItem:
    return pb.ReconciliationItem(kind=kind, account=f"{user}@{books.cut.bank}", amount_minor=amount_minor)
