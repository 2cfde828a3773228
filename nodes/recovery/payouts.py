"""Keeps the payouts in step with the withdrawals that a recovery has kept, and never lets one be paid twice.

No recovery can undo a file that has reached the real bank. Whenever the records cannot show whether a payout was
paid, it is therefore *in doubt*: its file is refused, and no run pays its account until staff have resolved it.

A step back in time keeps a run that may have been handed to the bank, whoever has started it. It drops the other
later runs, and undoes every later resolution. All records come from the latest database, so an erased IBAN stays
erased.
"""

import secrets
import time
from collections.abc import AsyncIterator, Collection, Container, Iterable, Sequence

from msgspec import Struct
from msgspec.structs import replace

from nodes.bank_history.dropped import DroppedPosting
from nodes.core.closed_loop.payout_destinations import erase
from nodes.core.closed_loop.payout_resolutions import restore_request, with_resolution, with_withdrawal
from nodes.core.closed_loop.payouts import (
    Download,
    LeftOut,
    Payout,
    PayoutResolution,
    PayoutRun,
    PayoutState,
    state_of,
    with_download,
)
from nodes.core.funding.payout_ids import payout_id_of
from nodes.core.history.records import RECORDS_PAGE
from nodes.core.models import BY_OPERATOR, Decision, Kind
from nodes.core.validation import parse_payment_id
from nodes.gateway.services.payments.attempts import Series, load_series
from nodes.gateway.services.payments.committed import find_status_change
from nodes.storage.copy import pages
from nodes.storage.gateway_changes import GatewayChanges, RowChange
from nodes.storage.gateway_tables import save_payouts
from nodes.storage.interface import GatewayStore
from nodes.storage.payout_tables import PAYOUT, PAYOUT_DESTINATION

LOST_DOWNLOAD = "possibly somebody whose download a recovery has lost"
"""The actor of a download that may have happened. It makes every later download and resolution warn."""
_PAGE = 250


class Doubt(Struct):
    """A payout that is in doubt after a recovery. ``run_id`` is empty if it has no run, or its run is lost."""

    id: str
    run_id: str
    account: str
    amount_minor: int
    currency: str


async def list_doubts(store: GatewayStore) -> list[Doubt]:
    """Return the payouts that are in doubt, by run and account."""
    settings = await store.registry.newest_banks()
    found = await store.tables.payouts.in_states([PayoutState.IN_DOUBT])
    doubts = [
        Doubt(it.id, it.run_id, it.account, it.amount_minor, settings.currency if settings else "") for it in found
    ]
    return sorted(doubts, key=lambda doubt: (doubt.run_id, doubt.account))


async def _page_payouts(store: GatewayStore) -> AsyncIterator[list[Payout]]:
    async for change in store.tables.snapshot([PAYOUT]):
        for page in pages(change.rows, _PAGE):
            yield page


async def _load_commits(store: GatewayStore, payouts: Iterable[Payout], kind: Kind) -> dict[str, Decision]:
    series = {payout.id: Series.of_payout(payout.id, kind) for payout in payouts}
    await load_series(store, series.values())
    return {key: found for key, one in series.items() if (found := one.outcome()) and found.is_committed}


async def _match_decisions(store: GatewayStore, payouts: Sequence[Payout]) -> list[Payout]:
    """Return the payouts with exactly the withdrawals of ``store``, and put back if it has their deposits."""
    withdrawals = await _load_commits(store, payouts, Kind.WITHDRAWAL)
    deposits = await _load_commits(store, payouts, Kind.DEPOSIT)
    # A payout that has replaced another one has that one's withdrawal.
    keys = {it.id: (parse_payment_id(it.withdrawal_id), BY_OPERATOR) for it in payouts if it.withdrawal_id}
    named, matched = await store.load_decisions(set(keys.values())), []
    for payout in payouts:
        withdrawal = withdrawals.get(payout.id) or (named.get(keys[payout.id]) if payout.id in keys else None)
        withdrawal = withdrawal if withdrawal and withdrawal.is_committed else None
        kept = with_withdrawal(payout, withdrawal) if withdrawal or payout.withdrawal_id else payout
        if deposit := deposits.get(payout.id):
            is_recorded = payout.resolution is PayoutResolution.BANK_DID_NOT_PAY
            resolution = payout.resolution if is_recorded else PayoutResolution.PUT_BACK
            at_us = payout.resolved_at_us if payout.resolution is resolution else deposit.decided_at_us
            kept = with_resolution(kept, resolution, at_us, deposit.transaction.actor, deposit.sequence)
        elif state_of(kept) is PayoutState.PUT_BACK and payout.withdrawal_id:
            kept = _doubt(kept)
        matched.append(kept)
    return matched


def _doubt(payout: Payout) -> Payout:
    shortfall_minor = payout.shortfall_minor if payout.withdrawal_id else 0
    return replace(
        with_resolution(payout, PayoutResolution.NONE), is_in_doubt=True, shortfall_minor=shortfall_minor
    )


# -- a history whose end may be lost --------------------------------------------


async def doubt_lost_payouts(
    store: GatewayStore,
    after: int,
    dropped: Iterable[Payout],
    surviving_banks: Container[str],
    ends_at_us: int,
    *,
    has_continued: bool = False,
) -> None:
    """Put every payout in doubt that may have been paid after the end of the gateway's own records.

    ``after`` is the last sequence number of the copy from which ``store`` was built. ``dropped`` has the payouts
    whose withdrawals a ledger has posted, but the recovery has not kept. ``has_continued`` says that ``store``
    was used after ``ends_at_us``, so that its later runs may repeat lost ones.
    """
    reader, now_us = store.tables.payouts, time.time_ns() // 1000
    traces = {payout.id: payout for payout in dropped} | await _trace_withdrawals(store, after)
    recorded = await reader.load_many(traces)
    for page in pages([payout for payout in traces.values() if payout.id not in recorded], _PAGE):
        await store.commit(save_payouts(page))
    # Without its ledger, nothing shows that a plan was not started, sealed and downloaded.
    withdrawn_runs = {payout.run_id for payout in recorded.values()}
    cut_off = {
        run.id: replace(run, started_at_us=run.started_at_us or now_us, sealed_at_us=now_us)
        for run in await reader.unsealed_runs()
        if run.started_at_us or run.id in withdrawn_runs or (run.payout_count and run.bank not in surviving_banks)
    }
    later = {run.id for run in await reader.runs() if run.started_at_us > ends_at_us} if has_continued else set()
    open_runs = set(cut_off)
    async for page in _page_payouts(store):
        changed = []
        for old, matched in zip(page, await _match_decisions(store, page), strict=True):
            new, state = matched, state_of(matched)
            if old.run_id in cut_off and state is PayoutState.PLANNED and old.replaces and not old.withdrawal_id:
                new = replace(new, left_out=LeftOut.IN_DOUBT)  # That is the owed payout which it would take over.
            elif state not in (PayoutState.LEFT_OUT, PayoutState.PUT_BACK, PayoutState.REPLACED) and (
                old.run_id in cut_off
                or (old.run_id in later and state is PayoutState.OPEN)
                or (not new.withdrawal_id and (old.withdrawal_id or old.id in traces) and not new.shortfall_minor)
                or await _may_be_taken_over(store, new)
            ):
                new = _doubt(new)
            if state_of(new) is PayoutState.OPEN:
                open_runs.add(new.run_id)
            if new != old:
                changed.append(new)
        if changed:
            await store.commit(save_payouts(changed))
    for run_id in sorted(open_runs):
        if (run := cut_off.get(run_id) or await reader.load_run(run_id)) and not run.downloads:
            await store.commit(save_payouts(runs=[with_download(run, Download(ends_at_us, LOST_DOWNLOAD))]))


async def _may_be_taken_over(store: GatewayStore, payout: Payout) -> bool:
    """Return whether a payout is owed, or may have become so. A takeover leaves no trace in a ledger."""
    if (state := state_of(payout)) not in (PayoutState.OPEN, PayoutState.RETURNED):
        return state is PayoutState.OWED
    before = (await store.chain_head()).last_sequence + 1
    last = await find_status_change(store, payout.user, payout.bank, before, payout.withdrawn_sequence)
    return last is not None and last.kind is Kind.CLOSE


async def _trace_withdrawals(store: GatewayStore, after: int) -> dict[str, Payout]:
    """Return what its withdrawal shows of each payout that was withdrawn after a sequence number, by ID."""
    last, found = (await store.chain_head()).last_sequence, {}
    for start in range(after, last, RECORDS_PAGE):
        for decision in await store.read_decisions(start, min(start + RECORDS_PAGE, last)):
            terms = decision.transaction
            if decision.is_committed and terms.kind is Kind.WITHDRAWAL and (key := payout_id_of(terms.payment_id)):
                payout = terms.payer, terms.payer_bank, terms.amount_minor, decision.decided_at_us
                found[key] = Payout(key, "", *payout, is_in_doubt=True)
    return found


def trace_dropped(postings: Iterable[DroppedPosting]) -> Iterable[Payout]:
    """Yield what the dropped withdrawals show of their payouts."""
    for posting in postings:
        if posting.kind is Kind.WITHDRAWAL and (key := payout_id_of(posting.key[0])):
            user, at_us = posting.account.partition("@")[0], min(posting.at_us, time.time_ns() // 1000)
            yield Payout(key, "", user, posting.bank, abs(posting.amount_minor), at_us, is_in_doubt=True)


# -- a step back in time --------------------------------------------------------


async def take_payouts_back(store: GatewayStore, latest: GatewayStore, at_us: int, sequence: int) -> list[str]:
    """Fill the tables of payouts in ``store``, which has no runs or destinations, and whose users have gone back.

    ``at_us`` is the chosen moment, and ``sequence`` the last decision before it. Returns the remaining users who
    lose a destination or a request.
    """
    await store.commit(GatewayChanges(rows=[RowChange(PAYOUT, is_cleared=True)]))
    losers = await _take_destinations_back(store, latest, at_us)
    runs = {run.id: run for run in await latest.tables.payouts.runs()}
    exposed = {run.id for run in runs.values() if run.sealed_at_us and await _may_be_paid(latest, run)}
    kept_runs = {run.id: run for run in runs.values() if run.id in exposed or 0 < run.started_at_us <= at_us}
    step = _StepBack(at_us, sequence, kept_runs, exposed)
    async for found in _page_payouts(latest):
        page = [it for it in found if not it.run_id or it.run_id in kept_runs]
        kept, undone = [], [it for it in found if it.withdrawal_id and it.run_id and it.run_id not in kept_runs]
        for now, matched in zip(page, await _match_decisions(store, page), strict=True):
            successor_id = await _find_kept_successor(latest, matched, kept_runs)
            payout = replace(await _without_lost_marks(store, matched), replaced_by=successor_id)
            then = step.take_back(now, payout)
            kept += [then] if then else []
            if now.withdrawal_id and (not then or state_of(then) is PayoutState.PLANNED):
                undone.append(now)
        destinations = await store.tables.payouts.load_destinations({payout.user for payout in undone})
        for payout in undone:
            if payout.user in destinations and payout.requested_at_us <= at_us and not payout.resolution:
                destinations[payout.user] = restore_request(destinations[payout.user], payout)
        await store.commit(save_payouts(kept, destinations=[*destinations.values()]))
    for page_of_runs in pages(kept_runs.values(), _PAGE):
        await store.commit(save_payouts(runs=page_of_runs))
    return losers


async def _find_kept_successor(latest: GatewayStore, payout: Payout, kept_runs: Container[str]) -> str:
    """Return the ID of the first payout that has taken over this one's money and is kept, or an empty string."""
    successor_id = payout.replaced_by
    while successor_id and (successor := await latest.tables.payouts.load(successor_id)):
        # The parts into which a recall has divided a payout have no run, and last as long as their withdrawal.
        if successor.run_id in kept_runs or (not successor.run_id and payout.withdrawal_id):
            return successor_id
        successor_id = successor.replaced_by
    return ""


async def _take_destinations_back(store: GatewayStore, latest: GatewayStore, at_us: int) -> list[str]:
    losers = []
    async for change in latest.tables.snapshot([PAYOUT_DESTINATION]):
        users = await store.registry.load_users({row.user for row in change.rows})
        rows = [row for row in change.rows if row.user in users]
        losers += [row.user for row in rows if row.iban and max(row.set_at_us, row.requested_at_us) > at_us]
        kept = [
            row if row.requested_at_us <= at_us else replace(row, requested_at_us=0)
            for row in rows
            if row.set_at_us <= at_us
        ]
        kept += [erase(row, row.set_at_us, secrets.token_hex()) for row in rows if row.set_at_us > at_us]
        await store.commit(save_payouts(destinations=kept))
    return losers


async def _may_be_paid(latest: GatewayStore, run: PayoutRun) -> bool:
    """Return whether real money may have left for a sealed run."""
    paid = {PayoutState.SENT, PayoutState.RETURNED, PayoutState.PAID_BY_HAND, PayoutState.IN_DOUBT}
    return bool(run.downloads or not run.pain_version or paid & {*await latest.tables.payouts.totals(run.id)})


async def _without_lost_marks(store: GatewayStore, payout: Payout) -> Payout:
    """Forget what a dropped entry has said, because it may be forged. An upload marks the payout again."""

    async def is_lost(entry_id: str) -> bool:
        return bool(entry_id) and not (
            (entry := await store.tables.bank_transfers.load(entry_id)) and entry.payout_state
        )

    # A part of a debit has a date without an entry, and only staff have said that the bank has sent it.
    if not (payout.run_id or payout.sent_entry_id) or await is_lost(payout.sent_entry_id):
        payout = replace(payout, sent_date="", sent_entry_id="")
    if await is_lost(payout.return_entry_id):
        payout = replace(payout, returned_date="", return_entry_id="")
    return payout


class _StepBack(Struct):
    at_us: int
    sequence: int
    runs: dict[str, PayoutRun]
    """The runs that are kept. `take_back` unseals one that has to withdraw a payout again."""
    exposed: Collection[str]
    """The runs for which real money may have left."""

    def take_back(self, now: Payout, payout: Payout) -> Payout | None:
        """Return a payout after the step, or None. ``payout`` is ``now`` with the kept decisions and successor."""
        if payout.replaced_by or now.left_out:
            return payout if now.run_id or payout.replaced_by or now.created_at_us <= self.at_us else None
        payout = replace(payout, pending_resolution=PayoutResolution.NONE)
        is_discarded = bool(now.withdrawal_id and not payout.withdrawal_id)
        is_resolved_later = payout.resolved_at_us > self.at_us or payout.resolved_sequence > self.sequence
        has_deposit = payout.withdrawal_id and state_of(payout) is PayoutState.PUT_BACK
        if has_deposit or (payout.resolution and not is_resolved_later and not is_discarded):
            return payout
        if now.resolution is PayoutResolution.TAKEN_BACK:  # Its recall's dismissal is undone too.
            return with_resolution(payout, PayoutResolution.NONE) if payout.withdrawal_id else None
        run = self.runs.get(now.run_id)
        # The money of a payout that was put back may have gone into another file.
        if now.resolution or now.is_in_doubt:
            return _doubt(payout)
        if run and run.id in self.exposed:
            return _doubt(payout) if is_discarded or run.started_at_us > self.at_us else payout
        if run and is_discarded:
            self.runs[run.id] = replace(run, sealed_at_us=0, file_digest="", sealed_timeline=0, sealed_serial=0)
        return payout if run or payout.withdrawal_id or now.created_at_us <= self.at_us else None
