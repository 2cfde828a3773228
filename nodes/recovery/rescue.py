"""Rescues the transactions that the surviving ledgers have recorded after the end of the commit log.

`nodes.recovery.rules` infers the decisions. If a ledger was lost too, some of them cannot be completed: the
payer's bank does not record the payee at another bank, and the payment that funded a payer may be lost. Those
transactions are *dropped*, together with every later one that depends on them. A recovery never guesses whose
money it is, and never creates money. A payment group is rescued or dropped as a whole, so one lost ledger can undo
legs that healthy banks have posted.
"""

import pickle
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, closing
from datetime import tzinfo
from itertools import chain
from typing import Any

from msgspec import msgpack
from msgspec.structs import replace

from nodes.audit.checkpoint import AuditCheckpoint
from nodes.audit.checks import check_journal
from nodes.audit.reconcile import summarize_findings
from nodes.bank.batch import BankState, commit, load_state
from nodes.bank_history.dropped import DroppedPosting, postings_of_entry
from nodes.common.progress import Progress
from nodes.core.groups import group_of, split_into_groups
from nodes.core.history.hash_chain import HashChain, PeerCheckpoint
from nodes.core.history.records import RECORDS_LOST, RECORDS_PAGE, BankRecords
from nodes.core.ledger import Entry, Hold
from nodes.core.models import (
    UNKNOWN_USER,
    Contradiction,
    Decision,
    DecisionMessage,
    IdempotencyKey,
    Kind,
    Outcome,
    Prepare,
    Reason,
    Transaction,
    Vote,
)
from nodes.core.participant import Participant
from nodes.core.process_names import GATEWAY
from nodes.core.settlement import Debt, Window, Windows, debt_of, window_number
from nodes.core.totals import Flow, Totals
from nodes.core.validation import ProtocolError
from nodes.gateway.banks.handshake import check_gateway_checkpoint
from nodes.gateway.batch import cancelled_debts
from nodes.recovery.copies import AlteredDatabase
from nodes.recovery.rules import RebuiltRecords, rebuild_decisions, recover_windows, settle_again, trace_journals
from nodes.recovery.survey import Ledger
from nodes.storage import Grouping
from nodes.storage.copy import current_totals, pages
from nodes.storage.errors import NotInChain
from nodes.storage.gateway_changes import GatewayChanges, RowChange
from nodes.storage.interface import Database, GatewayStore
from nodes.wire.validation import validate_ledger_records

BuildTrial = Callable[[GatewayStore], Awaitable[Mapping[str, tuple[Database, bool]]]]
"""Returns a temporary ledger of each bank at the end of a history, and whether the bank has its own ledger."""


class Rescue:
    """What the ledgers know and the gateway's ``store`` lacks. It keeps temporary files in ``stack``.

    Call `read`, and then either `append` or `drop_all`.
    """

    def __init__(self, store: GatewayStore, stack: ExitStack) -> None:
        self._store, self._stack = store, stack
        self._unknown: list[BankRecords] = []
        self._rebuilt = RebuiltRecords((), Counter(), (), 0, (), 0)
        self._dropped: set[IdempotencyKey] = set()
        self.checkpoints: list[PeerCheckpoint] = []
        """Each bank's newest checkpoint of the gateway's chain, under the bank's name."""
        self.appended = Counter[Outcome]()

    @property
    def epoch(self) -> int:
        """The newest epoch that the banks' later records show."""
        return self._rebuilt.epoch

    @property
    def has_postings(self) -> bool:
        """Whether any ledger has posted a later transaction."""
        return bool(self._rebuilt.ended[Outcome.COMMITTED])

    async def read(self, ledgers: Mapping[str, Ledger], audited: AuditCheckpoint | None) -> str:
        """Verify the ledgers from the checkpoint on, and describe any later history that they show.

        Raises `AlteredDatabase`.
        """
        for bank, ledger in ledgers.items():
            with ExitStack() as reading:
                records = _read_verified(bank, ledger.database, audited, reading)
                self._unknown.append(await _without_known(self._store, records, self._stack))
                if checkpoint := _newest_checkpoint(records):
                    _require_plausible(bank, "chain entry", checkpoint.number)
                    self.checkpoints.append(checkpoint)
        self._rebuilt = _infer_tail(self._unknown, self._stack.enter_context(closing(Grouping())))
        if posted := self._rebuilt.ended[Outcome.COMMITTED]:
            return f"the banks have posted later transactions ({posted:,})"
        recoveries = await self._store.recoveries()
        for checkpoint in self.checkpoints:
            if await check_gateway_checkpoint(self._store, recoveries, checkpoint.node, checkpoint):
                return f"{checkpoint.node} has seen the later chain entry {checkpoint.number:,}"
        is_later = self.epoch > (await self._store.tables.position()).epoch
        return "the banks have seen a later start of the gateway" if is_later else ""

    def drop_all(self) -> None:
        """Believe none of the later postings."""
        self._dropped = {entry.key for ledger in self._unknown for entry in _posted(ledger)}

    async def append(self, build_trial: BuildTrial, copied_epoch: int, time_zone: tzinfo) -> None:
        """Append the inferred decisions that can be completed, and drop the others."""
        store, rebuilt, now_us = self._store, self._rebuilt, time.time_ns() // 1000
        hash_chain, totals = HashChain(await store.chain_head()), await current_totals(store, time_zone)
        async with AsyncExitStack() as stack:
            trial = _Trial(self._dropped)
            if rebuilt.one_sided:
                await trial.open(await build_trial(store), stack)
            progress = stack.enter_context(Progress("writing the missing transactions", rebuilt.ended.total()))
            for page in progress.track(_pages_of_whole_groups(rebuilt.decisions)):
                if kept := await trial.filter(page) if rebuilt.one_sided else page:
                    numbered = enumerate(kept, hash_chain.head.last_sequence + 1)
                    decisions = [_number(decision, sequence, now_us) for sequence, decision in numbered]
                    totals.replay(decisions, time_zone)
                    hash_chain.append(decisions, now_us)
                    await store.commit(GatewayChanges(decisions, chain=hash_chain.take_changes()))
                    self.appended.update(decision.outcome for decision in decisions)
        # Missing records caused the other contradictions. Each is now recovered, dropped or `in_doubt`.
        contradictions = [
            found
            for found in await store.contradictions()
            if found.recorded != RECORDS_LOST and not 0 < copied_epoch < found.epoch <= rebuilt.epoch
        ]
        await store.commit(GatewayChanges(rows=[RowChange("contradiction", is_cleared=True)]))
        await store.commit(GatewayChanges(contradictions=contradictions, totals=totals))

    async def append_windows(self, actor: str, now_us: int) -> dict[int, bool]:
        """Record the windows that the ledgers show as settled, and return the replacements for lost ones."""
        store, windows = self._store, Windows(await self._store.windows())
        settlements = [pair for pair in self._rebuilt.settlements if pair[0].key not in self._dropped]
        last = next(reversed(windows.closed.values()), Window(0, 0, 0, {}, 0))
        cancelled = set(await cancelled_debts(store, windows))
        records = settle_again(windows, cancelled, settlements, actor, now_us)
        records += recover_windows(last, settlements, actor, now_us)
        hash_chain, chained = HashChain(await store.chain_head()), []
        for window in records:
            hash_chain.append([], now_us, [window.action])
            chained.append(replace(window, entry=hash_chain.head.number))
        await store.commit(GatewayChanges(chain=hash_chain.take_changes(), windows=chained))
        return {window.number: bool(window.settled_at_us) for window in chained if window.is_recovered}

    async def list_billed(self, after: int, time_zone: tzinfo) -> list[Debt]:
        """Return the unconfirmed debts of the lost windows. Call it after `append_windows`.

        ``after`` is the last sequence number before the rescued decisions. No ledger records the close of a
        window, so the amounts are those at the first confirmation in the newest of the lost windows.
        """
        store, windows = self._store, Windows(await self._store.windows())
        last = next(reversed(windows.closed.values()), None)
        orders = [order for order, _ in self._rebuilt.settlements if order.key not in self._dropped]
        orders = [order for order in orders if last and last.is_recovered and window_number(order) == last.number]
        if not orders:
            return []
        totals, later, keys = await current_totals(store, time_zone), Totals(0), {order.key for order in orders}
        is_later, until = False, totals.sequence
        for start in range(after, until, RECORDS_PAGE):
            for decision in await store.read_decisions(start, min(start + RECORDS_PAGE, until)):
                if is_later := is_later or decision.transaction.key in keys:
                    later.replay([decision], time_zone)
        billed = windows.current(totals)
        for bank, flows in later.flows.items():
            for other, flow in flows.items():
                own = billed.flows.setdefault(bank, {}).setdefault(other, Flow(flow.currency))
                own.gross_minor -= flow.gross_minor
        confirmed = {debt_of(order).banks for order in orders}
        return [debt for debt in billed.debts() if debt.banks not in confirmed]

    def count(self, *, dropped: bool) -> dict[str, int]:
        """Return the number of dropped transactions, or else of rescued ones, for each bank that has any."""
        return Counter(
            ledger.name
            for ledger in self._unknown
            for entry in _posted(ledger)
            if (entry.key in self._dropped) is dropped
        )

    def in_doubt(self) -> list[Contradiction]:
        """Return the attempts that all of their banks hold. A ledger with a dropped posting loses its holds."""
        ahead = self.count(dropped=True)
        holds = (hold for ledger in self._unknown if ledger.name in ahead for hold in ledger.holds)
        released = {group_of(hold.key) for hold in holds}
        return [attempt for attempt in self._rebuilt.unknown if group_of(attempt.key) not in released]

    def cancelled(self) -> list[IdempotencyKey]:
        """Return the transactions that no surviving bank has posted, but that may have been acknowledged."""
        released = {attempt.key for attempt in self._rebuilt.unknown} - {
            attempt.key for attempt in self.in_doubt()
        }
        unposted_legs = self._dropped - {entry.key for ledger in self._unknown for entry in _posted(ledger)}
        return sorted({*self._rebuilt.undecided, *released, *unposted_legs})

    def dropped_postings(self) -> Iterator[DroppedPosting]:
        """Yield what the ledgers had posted for the dropped transactions."""
        for ledger in self._unknown:
            for entry in _posted(ledger):
                if entry.key in self._dropped:
                    yield from postings_of_entry(ledger.name, entry, entry.currency)


def _pages_of_whole_groups(decisions: Iterable[Decision]) -> Iterator[list[Decision]]:
    """Like `pages`. Each page becomes a chain entry, and a later step back in time can cut between any two."""
    page: list[Decision] = []
    for legs in split_into_groups(decisions):
        page += legs
        if len(page) >= RECORDS_PAGE:
            yield page
            page = []
    if page:
        yield page


def _number(decision: Decision, sequence: int, now_us: int) -> Decision:
    # With a time in the future, a later step back would discard everything from this decision on.
    at_us = min(decision.decided_at_us, now_us)
    return replace(decision, sequence=sequence, created_at_us=at_us, decided_at_us=at_us)


class _Trial:
    """Lets the banks vote again on temporary ledgers, and adds the keys of the refused commits to ``dropped``."""

    def __init__(self, dropped: set[IdempotencyKey]) -> None:
        self._dropped = dropped
        self._banks: dict[str, BankState] = {}
        self._changed_debts: set[frozenset[str]] = set()

    async def open(self, ledgers: Mapping[str, tuple[Database, bool]], stack: AsyncExitStack) -> None:
        for bank, (database, has_own_ledger) in ledgers.items():
            store = await stack.enter_async_context(await database.open_bank(bank))
            state = self._banks[bank] = await load_state(bank, store)
            ledger = state.participant.ledger
            state.participant = Participant(bank, ledger, has_own_ledger=has_own_ledger)
            for hold in list(ledger.holds.values()):
                ledger.release(hold)

    async def filter(self, decisions: Sequence[Decision]) -> list[Decision]:
        commits = [decision for decision in decisions if decision.is_committed]
        for state in self._banks.values():
            uncached = state.participant.missing_accounts([decision.transaction for decision in commits])
            state.participant.ledger.cache(await state.store.load_accounts(uncached))
        for legs in split_into_groups(commits):
            if any(self._lacks_basis(leg.transaction) for leg in legs) or not self._post(legs):
                self._dropped.update(leg.transaction.key for leg in legs)
                self._changed_debts.update(frozenset(leg.transaction.banks) for leg in legs)
        for state in self._banks.values():
            await commit(state, 0)
        return [decision for decision in decisions if decision.transaction.key not in self._dropped]

    def _lacks_basis(self, transaction: Transaction) -> bool:
        """Apply the rules that a bank skips when it replays a transaction."""
        if transaction.payee == UNKNOWN_USER or not self._banks.keys() >= set(transaction.banks):
            return True
        if transaction.kind is Kind.SETTLEMENT:
            return frozenset(transaction.banks) in self._changed_debts
        if transaction.kind is Kind.CLOSE:
            account = self._banks[transaction.payer_bank].participant.ledger.accounts.get(transaction.payer)
            return bool(account and account.posted)
        return transaction.reference in self._dropped or transaction.mandate in self._dropped

    def _post(self, legs: Sequence[Decision]) -> bool:
        """Run two-phase commit for one transaction, or for all legs of a payment group."""
        # The ledger may have presumed that the original attempt was aborted, so this is a later attempt.
        epoch, reasons = legs[0].epoch + 1, set[Reason]()
        parts = [
            (self._banks[bank].participant, leg.transaction) for leg in legs for bank in leg.transaction.banks
        ]
        for participant, transaction in parts:
            participant.start_batch({}, legs[0].decided_at_us)
            vote = participant.prepare(Prepare(transaction, epoch), has_consent=True, is_replay=True)
            assert isinstance(vote, Vote)
            reasons.add(vote.reason)
        for participant, transaction in parts:
            participant.decide(DecisionMessage(*transaction.key, epoch, reasons == {Reason.NONE}))
        # Rolling a ledger forward has already opened the accounts that were pending at the end of the log.
        return reasons <= {Reason.NONE, Reason.ACCOUNT_EXISTS, Reason.OPENING_BALANCE_DIFFERS}


# -- reading the ledgers --------------------------------------------------------


def _posted(ledger: BankRecords) -> Iterator[Entry]:
    return (entry for page in ledger.entries() for entry in page if entry.outcome is Outcome.COMMITTED)


async def _without_known(store: GatewayStore, ledger: BankRecords, stack: ExitStack) -> BankRecords:
    """Return a ledger with only those entries and holds on which ``store`` has no decision."""
    kept, count = stack.enter_context(closing(Grouping())), 0
    with Progress(f"comparing with the ledger of {ledger.name}", ledger.count) as progress:
        for page in progress.track(ledger.entries()):
            entries = [entry for entry in page if entry.payment_id]
            _validate_records(ledger.name, entries)
            known = await store.load_decisions({entry.key for entry in entries})
            rows = [(b"", entry.sequence, pickle.dumps(entry)) for entry in entries if entry.key not in known]
            kept.add(rows)
            count += len(rows)
    _validate_records(ledger.name, ledger.holds)
    known = await store.load_decisions({hold.key for hold in ledger.holds})
    holds = [hold for hold in ledger.holds if hold.key not in known]
    return replace(ledger, entries=lambda: pages(_unpickle(kept)), holds=holds, count=count + len(holds))


def _infer_tail(ledgers: Sequence[BankRecords], tail: Grouping) -> RebuiltRecords:
    """Infer the decisions that the results of `_without_known` imply, and sort them in ``tail``."""

    def sort(decisions: Iterable[Decision]) -> Iterable[Decision]:
        for page in pages(decisions):
            tail.add([(b"", decision.sequence, pickle.dumps(decision)) for decision in page])
        return _unpickle(tail)

    count = sum(ledger.count for ledger in ledgers)
    with closing(Grouping()) as missing, Progress("inferring the missing transactions", 2 * count) as progress:
        for traces in progress.track(pages(trace_journals(ledgers))):
            missing.add([(msgpack.encode(trace.key), trace.position, pickle.dumps(trace)) for trace in traces])
        by_key = chain.from_iterable(progress.track(pages(_unpickle(missing))))
        return rebuild_decisions(by_key, ledgers, sort)


def _unpickle(grouping: Grouping) -> Iterator[Any]:
    # This process wrote the values, and no other process can open their file.
    return (pickle.loads(value) for _, values in grouping.groups() for value in values)  # noqa: S301


def _read_verified(
    bank: str, database: Database, audited: AuditCheckpoint | None, stack: ExitStack
) -> BankRecords:
    """Read and verify a ledger from the checkpoint on, or wholly if the ledger does not contain the checkpoint."""
    try:
        ledger = stack.enter_context(database.read_bank(bank, audited.heads[bank] if audited else None))
    except NotInChain:
        return _read_verified(bank, database, None, stack)
    if findings := list(check_journal(ledger, audited.ledger(bank) if audited else None)):
        raise AlteredDatabase(bank, summarize_findings(findings))
    return ledger


def _validate_records(bank: str, records: Sequence[Entry | Hold]) -> None:
    """Reject impossible records. A valid hash chain is not enough, because a compromised bank can compute it."""
    try:
        validate_ledger_records(records)
    except ProtocolError as error:
        raise AlteredDatabase(bank, f"it contains a record that a bank would never write ({error})") from error
    _require_plausible(bank, "epoch", max((record.epoch for record in records), default=0))


def _require_plausible(bank: str, what: str, number: int) -> None:
    """Reject an epoch or a chain entry number that exceeds the number of microseconds since 1970.

    The limit grows with time. With a fixed limit, a compromised bank could claim a number exactly at the limit.
    The gateway would then exceed the limit, and the next recovery would blame the honest banks.
    """
    if number > time.time_ns() // 1000:
        raise AlteredDatabase(bank, f"it refers to {what} {number} of the gateway, which is impossibly high")


def _newest_checkpoint(ledger: BankRecords) -> PeerCheckpoint | None:
    """Return a bank's highest checkpoint of the gateway's chain, under the bank's name.

    It need not be the last one stored, because messages of an old stream can arrive late during a reconnect.
    """
    newest = max((each for _, each in ledger.chain.checkpoints() if each.node == GATEWAY), default=None)
    return replace(newest, node=ledger.name) if newest else None
