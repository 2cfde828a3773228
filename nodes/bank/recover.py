"""Implements ``--recover``: a stopped bank rebuilds its ledger on its own host, from the running gateway.

A copy is rolled forward in a staging area, and replaces the database in one atomic step. The gateway records
nothing until the bank is readmitted, so the command can be repeated after a crash at any point.

Nothing on a bank's host authenticates a copy, and no audit precedes the swap. A copy is therefore checked against
its own hash chain, and all of its postings are compared with the gateway's decisions.

A ledger that is ahead of the gateway is replaced only if a recorded recovery of the gateway explains that. The
postings that this drops are listed in a file.
"""

import fcntl
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

from click import echo
from msgspec.msgpack import decode, encode

from nodes.audit.checks import check_journal
from nodes.audit.matching import actual_posting, expected_posting
from nodes.bank.roll_forward import RolledLedger, explain_staleness, roll_forward
from nodes.bank_history.dropped import dropped_path, postings_of_entry, write_dropped
from nodes.bank_history.reader import BankHistory
from nodes.common.errors import ConfigError
from nodes.common.failpoints import failpoint
from nodes.core.history.hash_chain import ChainPage, check_checkpoint
from nodes.core.history.records import RECORDS_PAGE, is_rebuild_order
from nodes.core.history.replay import RecoveryError
from nodes.core.ledger import Entry, LedgerChanges
from nodes.core.models import Outcome
from nodes.core.process_names import GATEWAY
from nodes.storage import Grouping, SqliteDatabase
from nodes.storage.copy import clone_node
from nodes.storage.errors import CorruptDatabase, DatabaseInUse
from nodes.storage.interface import BankStore, Database


async def recover_ledger(
    database: Database,
    backup: Path | None,
    history: BankHistory,
    has_own_ledger: bool,
    *,
    reports: Path,
    former: Path | None = None,
) -> bool:
    """Replace ``database`` unless it is current, and print what was done.

    ``backup`` is a copy's SQLite file, and ``former`` is the file from which the bank is moving to ``database``.
    Any list of dropped postings is written to the directory ``reports``. Returns whether an operator must readmit
    the bank. Raises `ConfigError`, and then the database has not been replaced.
    """
    bank, own = history.bank, SqliteDatabase(former) if former else database
    with _lock(database):
        for used in dict.fromkeys((database, own)):
            await _require_replaceable(used, bank)
        head = await history.head()
        found = dict.fromkeys([own, database, *([SqliteDatabase(backup)] if backup else [])])
        sizes = {copy: size for copy in found if (size := _count_entries(copy, bank, has_own_ledger))}
        own = own if own in sizes else database
        may_be_ahead = own in sizes and await _may_be_ahead(own, history)
        if own in sizes and await _is_current(own, history, may_be_ahead):
            await _keep(own, database, bank)
            return False
        for copy in (*sorted(sizes, key=lambda copy: -sizes[copy]), None):
            echo(f"{bank}: starting from {copy or 'an empty database'}")
            with database.staging() as staged:
                try:
                    rolled = await _rebuild(copy, staged, history, has_own_ledger)
                except RecoveryError as error:
                    if copy is None:
                        raise ConfigError(f"{bank}'s ledger cannot be rebuilt: {error}") from error
                    if copy is own and not may_be_ahead:
                        raise _contradiction(own, error) from error
                    echo(f"skipping {copy}: {error}")
                    continue
                if await history.sequence_at(head) is None:
                    raise ConfigError("the gateway's history was replaced meanwhile: repeat this command")
                notes = await _list_dropped(own, staged, bank, reports) if may_be_ahead and copy is not own else []
                needs_operator = await _needs_operator(staged, history)
                previous = await _swap(database, staged, bank)
                break
    echo(f"{bank}: rebuilt the ledger (posted: {rolled.committed:,}, in doubt: {rolled.in_doubt:,})")
    kept = [f"The former database is kept as {previous}."] if previous else []
    for line in (*kept, *notes, *rolled.next_steps(bank)):
        echo(line)
    return needs_operator


async def copy_current_ledger(source: Database, staged: Database, bank: str) -> None:
    """Copy a current ledger with its outbox and its proof, so that the bank can go on without a reconciliation."""
    await clone_node(source, staged, bank)
    async with await source.open_bank(bank) as old, await staged.open_bank(bank) as new:
        await new.commit(LedgerChanges(outbox=await old.outbox(), proof=await old.gateway_proof()), ChainPage())


async def _keep(current: Database, database: Database, bank: str) -> None:
    if current is database:
        echo(f"{bank}: {database} is current, so nothing was changed")
        return
    with database.staging() as staged:
        await copy_current_ledger(current, staged, bank)
        await _swap(database, staged, bank)
    echo(f"{bank}: copied {current} to {database}")


async def _swap(database: Database, staged: Database, bank: str) -> str | None:
    failpoint("bank.recover.before-swap")
    await _require_replaceable(database, bank)
    previous = database.replace_with(staged)
    failpoint("bank.recover.after-swap")
    return previous


@contextmanager
def _lock(database: Database) -> Iterator[None]:
    """Keep a second recovery from replacing the staged file. PostgreSQL locks its staging area itself."""
    with ExitStack() as stack:
        if isinstance(database, SqliteDatabase):
            try:
                database.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
                lock = stack.enter_context(database.path.with_name(f".{database.path.name}.lock").open("a"))
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise DatabaseInUse(
                    f"another command is rebuilding {database}: wait until it has finished"
                ) from None
            except OSError as error:
                raise ConfigError(f"cannot write next to {database}: {error.strerror}") from error
        yield


async def _require_replaceable(database: Database, bank: str) -> None:
    with suppress(CorruptDatabase):
        database.require_free_lease()
        database.check(bank)
        if database.exists():  # Only opening a file shows that it belongs to another bank.
            await (await database.open_bank(bank)).close()


def _count_entries(copy: Database, bank: str, has_own_ledger: bool) -> int:
    """Return the length of a copy's journal, or 0 if the copy is missing or damaged."""
    try:
        if not copy.exists():
            return 0
        copy.check(bank)
        with copy.read_bank(bank) as records:
            if not (damage := next(map(str, check_journal(records)), "")):
                has_customers = any(account.is_customer for account in records.accounts)
                if has_customers and records.has_own_ledger != has_own_ledger:
                    remedy = "remove" if has_own_ledger else "restore"
                    raise ConfigError(f"{copy} contains the other kind of ledger: {remedy} the option --ledger")
                return records.count
    except CorruptDatabase as error:
        damage = error.problem
    echo(f"skipping {copy}: {damage}")
    return 0


async def _may_be_ahead(database: Database, history: BankHistory) -> bool:
    """Return whether the gateway has recorded a recovery that gave up whatever else this ledger contains."""
    if is_rebuild_order(await history.newest_checkpoint()):
        return True
    if not (recovery := await history.missed_recovery()):
        return False
    with database.read_bank(history.bank) as records:
        for _, checkpoint in records.chain.checkpoints():
            if checkpoint.number >= recovery and await history.sequence_at(checkpoint) is not None:
                return False  # The ledger has served the recovered gateway, so that recovery explains nothing.
    return True


async def _list_dropped(old: Database, staged: Database, bank: str, folder: Path) -> list[str]:
    """List the postings that only ``old`` contains in a file, and return any lines to print about it."""
    path = dropped_path(folder)
    with closing(Grouping()) as spool, old.read_bank(bank) as records:
        async with await staged.open_bank(bank) as store:
            for page in records.entries():
                posted = [entry for entry in page if entry.payment_id and entry.outcome is Outcome.COMMITTED]
                found = (await store.load_entries([entry.key for entry in posted])).values()
                kept = {entry.key: actual_posting(entry) for entry in found if entry.outcome is Outcome.COMMITTED}
                lost = (entry for entry in posted if kept.get(entry.key) != actual_posting(entry))
                spool.add([(b"", entry.sequence, encode(entry)) for entry in lost])
        entries = (decode(value, type=Entry) for _, values in spool.groups() for value in values)
        postings = (posting for entry in entries for posting in postings_of_entry(bank, entry, entry.currency))
        try:
            count = write_dropped(path, postings)
        except OSError as error:
            raise ConfigError(f"cannot list the dropped postings in {path}: {error.strerror}") from error
    return [f"The postings that were dropped ({count:,}) are listed in {path.absolute()}."] if count else []


async def _needs_operator(staged: Database, history: BankHistory) -> bool:
    if not (checkpoint := await history.newest_checkpoint()) or is_rebuild_order(checkpoint):
        return False
    async with await staged.open_bank(history.bank) as store:
        return bool(check_checkpoint(checkpoint, await store.chain_entry(checkpoint.number), GATEWAY))


async def _is_current(database: Database, history: BankHistory, may_be_ahead: bool) -> bool:
    try:
        async with await database.open_bank(history.bank) as store:
            await _require_known_checkpoint(store, history)
            if await explain_staleness(store, history):
                return False
            await _compare_postings(store, history)
    except CorruptDatabase:  # The records are intact, so copying them repairs the database.
        return False
    except RecoveryError as error:
        if may_be_ahead:
            return False
        raise _contradiction(database, error) from error
    return True


async def _rebuild(
    copy: Database | None, staged: Database, history: BankHistory, has_own_ledger: bool
) -> RolledLedger:
    if copy:
        await clone_node(copy, staged, history.bank)
    async with await staged.open_bank(history.bank) as store:
        failpoint("bank.recover.staged")
        await _require_known_checkpoint(store, history)
        rolled = await roll_forward(store, history, has_own_ledger)
        if copy:
            await _compare_postings(store, history)
        return rolled


async def _require_known_checkpoint(store: BankStore, history: BankHistory) -> None:
    if (checkpoint := await store.newest_checkpoint(GATEWAY)) and not await history.recognizes(checkpoint):
        raise RecoveryError(
            f"the gateway's hash chain lacks entry {checkpoint.number:,} as this ledger records it"
        )


async def _compare_postings(store: BankStore, history: BankHistory) -> None:
    """Compare sums of hashes, because a bank can post the decisions in another order. Python salts the hashes."""
    held, difference = {(hold.key, hold.epoch): hold for hold in await store.holds()}, 0
    async for page in history.decisions(0):
        for decision in page:
            if decision.is_committed:
                attempt = decision.transaction.key, decision.epoch
                difference += hash(encode((attempt, expected_posting(history.bank, decision.transaction))))
                if attempt in held:
                    difference -= hash(encode((attempt, actual_posting(held[attempt]))))
    for after in range(0, (await store.chain_head()).last_sequence, RECORDS_PAGE):
        for entry in await store.read_entries(after, after + RECORDS_PAGE):
            if entry.payment_id and entry.outcome is Outcome.COMMITTED:
                difference -= hash(encode(((entry.key, entry.epoch), actual_posting(entry))))
    if difference:
        raise RecoveryError("its postings differ from the transactions that the gateway has committed")


def _contradiction(database: Database, error: RecoveryError) -> ConfigError:
    """Refuse to replace a ledger that may be the only evidence that the gateway's records are wrong."""
    return ConfigError(
        f"{database} contradicts the gateway's records: {error}. Nothing was changed. If the gateway is right,"
        " move this database away and repeat this command"
    )
