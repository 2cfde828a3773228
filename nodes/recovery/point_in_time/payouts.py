"""Takes the payouts back, and freezes the accounts whose payouts may already have been paid."""

import time

from nodes.core.closed_loop.payout_resolutions import needs_freeze
from nodes.core.closed_loop.payouts import PayoutState
from nodes.core.funding.payout_ids import payout_id_of
from nodes.core.history.step_back import Repair
from nodes.core.models import Decision, Kind, Outcome, Reason
from nodes.gateway.services.payments.attempts import Series, load_series
from nodes.gateway.services.payments.committed import find_status_change
from nodes.gateway.services.payouts.freezes import status_change
from nodes.recovery.payouts import list_doubts, take_payouts_back
from nodes.recovery.point_in_time.history import Histories
from nodes.recovery.point_in_time.withdrawals import record_again


async def take_payout_tables_back(back: Histories, _: str) -> None:
    """Fill the tables of the payouts, their runs and their destinations."""
    store, result = back.store, back.result
    for user in await take_payouts_back(store, back.latest, back.at_us, back.sequence):
        result.note(Repair.PAYOUT_DESTINATION, user)
    kept = {run.id: run for run in await store.tables.payouts.runs()}
    started = [run.id for run in await back.latest.tables.payouts.runs() if run.started_at_us]
    result.dropped_payout_runs = [run_id for run_id in started if run_id not in kept]
    result.unfinished_payout_runs = [run.id for run in kept.values() if not run.sealed_at_us]
    result.payouts_in_doubt = await list_doubts(store)
    await _freeze_doubts(back)


async def _freeze_doubts(back: Histories) -> None:
    """Freeze each account that has got back the money of a payout in doubt, unless it is frozen anyway."""
    store, result = back.store, back.result
    doubts = await store.tables.payouts.in_states([PayoutState.IN_DOUBT])
    closed, frozen, freezes = {*result.repairs.get(Repair.ACCOUNT_CLOSED, ())}, set[str](), list[Decision]()
    last_sequence, now_us = (await store.chain_head()).last_sequence, time.time_ns() // 1000
    for account, payout in {payout.account: payout for payout in doubts if needs_freeze(payout)}.items():
        user = (await store.registry.load_users([payout.user])).get(payout.user)
        is_later = any(
            found.is_committed and found.sequence > back.sequence and found.transaction.payee_bank == payout.bank
            for found in await back.latest.opens_of(payout.user)
        )
        if is_later or not (user and user.account_at(payout.bank)):
            continue
        # The freeze that stands for a later closure must not keep a leaver's payout from being withdrawn again.
        before = 1 + (back.sequence if account in closed else last_sequence)
        last = await find_status_change(store, payout.user, payout.bank, before)
        is_own = bool(last and payout_id_of(last.payment_id, Kind.FREEZE))
        if not last or last.kind is Kind.UNFREEZE or (is_own and account in closed):
            await load_series(store, [series := Series.of_payout(payout.id, Kind.FREEZE)])
            freeze = status_change(payout, Kind.FREEZE, series.next_id(), result.currency, back.order.actor)
            freezes.append(Decision(0, 0, freeze, Outcome.COMMITTED, Reason.NONE, now_us, now_us))
            frozen.add(account)
        elif is_own:
            frozen.add(account)
    await record_again(store, freezes, result)
    for repair in Repair.ACCOUNT_FROZEN, Repair.ACCOUNT_CLOSED:  # Their advice would lift these freezes.
        if others := [account for account in result.repairs.pop(repair, ()) if account not in frozen]:
            result.repairs[repair] = others
