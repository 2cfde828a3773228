"""Rolls a copy of the gateway's database forward from its commit log and, if the log ends early, from the ledgers.

`choose_start` picks the copy that reaches furthest together with a log, `replay_history` replays that log, and
`complete_history` adds what the ledgers prove (`nodes.recovery.rescue`), and records the recovery.

Nothing can prove that a log is complete. A recovery therefore reports when its history ends, and any *loss*, which
is evidence that more once existed. A bank can write anything into its ledger, so its later postings are believed
only if such evidence is authentic, or if neither a log nor the gateway's database is left to compare them with.
"""

import time
from collections.abc import Mapping, Sequence
from datetime import UTC, tzinfo

from msgspec import Struct, field

from interbank.names import format_transaction_id
from nodes.audit.checkpoint import AuditCheckpoint
from nodes.core.closed_loop.payouts import Payout
from nodes.core.funding.batches import account_of
from nodes.core.history.hash_chain import ChainHead, HashChain, PeerCheckpoint
from nodes.core.history.records import LogPosition, Recovery, encode_checkpoints
from nodes.core.history.witness import STOP_NOTE, Choice, Stop
from nodes.core.limits import UserLimits
from nodes.core.models import Outcome
from nodes.core.process_names import GATEWAY
from nodes.core.settlement import Debt
from nodes.core.users.changes import DeclaredUser
from nodes.core.users.registry import NO_LIMITS
from nodes.core.validation import format_payment_id
from nodes.gateway.services.cash.drawers import signed_minor
from nodes.gateway.services.cash.rescued import scan_rescued
from nodes.recovery.access import end_sessions
from nodes.recovery.bank_transfers import reopen_bank_transfers
from nodes.recovery.copies import Copy
from nodes.recovery.gone_back import LOST_TO_RESTORE, SET_ASIDE, LocalTail, find_local_tail
from nodes.recovery.manifest import Backup
from nodes.recovery.payouts import Doubt, doubt_lost_payouts, list_doubts, trace_dropped
from nodes.recovery.replay import Heads, TrustedLog, next_timeline, raise_epoch, replay_log
from nodes.recovery.rescue import BuildTrial, Rescue
from nodes.recovery.signatures import list_unsigned
from nodes.recovery.survey import Ledger, abandoned, examine_authentic_logs, find_proven_loss
from nodes.recovery.truncation import record_truncation
from nodes.storage.commit_log import LogFault
from nodes.storage.gateway_changes import GatewayChanges, RowChange
from nodes.storage.gateway_tables import with_serial
from nodes.storage.interface import Database, GatewayStore

WENT_BACK_NOTE = "went back in epoch"
"""The registry note that marks a step back in time. A start of the gateway raises the epoch, and so voids it."""


class GatewayRecovery(Struct, frozen=True, kw_only=True):
    """The parameters of an operator's request to recover the gateway."""

    actor: str
    reason: str
    heads: Heads
    time_zone: tzinfo = UTC
    default_limits: UserLimits = NO_LIMITS
    declared: Sequence[DeclaredUser] = ()
    """The users that are declared in users.json."""
    has_current_users_file: bool = False
    """Whether ``declared`` comes from the file that the next start will apply."""
    choice: Choice | None = None
    """The history to keep, if the cluster has gone back in time. ``heads`` and the backups belong to that one."""
    stop: Stop = Stop()
    """What is known about the lost history, with `Choice.LOCAL`."""
    ordered_at_us: int = field(default_factory=lambda: time.time_ns() // 1000)


class RescuedFunding(Struct):
    """A rescued deposit, or a withdrawal if ``amount_minor`` is negative, which may have been paid in cash."""

    transaction_id: str
    account: str
    amount_minor: int
    currency: str
    at_us: int


class GatewayRecoveryResult(Struct, kw_only=True):
    """The result of recovering the gateway."""

    commit_log: str | None
    """The directory of the commit log that was replayed, or None if no log was replayed."""
    replayed: int
    """The number of decisions that came from the commit log and from the old copy of the database."""
    ends_at_us: int
    """The Unix time of the last of those decisions and of the operators' actions, or 0 if there are none."""
    losses: list[str] = []
    """Sentences that describe the evidence of a later history."""
    is_new_timeline: bool = False
    committed: int = 0
    declined: int = 0
    """``committed`` and ``declined`` count the decisions that were inferred from the banks' ledgers."""
    rescued: dict[str, int] = {}
    dropped: dict[str, int] = {}
    """``rescued`` and ``dropped`` count the later transactions that each bank had posted."""
    rescued_funding: list[RescuedFunding] = []
    """The rescued deposits and withdrawals that staff may have to mark as cash again, newest first."""
    unknown: list[str] = []
    """One line of text for each hold whose outcome is unknown, and so requires a heuristic decision."""
    cancelled: list[str] = []
    """One line of text for each payment whose holds are released, although it may have been acknowledged."""
    epoch: int = 0
    windows: dict[int, bool] = {}
    """Maps the number of each settlement window that replaces lost windows to whether it is settled."""
    billed_debts: list[Debt] = []
    """The unconfirmed debts of the lost windows, which the open window asks for again."""
    without_password: list[str] = []
    payouts_in_doubt: list[Doubt] = []
    unsigned: list[str] = []
    """If the log may be incomplete, the periods whose signatures are lost if they had any."""


class Start(Struct):
    """A copy of the database, the log that continues it, and the ``position`` that they reach together."""

    copy: Copy
    copied: LogPosition
    position: LogPosition
    log: TrustedLog | None
    logs: Sequence[TrustedLog]

    def find_loss(self, heads: Heads) -> str:
        """Return a sentence with evidence that the history continued after ``position``, or an empty string."""
        if not self.logs:
            return heads.describe_missing_logs()
        if self.logs[0].fault not in (None, LogFault.TORN, LogFault.BEHIND):
            return self.logs[0].describe()
        later = heads.find_later(self.position, self.log.known if self.log else heads.entries)
        return later and f"The commit log is incomplete: {later}."


async def choose_start(own: Database | None, backup: Backup | None, heads: Heads) -> Start:
    """Return the copy that reaches furthest. The node's ``own`` copy is not authenticated, so it loses a tie.

    Raises `UnusableBackup`, and `RecoveryError` if the commit log cannot be authenticated.
    """
    starts = []
    if backup:
        saved = LogPosition(backup.manifest.timeline, 0, backup.manifest.heads[GATEWAY])
        starts.append(_examine(backup, saved, heads))
        if _is_abandoned(starts[0], heads):
            raise abandoned(backup)
    else:
        starts.append(_examine(None, LogPosition(), heads))
    if own and (starts[0].find_loss(heads) or not heads.are_in_place):
        async with await own.open_gateway() as store:
            start = _examine(own, await store.tables.position(), heads)
        if not _is_abandoned(start, heads):
            starts.append(start)
    return max(starts, key=lambda start: measure_reach(start.position))


def measure_reach(position: LogPosition) -> tuple[int, int]:
    """Return a value that is greater for a longer history, even if one of two positions has no timeline."""
    return position.head.number, position.serial


def _examine(copy: Copy, copied: LogPosition, heads: Heads) -> Start:
    logs = examine_authentic_logs(heads, copied)
    log = logs[0] if logs and logs[0].continues and not copied.is_after(logs[0].end) else None
    return Start(copy, copied, log.end if log else copied, log, logs)


def _is_abandoned(start: Start, heads: Heads) -> bool:
    """Return whether the gateway's history has left a copy behind."""
    timeline = max([heads.timeline, *(log.end.timeline for log in start.logs)])
    has_diverged = any(log.fault is LogFault.DIVERGED and log.end.timeline == timeline for log in start.logs)
    is_ahead = bool(heads.entries) and all(entry.number < start.copied.head.number for entry in heads.entries)
    is_older = (
        start.copy.manifest.predates(timeline)
        if isinstance(start.copy, Backup)
        else timeline > start.copied.timeline
    )
    return not start.log and is_older and (has_diverged or is_ahead)


async def replay_history(store: GatewayStore, start: Start, own: Database | None, order: GatewayRecovery) -> None:
    """Replay the log into ``store``, which contains the copy. ``own`` is the readable database to be replaced."""
    if start.log:
        await replay_log(start.log, store, order.time_zone)
    await raise_epoch(store, order.heads.epoch)
    if own:
        async with await own.open_gateway() as old:
            for bank, address in (await old.banks()).items():
                await store.save_bank(bank, address)


class Witnesses(Struct, frozen=True):
    """What else may know a later history than the commit log."""

    ledgers: Mapping[str, Ledger]
    banks: Sequence[str]
    """The names of all banks, including those without a usable ledger."""
    audited: AuditCheckpoint | None
    """The checkpoint of a backup that the recovered history contains."""
    build_trial: BuildTrial
    undone: LogPosition | None
    """The position of the gateway's database, if that is the result of a recovery which is being replaced."""
    have_gone_back: bool
    """Whether the ledgers belong to a later timeline, which had discarded a part of this history."""
    local: Database | None = None
    """With `Choice.REPOSITORY`, the gateway's database that is set aside, if it is readable."""


async def complete_history(
    store: GatewayStore, start: Start, witnesses: Witnesses, rescue: Rescue, order: GatewayRecovery
) -> tuple[GatewayRecoveryResult, LocalTail]:
    """Record the recovery in ``store``, and add what only the ledgers know. Raises `AlteredDatabase`."""
    heads, position, undone = order.heads, start.position, witnesses.undone or LogPosition()
    result = GatewayRecoveryResult(
        commit_log=str(start.log.folder) if start.log else None,
        replayed=position.head.last_sequence,
        ends_at_us=await read_time(store, position.head),
    )
    claim, loss = await rescue.read(witnesses.ledgers, witnesses.audited), start.find_loss(heads)
    proof = await find_proven_loss(store, heads, position, witnesses.ledgers)
    result.losses += [loss] if loss else []
    seen = {checkpoint.node: checkpoint for checkpoint in rescue.checkpoints}
    bank_heads = {bank: ledger.head for bank, ledger in witnesses.ledgers.items() if ledger.head.number}
    # An honest bank whose checkpoint is not at hand has seen the known history at most.
    await record_gateway(
        store, order, dict.fromkeys(witnesses.banks, position.head) | seen, bank_heads, after=undone.head.number
    )
    result.epoch = await raise_epoch(store, max(rescue.epoch, undone.epoch))
    # A missing log does not show that the gateway's own database lacks anything.
    is_contested = isinstance(start.copy, Database) and rescue.has_postings
    if witnesses.have_gone_back:  # Payments that were discarded and then made again would count twice.
        result.losses.append(
            "The ledgers show that the cluster went back in time after this log was copied, so this plan brings"
            " the discarded payments back, and drops the newer ones. Only a newer log or backup can keep those."
        )
        rescue.drop_all()
    elif proof or (loss and not is_contested) or (claim and heads.admits_unauthenticated):
        result.losses += [f"The ledgers reach further: {claim or proof}."] if claim or proof else []
        await rescue.append(witnesses.build_trial, start.copied.epoch, order.time_zone)
        result.windows = await rescue.append_windows(order.actor, time.time_ns() // 1000)
        result.billed_debts = await rescue.list_billed(position.head.last_sequence, order.time_zone)
    elif claim:
        result.losses.append(f"A ledger claims a later history without proof, and is not believed: {claim}.")
        rescue.drop_all()
    result.committed, result.declined = rescue.appended[Outcome.COMMITTED], rescue.appended[Outcome.DECLINED]
    result.rescued, result.dropped = dict(rescue.count(dropped=False)), dict(rescue.count(dropped=True))
    await reopen_bank_transfers(store)
    async for decision in scan_rescued(store, witnesses.banks, position.head.last_sequence):
        terms = decision.transaction
        names = format_transaction_id(*terms.key), account_of(terms)
        result.rescued_funding.append(
            RescuedFunding(*names, signed_minor(terms), terms.currency, decision.decided_at_us)
        )
    result.without_password = await end_sessions(store, order.actor)
    tail = LocalTail()
    if witnesses.local:
        async with await witnesses.local.open_gateway() as local:
            tail = await find_local_tail(local, store, {posting.key for posting in rescue.dropped_postings()})
    if order.choice:
        result.losses.append(LOST_TO_RESTORE if order.choice is Choice.LOCAL else SET_ASIDE)
    if result.losses or not heads.are_in_place:  # Nothing shows that a shipped copy of the log is complete.
        dropped = [*trace_dropped(rescue.dropped_postings()), *tail.payouts]
        await _record_loss(store, start, witnesses, dropped, order, result)

    # A new timeline makes the gateway write its whole log again, which is needless if the old one can continue.
    is_intact = start.log and not any(log.fault is LogFault.DAMAGED for log in start.logs)
    result.is_new_timeline = bool(result.losses or witnesses.undone or not (is_intact and heads.are_in_place))
    # The gateway logs a decision before it tells anybody. On the same timeline, an attempt without a decision was
    # therefore never decided, and presumed abort ends it as after any crash.
    unknown = rescue.in_doubt() if result.is_new_timeline else []
    result.unknown = [
        f"payment {format_payment_id(hold.payment_id)} of {hold.initiator}: {hold.received}" for hold in unknown
    ]
    # The skipped serial makes the log take a new snapshot of the unchained tables.
    timeline, serial = position.timeline, position.serial + 2
    if result.is_new_timeline:
        timeline, serial = next_timeline(heads, position, undone, LogPosition(order.stop.timeline)), 0
        result.cancelled = [f"payment {format_payment_id(id_)} of {user}" for id_, user in rescue.cancelled()]
    notes = RowChange("registry_note", deleted=[WENT_BACK_NOTE, *([STOP_NOTE] if order.choice else [])])
    await store.commit(with_serial(GatewayChanges(contradictions=unknown, rows=[notes]), timeline, serial))
    return result, tail


async def _record_loss(
    store: GatewayStore,
    start: Start,
    witnesses: Witnesses,
    dropped: Sequence[Payout],
    order: GatewayRecovery,
    result: GatewayRecoveryResult,
) -> None:
    """Make sure that nothing is paid or credited again because its record is lost."""
    # A restored history has its gap in the middle, and its ledgers have gone back with it.
    if is_restored := order.choice is Choice.LOCAL:
        result.ends_at_us = min(result.ends_at_us, order.stop.agreed_at_us)
    await record_truncation(store, store, order.ordered_at_us, result.ends_at_us, has_lost_log=True)
    copied, surviving = start.copied.head.last_sequence, () if is_restored else witnesses.ledgers
    await doubt_lost_payouts(store, copied, dropped, surviving, result.ends_at_us, has_continued=is_restored)
    result.payouts_in_doubt = await list_doubts(store)
    result.unsigned = await list_unsigned(store, order.time_zone)


async def read_action_times(store: GatewayStore) -> dict[int, int]:
    """Return the Unix time in microseconds of each operator action other than a recovery, by chain entry."""
    times = {change.entry: change.at_us for change in (await store.registry.changes())[0]}
    times |= {resolution.entry: resolution.at_us for resolution in await store.resolutions()}
    return times | {window.entry: window.settled_at_us or window.closed_at_us for window in await store.windows()}


async def read_time(store: GatewayStore, head: ChainHead) -> int:
    """Return the Unix time in microseconds of the last decision or operator action up to ``head``, or else 0."""
    times = await read_action_times(store)
    action_at_us = times.get(max((entry for entry in times if entry <= head.number), default=0), 0)
    last = await store.read_decisions(max(head.last_sequence - 1, 0), head.last_sequence)
    return max([action_at_us, *(decision.decided_at_us for decision in last)])


async def record_gateway(
    store: GatewayStore,
    order: GatewayRecovery,
    seen: Mapping[str, PeerCheckpoint | ChainHead],
    heads: Mapping[str, ChainHead] = {},
    *,
    after: int = 0,
) -> None:
    """Record a recovery of the gateway that supersedes the chain entry which each bank has ``seen``.

    The record gets a higher number than those entries and ``after``, and a checkpoint of each of the ``heads``.
    """
    follows, now_us = (await store.chain_head()).number, time.time_ns() // 1000
    superseded = [PeerCheckpoint(bank, entry.number, entry.hash) for bank, entry in seen.items() if entry.number]
    number = 1 + max(follows, after, *(checkpoint.number for checkpoint in superseded))
    recovery = Recovery(number, follows, order.actor, order.reason, now_us, encode_checkpoints(superseded))
    hash_chain = HashChain(await store.chain_head())
    for bank, head in heads.items():
        hash_chain.add_checkpoint(bank, head)
    hash_chain.skip_to(recovery.entry)
    hash_chain.append([], recovery.at_us, [recovery.action])
    await store.commit(GatewayChanges(recoveries=[recovery], chain=hash_chain.take_changes()))
