"""Calculates each bank's deposits, withdrawals and closing balance for a settlement window.

The calculation works backwards from the banks' current totals, because only the banks know the opening balances
that have no decision. It adds up the deposits and withdrawals since the window opened, and never reads a payment.
"""

from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Collection
from functools import partial
from typing import NamedTuple

from interbank.v1 import settlement_pb2 as pb
from interbank.v1.bank_pb2 import BankSnapshot
from nodes.core.models import BY_OPERATOR, Decision, Kind
from nodes.core.settlement import Window, Windows
from nodes.gateway.banks.snapshots import Snapshot, SnapshotUnavailable
from nodes.gateway.batch import GatewayState, ReadState
from nodes.gateway.engine import PaymentEngine
from nodes.rpc.errors import RETRY_AFTER_S, Unavailable

_PAGE_SIZE = 500


class _Present(NamedTuple):
    """A snapshot, and what to add to each bank's paid-in total in it, apart from deposits and withdrawals."""

    snapshot: Snapshot
    currency: str
    offsets_minor: Counter[str]
    funded_banks: Collection[str]


async def read_balances(engine: PaymentEngine, window: Window) -> list[pb.WindowBalance]:
    """Return a row for each bank, ordered by name. Raises `Unavailable` if no snapshot can be taken."""
    present, rows = await _read_present(engine, window), []
    listed = {*present.snapshot.positions, *present.snapshot.absent}
    closing = {
        bank.bank: await _work_backwards(engine, window, present, bank)
        for bank in present.snapshot.banks
        if not (bank.has_own_ledger or window.is_recovered)
    }
    for bank in sorted({*listed, *present.funded_banks}):
        deposits_minor, withdrawals_minor = await _sum_funding(engine, bank, window.after, window.until)
        if bank in listed or deposits_minor or withdrawals_minor:
            rows.append(
                pb.WindowBalance(
                    bank=bank,
                    currency=present.currency,
                    deposits_minor=str(deposits_minor),
                    withdrawals_minor=str(withdrawals_minor),
                    closing_minor=str(closing.get(bank, "")),
                )
            )
    return rows


async def read_closing_total(engine: PaymentEngine, window: Window, bank: str) -> int | None:
    """Return one bank's closing balance, or None if it keeps its own ledger. Raises `Unavailable`."""
    present = await _read_present(engine, window, bank)
    if not (found := [ledger for ledger in present.snapshot.banks if ledger.bank == bank]):
        message = f"{bank} is unavailable, so its balances cannot be read; retry when it is back"
        raise Unavailable(message, retry_after_s=RETRY_AFTER_S)
    return None if found[0].has_own_ledger else await _work_backwards(engine, window, present, found[0])


async def _read_present(engine: PaymentEngine, window: Window, awaited: str = "") -> _Present:
    sequence, currency, offsets_minor, funded_banks = await engine.query(partial(_sum_transfers, window))
    try:
        snapshot = await engine.snapshots.take(awaited=awaited)
    except SnapshotUnavailable as error:
        raise Unavailable(f"cannot read the banks' totals: {error}", retry_after_s=RETRY_AFTER_S) from error
    # A settlement changes no customer's balance. `_sum_transfers` has offset those up to `sequence`.
    async for decision in _operator_commits(engine, sequence, snapshot.head.last_sequence):
        if (transaction := decision.transaction).kind is Kind.SETTLEMENT:
            offsets_minor[transaction.payer_bank] -= transaction.amount_minor
            offsets_minor[transaction.payee_bank] += transaction.amount_minor
    return _Present(snapshot, currency, offsets_minor, funded_banks)


async def _work_backwards(engine: PaymentEngine, window: Window, present: _Present, bank: BankSnapshot) -> int:
    in_minor, out_minor = await _sum_funding(engine, bank.bank, window.until, present.snapshot.head.last_sequence)
    paid_in_minor = sum(totals.paid_in_minor for totals in bank.totals)
    return paid_in_minor + present.offsets_minor[bank.bank] - in_minor + out_minor


async def _sum_funding(engine: PaymentEngine, bank: str, after: int, until: int) -> tuple[int, int]:
    """Return what entered a bank's accounts from outside in (after, until], and what was withdrawn."""

    async def read(last: int, state: ReadState) -> tuple[int, tuple[int, int]]:
        first = await state.store.books.find_funding_step(bank, after, last)
        return first, await state.store.books.sum_paid_in_and_out(bank, first, last)

    in_minor = out_minor = 0
    while until > after:
        until, (step_in_minor, step_out_minor) = await engine.read(partial(read, until))
        in_minor, out_minor = in_minor + step_in_minor, out_minor + step_out_minor
    return in_minor, out_minor


def _sum_net_payments(windows: Windows, window: Window) -> dict[str, Counter[str]]:
    """Return what each bank had paid to each other bank by the end of a window, less what it had received."""
    net_minor = defaultdict[str, Counter[str]](Counter)
    for period in (*(closed for closed in windows.closed.values() if closed.number < window.number), window):
        for debt in period.debts():
            net_minor[debt.debtor][debt.creditor] += debt.amount_minor
            net_minor[debt.creditor][debt.debtor] -= debt.amount_minor
    return net_minor


async def _sum_transfers(window: Window, state: GatewayState) -> tuple[int, str, Counter[str], list[str]]:
    """Return the newest sequence number, the currency, the offsets, and the banks that were ever funded.

    An offset adds the net transfers up to the end of ``window``, and removes all settlements so far.
    """
    totals, paid = state.coordinator.totals, _sum_net_payments(state.windows, window)
    net_minor = Counter({bank: -others.total() for bank, others in paid.items()})
    for creditor, debts in totals.settled.items():
        net_minor[creditor] -= sum(debts.values())
        net_minor.update(debts)
    sequence, settings = totals.sequence, await state.store.registry.newest_banks()
    return sequence, settings.currency if settings else "", net_minor, [*totals.paid_in]


async def _operator_commits(engine: PaymentEngine, after: int, until: int) -> AsyncIterator[Decision]:
    async def read_page(state: ReadState) -> list[Decision]:
        return await state.store.history_after(BY_OPERATOR, after, _PAGE_SIZE)

    while after < until and (page := await engine.read(read_page)):
        after = page[-1].sequence
        for decision in page:
            if decision.is_committed and decision.sequence <= until:
                yield decision
