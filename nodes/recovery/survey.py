"""Finds out which databases must be recovered, without reading their records one by one.

A database is tested as its node tests it at start-up, and as its peers test it in the handshake. In addition, the
checksums of all its pages are verified.
"""

from collections.abc import Mapping, Sequence
from enum import StrEnum

from msgspec import Struct

from nodes.bank.roll_forward import explain_staleness
from nodes.bank_history.reader import BankHistory
from nodes.core.history.hash_chain import PROOF_FIELDS, ChainHead, PeerCheckpoint, check_checkpoint
from nodes.core.history.records import LogPosition
from nodes.core.history.replay import RecoveryError
from nodes.core.ledger import Hold
from nodes.core.models import AttemptKey
from nodes.core.process_names import GATEWAY
from nodes.core.validation import format_payment_id
from nodes.gateway.banks.handshake import check_gateway_checkpoint, has_committed
from nodes.gateway.banks.head_proofs import HeadProofs
from nodes.recovery.copies import EMPTY, OWN, UnusableBackup, read_checkpoint
from nodes.recovery.manifest import Backup
from nodes.recovery.replay import Heads, TrustedLog, examine_logs
from nodes.storage.commit_log import LogFault
from nodes.storage.errors import CorruptDatabase
from nodes.storage.interface import Database, GatewayStore


class State(StrEnum):
    """The condition in which a database was found. A database of another cluster is an error instead."""

    CURRENT = "current"
    MISSING = "missing"
    STALE = "stale"
    DAMAGED = "damaged"
    AHEAD = "ahead"
    """The database contains transactions that the recovery drops."""
    UNREACHABLE = "unreachable"
    """The bank runs on another host, and its ledger could not be read."""


class Step(Struct):
    """The part of a recovery's plan that concerns one database."""

    state: State
    detail: str = ""
    """The evidence for ``state``."""
    source: str | None = None
    """The copy that is rolled forward (`copies.name_copy`), or None if the database is left as it is."""
    previous: str | None = None
    """Where the replaced database is kept."""

    def describe(self, name: str) -> str:
        """Return the line of the plan for the database ``name``."""
        found = f"{name}: {self.state} ({self.detail})" if self.detail else f"{name}: {self.state}"
        if not self.source:
            return found
        copies = {OWN: "its own copy", EMPTY: "an empty database"}
        return f"{found}; starting from {copies.get(self.source, f'the backup {self.source}')}"


class ForeignLedger(RecoveryError):
    """The ledger of ``node`` belongs to another history, so replacing it would discard unknown transactions."""

    def __init__(self, node: str, message: str) -> None:
        super().__init__(message)
        self.node = node


class Ledger(Struct, frozen=True):
    """A bank's readable database, and the newest things that it has recorded."""

    database: Database
    head: ChainHead
    checkpoint: PeerCheckpoint | None
    posted: AttemptKey | None
    holds: Sequence[Hold]
    proof: bytes

    @property
    def timeline(self) -> int:
        """The gateway's timeline according to the unverified ``proof``, or 0 if there is no proof."""
        return int(PROOF_FIELDS.unpack_from(self.proof)[0]) if len(self.proof) >= PROOF_FIELDS.size else 0


async def find_loss(node: str, database: Database) -> Step | None:
    """Return a step if a node's database is missing or damaged, and None if the database is readable.

    Raises `DatabaseError` for any other problem, such as an unreachable server, because the data may be intact.
    """
    try:
        database.check(node)
        if not database.exists():
            return Step(State.MISSING)
        database.check_pages()
        store = await (database.open_gateway() if node == GATEWAY else database.open_bank(node))
        await store.close()
    except CorruptDatabase as error:
        return Step(State.DAMAGED, error.problem)  # The operator is already following the remedy.
    return None


async def read_ledger(bank: str, database: Database) -> Ledger:
    """Summarize a database for which `find_loss` has returned None."""
    async with await database.open_bank(bank) as store:
        head, checkpoint = await store.chain_head(), await store.newest_checkpoint(GATEWAY)
        posted, holds = await store.newest_posted(), await store.holds()
        return Ledger(database, head, checkpoint, posted, holds, await store.gateway_proof())


async def survey_gateway(
    database: Database, heads: Heads, backup: Backup | None, ledgers: Mapping[str, Ledger]
) -> Step:
    """Compare the gateway's readable database with everything that may have recorded a later commit.

    Raises `RecoveryError` if the database belongs to another cluster, and `UnusableBackup`.
    """
    async with await database.open_gateway() as store:
        position = await store.tables.position()
        known = {entry for entry in heads.entries if await store.tables.has_entry(entry)}
        has_backup = backup and await store.tables.has_entry(backup.manifest.heads[GATEWAY])
        at_banks = [await find_later_at_bank(store, bank, ledger) for bank, ledger in ledgers.items()]
        proven = await find_proven_loss(store, heads, position, ledgers)
    if position.timeline > heads.timeline > 0 and not (known or has_backup) and all(at_banks):
        raise RecoveryError(
            f"{database} belongs to another cluster, because neither the commit log nor a backup nor a bank"
            " confirms any of its history: move it away, and repeat this command"
        )
    evidence = [heads.find_later(position, known), proven]
    evidence += [
        f"the commit log in {log.folder} contains later commits"
        for log in examine_authentic_logs(heads, position)
        if log.end.is_after(position) and (log.continues or log.fault is not LogFault.DAMAGED)
    ]
    if backup and not has_backup:
        if backup.manifest.predates(position.timeline) and not any([*evidence, *at_banks]):
            raise abandoned(backup)
        evidence.append(f"the backup {backup.path} contains later commits")
    if heads.last_begun > position.timeline:
        evidence.append("a gateway has since started on another database")
    detail = next(filter(None, [*evidence, *at_banks]), "")
    return Step(State.STALE if detail else State.CURRENT, detail)


def examine_authentic_logs(heads: Heads, copy: LogPosition) -> list[TrustedLog]:
    """Like `examine_logs`, but raise `RecoveryError` if only a wrong key makes the logs unusable."""
    logs = examine_logs(heads, copy)
    if logs and logs[0].fault is LogFault.WRONG_KEY:
        raise RecoveryError(
            f"nothing was changed. {logs[0].describe()} If the log belongs to another cluster, move it away."
        )
    return logs


def abandoned(backup: Backup) -> UnusableBackup:
    """Return the error for a backup that the gateway's history does not continue."""
    return UnusableBackup(
        f"the cluster's history does not continue the backup {backup.path}, which belongs to another cluster or to"
        " a timeline that a recovery has abandoned"
    )


async def find_proven_loss(
    store: GatewayStore, heads: Heads, position: LogPosition, ledgers: Mapping[str, Ledger]
) -> str:
    """Name a bank that proves that ``store``, which ends at ``position``, lacks a chain entry, if any does."""
    proofs = await HeadProofs.load(heads.key, store, position.timeline)
    for bank, ledger in ledgers.items():
        if await proofs.find_loss(store, bank, ledger.proof):
            return f"{bank} has proof of a chain entry that is not part of the known history"
    return ""


async def find_later_at_bank(store: GatewayStore, bank: str, ledger: Ledger) -> str:
    """Describe what a ledger has recorded and ``store`` lacks, if anything."""
    if ledger.posted and not await has_committed(store, bank, ledger.posted):
        return f"{bank} has posted a later transaction"
    epoch, resolved = (await store.tables.position()).epoch, {found.attempt for found in await store.resolutions()}
    if any(hold.epoch > epoch and hold.attempt not in resolved for hold in ledger.holds):
        return f"{bank} has seen a later start of the gateway"
    if not ledger.checkpoint:
        return ""
    return await check_gateway_checkpoint(store, await store.recoveries(), bank, ledger.checkpoint)


async def find_rewritten(gateway: GatewayStore, ledgers: Mapping[str, Ledger]) -> dict[str, Step]:
    """Return a step for each ledger whose hash chain does not contain the gateway's newest checkpoint of it."""
    steps = {}
    for bank, ledger in ledgers.items():
        if head := await gateway.newest_checkpoint(bank):
            async with await ledger.database.open_bank(bank) as store:
                if detail := check_checkpoint(head, await store.chain_entry(head.number), "the gateway"):
                    steps[bank] = Step(State.STALE, detail)
    return steps


async def have_gone_back(
    gateway: GatewayStore, heads: Heads, position: LogPosition, ledgers: Mapping[str, Ledger]
) -> bool:
    """Return whether a ledger has provably served a later timeline that went back (`replay.next_timeline`)."""
    later = {bank: ledger for bank, ledger in ledgers.items() if ledger.timeline > position.timeline > 0}
    gone_back = {bank: ledger for bank, ledger in later.items() if ledger.timeline % 2}
    return bool(await find_proven_loss(gateway, heads, position, gone_back))


async def find_superseded(gateway: GatewayStore, ledgers: Mapping[str, Ledger]) -> dict[str, Step]:
    """Return a step for each ledger that an earlier recovery has given up, and that is therefore no evidence."""
    steps = {}
    for bank, entry in {recovery.node: recovery.entry for recovery in await gateway.recoveries()}.items():
        if (ledger := ledgers.get(bank)) and not (ledger.checkpoint and ledger.checkpoint.number >= entry):
            async with await ledger.database.open_bank(bank) as store:
                for _, head in (await gateway.read_chain(entry - 1, entry)).checkpoints:
                    if head.node == bank and check_checkpoint(head, await store.chain_entry(head.number), GATEWAY):
                        steps[bank] = Step(State.STALE, "an earlier recovery has superseded it")
    return steps


async def find_stale_ledgers(
    gateway: GatewayStore, ledgers: Mapping[str, Ledger], backup: Backup | None
) -> dict[str, Step]:
    """Return a step for each ledger that lacks something that the gateway has recorded.

    Raises `ForeignLedger` if such a ledger has also posted a transaction that the gateway did not commit.
    """
    stale, audited = {}, read_checkpoint(backup, ledgers)
    for bank, ledger in ledgers.items():
        async with await ledger.database.open_bank(bank) as store:
            detail = await explain_staleness(store, BankHistory(gateway, bank, audited))
        if detail and (posted := ledger.posted) and not await has_committed(gateway, bank, posted):
            raise ForeignLedger(
                bank,
                f"{bank}'s ledger and the gateway's records contradict each other: {detail}, but it has posted"
                f" payment {format_payment_id(posted.payment_id)} of {posted.initiator}, which the gateway did not"
                " commit. Either that ledger or the gateway's database and commit log belong to another cluster or"
                " to an abandoned timeline: move the wrong files away, and repeat this command",
            )
        if detail:
            stale[bank] = Step(State.STALE, detail)
    return stale
