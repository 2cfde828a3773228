"""Restores the settlement windows that were closed or settled after the gateway's old copy. No bank records them.

the window                                             becomes
-----------------------------------------------------  ---------------------------------------------------
is in the old copy, or the audit log has its report    that window; settled if all its debts are cancelled
and the rebuilt decisions add up to exactly that
is lost, but the banks have settlements of its debts   part of a recovered window (`recover_windows`)
is lost, and was only closed                           part of the open window
"""

from collections.abc import AsyncGenerator, Iterable, Mapping, Sequence
from contextlib import aclosing

from msgspec import Struct
from msgspec.structs import replace

from nodes.core.hash_chain import HashChain
from nodes.core.kinds import CUSTOMER_TRANSFERS
from nodes.core.models import Decision
from nodes.core.records import RECORDS_PAGE
from nodes.core.settlement import Debt, Window, Windows, debt_of
from nodes.core.totals import Totals
from nodes.gateway.batch import cancelled_debts
from nodes.recovery.logs import Confirmation, GatewayLogs
from nodes.recovery.rules import RebuiltRecords, recover_windows
from nodes.storage.interface import GatewayChanges, GatewayStore


class RestoredWindows(Struct):
    """The newest record of each window that was ``written``, and the numbers of logged ones that were ``lost``."""

    written: list[Window]
    lost: list[int]


async def restore_windows(
    store: GatewayStore, rebuilt: RebuiltRecords, logs: GatewayLogs, actor: str, now_us: int
) -> RestoredWindows:
    """Add the missing windows to ``store``, which has the old copy's windows and all decisions."""
    windows, logged = Windows(await store.windows()), logs.closed_windows()
    debts = [debt_of(settlement) for settlement, _ in rebuilt.settlements]
    records = await _close_again(store, windows, logged, debts)
    last = next(reversed(windows.closed.values()), Window(0, 0, 0, {}, 0))
    cancelled, unknown = set(await cancelled_debts(store, windows)), Confirmation(now_us, actor, "")
    records += _settle_again(windows, cancelled, debts, logs.confirmations(), unknown)
    records += recover_windows(last, rebuilt.settlements, actor, now_us)
    hash_chain, chained = HashChain(await store.chain_head()), []
    for window in records:
        hash_chain.append([], now_us, [window.action])
        chained.append(replace(window, entry=hash_chain.head.number))
    await store.commit(GatewayChanges(chain=hash_chain.take_changes(), windows=chained))
    newest = {window.number: window for window in chained}
    lost = {window.number for window in logged if window.number > last.number}
    return RestoredWindows([newest[number] for number in sorted(newest)], sorted(lost))


async def _close_again(
    store: GatewayStore, windows: Windows, logged: Iterable[Window], debts: Iterable[Debt]
) -> list[Window]:
    """Add logged windows to ``windows``, up to one that contradicts the decisions or the settled ``debts``.

    Rebuilt decisions can have other sequences than the lost ones, so a window's end is found by counting.
    """
    reports = {(window.number, window.opened_at_us): window for window in logged}
    settled: dict[int, set[Debt]] = {}
    for debt in debts:
        settled.setdefault(debt.window, set()).add(debt)
    totals, closed = Totals(), []
    missing = sum(map(_count_transfers, windows.closed.values()))
    async with aclosing(_read_decisions(store)) as decisions:
        decision, current = await anext(decisions, None), windows.current(totals)
        while report := reports.get((current.number, current.opened_at_us)):
            missing += _count_transfers(report)
            while decision:
                is_transfer = decision.is_committed and decision.transaction.kind in CUSTOMER_TRANSFERS
                if not missing and (is_transfer or decision.sequence > max(report.until, current.after)):
                    break
                if is_transfer:
                    totals.add(decision.transaction)
                    missing -= 1
                totals.sequence, decision = decision.sequence, await anext(decisions, None)
            window = replace(windows.current(totals), closed_at_us=report.closed_at_us, closed_by=report.closed_by)
            if window.flows != report.flows or not settled.get(window.number, set()) <= set(window.debts()):
                break
            windows.record(window)
            closed.append(window)
            current = windows.current(totals)
    return closed


def _settle_again(
    windows: Windows,
    cancelled: set[Debt],
    debts: Sequence[Debt],
    confirmations: Mapping[int, Confirmation],
    unknown: Confirmation,
) -> list[Window]:
    """Return the records of the windows that had been settled. ``unknown`` stands in for a lost confirmation."""
    unsettled = [window for window in windows.closed.values() if not window.settled_at_us]
    confirmed = {
        window.number: confirmation
        for window in unsettled
        if (confirmation := confirmations.get(window.number)) and confirmation.at_us >= window.closed_at_us
    }
    # Windows are settled in order, so one without debts was settled if the settling of a later one has begun.
    reached = max([0, *confirmed, *(debt.window for debt in (*debts, *cancelled))])
    settled = []
    for window in unsettled:
        if window.number > reached or not cancelled.issuperset(window.debts()):
            break
        at_us, actor, reference = confirmed.get(window.number, unknown)
        settled.append(replace(window, settled_at_us=at_us, settled_by=actor, reference=reference))
    return settled


def _count_transfers(window: Window) -> int:
    return sum(flow.count for flows in window.flows.values() for flow in flows.values())


async def _read_decisions(store: GatewayStore) -> AsyncGenerator[Decision]:
    after = 0
    while page := await store.read_decisions(after, after + RECORDS_PAGE):
        for decision in page:
            yield decision
        after = page[-1].sequence
