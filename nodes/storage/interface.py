"""What a node requires of its database. tests/unit/storage/test_contract.py tests every implementation.

A store takes and returns whole batches of records, and chooses the shape of its tables. It knows no rule of the
protocol, but its constraints reject what the rules must never produce.

Every method of a store may suspend for any length of time. Its caller makes one call at a time: in a running node
that is the engine. A write is atomic, and durable when it returns. If it raises, its outcome is unknown, and the
store must not be used again.

Replicas of a node share one database. Only the holder of its lease has a `Store`, and every write is fenced by the
lease. A read is not: it may return what a successor wrote, or what a failover of the database will take back. So
the holder reads first, writes or calls `Store.fence` second, and responds last. The others have a `Follower`.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any, Self

from nodes.common.errors import ConfigError, TransientError
from nodes.common.file_watch import FileWatch
from nodes.core.followups import Followups
from nodes.core.hash_chain import ChainHead, ChainPage, PeerCheckpoint
from nodes.core.heuristic import Resolution
from nodes.core.lease import Lease, Offer
from nodes.core.ledger import Account, Entry, Hold, LedgerChanges
from nodes.core.models import AttemptKey, Contradiction, Decision, IdempotencyKey, Record
from nodes.core.records import BankRecords, GatewayRecords, LogPosition, Recovery, RegisteredFile
from nodes.core.settlement import Window
from nodes.core.totals import Totals
from nodes.storage.registry import RegistryReader, RegistryWrites
from nodes.storage.turnover import Turnover

if TYPE_CHECKING:
    from nodes.storage.gateway_tables import TableReader
    from nodes.storage.search.tree import SearchTables

API = "api"
"""The name under which the HTTP API owns its database."""

Statement = tuple[str, tuple[Any, ...]]
"""SQL that both databases accept, with the placeholders $1, $2 and so on, and their values."""


class DatabaseError(ConfigError):
    """A database cannot be used. The message gives the database, the cause and the remedy."""

    is_refusal = False
    """Whether a running server refused a statement, which a new connection is unlikely to change."""


class DatabaseInUse(DatabaseError, TransientError):
    """Another process has the database open, possibly only briefly."""


class SchemaVersionError(DatabaseError):
    """The database was written by a version of this program whose schema cannot be migrated to this one's."""


class CorruptDatabase(DatabaseError):
    """The file exists, but its contents cannot be trusted."""

    hint = ", or move it away and let `cluster recover` rebuild it from the other nodes' records"


class TamperDetected(CorruptDatabase):
    """Something other than the node has modified the database."""

    def __init__(self, database: object, errors: Sequence[str]) -> None:
        more = (
            (f" (and {len(errors) - 1} more; `cluster audit --files` lists them all)") if len(errors) > 1 else ""
        )
        super().__init__(
            f"{database} was changed by something other than its node, so the node refuses to use it:"
            f" {errors[0]}{more}; restore the newest intact copy"
        )


class NotInChain(DatabaseError):
    """Records were requested after a chain entry that the node's hash chain does not contain."""

    def __init__(self, node: str, after: ChainHead) -> None:
        super().__init__(
            f"the hash chain of {node} does not contain entry {after.number:,}, which was verified earlier"
        )


class DatabaseUnavailable(DatabaseError, TransientError):
    """A database server cannot be reached, or does not accept writes at present."""


class LeaseLost(DatabaseUnavailable):
    """A store may no longer hold the lease: another replica took it, or the connection failed or gave a warning.

    Whether the last write took effect is unknown. The epoch is over: send nothing more, and discard all state.
    """


class Session(Record, frozen=True):
    """A session that has not been ended, although it may have expired. Times are in seconds since 1970."""

    token_id: str
    user: str
    credential_digest: str
    """That of its `nodes.core.registry.User`. The session ends when it changes."""
    certificate: str
    """The identity of the client certificate, such as ``client/shell``."""
    thumbprint: str
    """What its token is bound to (`nodes.rpc.context.Caller.binding`)."""
    created_at: float
    expires_at: float
    is_for_approval: bool = False
    """Whether every token of the session is limited to what the approval page needs."""


class SessionChanges(Record, frozen=True):
    """Changes to sessions, as a part of `GatewayChanges`."""

    ended: Collection[str] = ()
    """Token ids."""
    created: Collection[Session] = ()


class RowChange(Record, frozen=True):
    """A change to one of the `nodes.storage.gateway_tables.TABLES`."""

    table: str
    rows: Sequence[Any] = ()
    """The records to insert."""
    updated: Sequence[str] = ()
    """The columns to overwrite if an unchained table already has a row with the same key."""
    deleted: Sequence[str] = ()
    """The keys of the rows to delete, in a table whose key is one column."""
    is_cleared: bool = False
    """Whether to delete all rows. The same commit must not insert any into the table."""


class GatewayChanges(Record, frozen=True):
    """The records of one batch of the gateway, to be committed in one database transaction."""

    decisions: Sequence[Decision] = ()
    contradictions: Sequence[Contradiction] = ()
    """A contradiction is ignored if a stored one has the same attempt and ``received`` text."""
    resolutions: Sequence[Resolution] = ()
    recoveries: Sequence[Recovery] = ()
    chain: ChainPage = ChainPage()
    windows: Sequence[Window] = ()
    totals: Totals | None = None
    """Replaces the stored totals."""
    files: Sequence[RegisteredFile] = ()
    """One with the user and the name of a stored one is ignored."""
    registry: RegistryWrites | None = None
    sessions: SessionChanges | None = None
    rows: Sequence[RowChange] = ()
    """Changes in the form in which they were read from another database, or from the commit log."""


class Counters(Record, frozen=True):
    """The number of decisions by outcome."""

    committed: int
    declined: int


class Store(ABC):
    """What the stores of the gateway and of a bank have in common: a hash chain over their records."""

    commits: int
    """The number of database transactions committed since the store was opened, not counting `fence`."""
    holder = ""
    """The fencing token of its lease, if it has one. Only those who can read the database know it."""

    async def fence(self) -> None:  # noqa: B027 - a lock on a file cannot be lost
        """Confirm that this store held the lease during all earlier reads, and that what they read is durable.

        Every write does the same. Raises `LeaseLost`.
        """

    async def keep_lease(self) -> None:
        """Wait until the lease is lost, and raise `LeaseLost`. The store renews its lease without this call."""
        await asyncio.Event().wait()

    async def offer_lease(self, offer: Offer) -> None:  # noqa: B027 - a file has no followers
        """Send ``offer`` to the current followers, and keep the lease. Any task may call this.

        Raises `LeaseLost`.
        """

    @abstractmethod
    async def load_followups(self, references: Collection[IdempotencyKey]) -> dict[IdempotencyKey, Followups]:
        """Return the sum of the committed records that refer to each transaction, for those that have any."""

    @abstractmethod
    async def chain_head(self) -> ChainHead:
        """Return the newest chain entry, or the genesis head if there is none."""

    @abstractmethod
    async def chain_entry(self, number: int) -> ChainHead | None:
        """Return the chain entry with this number, the genesis head for 0, or None if it does not exist."""

    @abstractmethod
    async def read_chain(self, after: int, until: int) -> ChainPage:
        """Return the chain entries with numbers in (after, until], and their checkpoints by entry and node."""

    @abstractmethod
    async def newest_checkpoint(self, node: str) -> PeerCheckpoint | None:
        """Return the checkpoint of a peer that was stored last, or None if there is none."""

    def bulk_load(self) -> AbstractContextManager[None]:
        """Allow the writes in the block to become durable only when the block ends without an error.

        A crash within the block can corrupt the database, so use this only for a copy that is not in place yet.
        """
        return nullcontext()

    @abstractmethod
    def discard_cache(self) -> None:
        """Forget what was read from the disk, so that an audit sees any tampering since."""

    @abstractmethod
    def guard(self, watch: FileWatch) -> None:
        """Make ``watch`` stop the process if the database is removed or replaced while it is open."""

    @abstractmethod
    async def close(self) -> None:
        """Release the database and its lease. ``async with store`` calls it. It may be called again."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class ReadPool(ABC):
    """Connections on which any task may read the gateway's database while its store is in use."""

    @abstractmethod
    def snapshot(self, at_least: int) -> "AbstractAsyncContextManager[tuple[GatewayStore, int]]":
        """Provide a store that can only read, and the sequence of its newest decision (``at_least`` or more).

        The store shows every commit that has returned, and no change during the block. It may also show a commit
        that has yet to return, so the caller must wait for that commit and for a fence before it responds.

        A failed connection raises `DatabaseUnavailable`, here or in the block, and does not affect the lease.
        """


class GatewayStore(Store):
    """The gateway's database."""

    registry: RegistryReader
    tables: "TableReader"
    read_pool: ReadPool | None = None
    """None if the database runs in this process, where a second connection would block the loop all the same."""
    search_tables: "SearchTables"
    """The tables that `nodes.storage.search.reader` searches."""
    around_commit: "Callable[[GatewayStore, GatewayChanges], Awaitable[None]] | None" = None
    """If it is set, `commit` calls it instead of `write`. The commit log sets it, so that it misses no commit."""

    # -- writes -----------------------------------------------------------------

    @abstractmethod
    async def begin_epoch(self, at_least: int = 0) -> int:
        """Increment the epoch, or raise it to ``at_least`` if that is more, and return it."""

    async def commit(self, changes: GatewayChanges) -> None:
        """Write a batch (group commit). It fails if a transaction or a sequence already has a decision."""
        await (self.around_commit(self, changes) if self.around_commit else self.write(changes))

    @abstractmethod
    async def write(self, changes: GatewayChanges) -> None:
        """Do the work of `commit` in the database. Only `commit` and ``around_commit`` may call it."""

    @abstractmethod
    async def save_bank(self, name: str, address: str) -> None:
        """Store a bank's address. The commit log omits it, because a bank registers again after a recovery."""

    @abstractmethod
    async def forget_banks(self, known: Collection[str]) -> list[str]:
        """Delete the banks that are not in ``known`` and have committed only OPENs, and return their names."""

    # -- reads ------------------------------------------------------------------

    @abstractmethod
    async def load_decisions(self, keys: Collection[IdempotencyKey]) -> dict[IdempotencyKey, Decision]:
        """Return the decisions under those of the idempotency keys that have one."""

    @abstractmethod
    async def decisions_of(self, payment_id: bytes) -> list[Decision]:
        """Return the decisions under a payment id, one for each initiator who used it."""

    @abstractmethod
    async def read_decisions(self, after: int, until: int) -> list[Decision]:
        """Return the decisions with sequences in (after, until], oldest first."""

    @abstractmethod
    async def read_related(self, payment_ids: Collection[bytes], after: int, until: int) -> list[Decision]:
        """Return the first `RECORDS_PAGE` decisions in (after, until] that concern one of the payment ids.

        These are the decisions with such an id, and the committed decisions that refer to one.
        """

    @abstractmethod
    async def history(self, user: str, before: int, limit: int) -> list[Decision]:
        """Return up to ``limit`` decisions from the history of ``user`` below sequence ``before``, newest first.

        A history has the decisions for which `Decision.is_visible_to` holds.
        """

    @abstractmethod
    async def history_after(self, user: str, after: int, limit: int) -> list[Decision]:
        """Like `history`, but the first ``limit`` decisions above sequence ``after``, oldest first."""

    @abstractmethod
    async def turnover(self, user: str, first_day: int, last_day: int) -> list[Turnover]:
        """Return the turnover of a user's accounts up to ``last_day``, as of one decision, in any order.

        All days before ``first_day`` are summed as if they were the day before it.
        """

    @abstractmethod
    async def opens_of(self, user: str) -> list[Decision]:
        """Return the decisions on OPENs of a user's accounts, oldest first. The user's history has none."""

    @abstractmethod
    async def read_followups(self, reference: IdempotencyKey, limit: int) -> list[Decision]:
        """Return the first ``limit`` committed decisions that refer to a transaction, oldest first."""

    @abstractmethod
    async def due_decisions(self, now_us: int, banks: Collection[str], limit: int) -> list[Decision]:
        """Return up to ``limit`` decisions that the gateway must follow up by ``now_us``, earliest first.

        These are open authorizations and open requests at their deadlines, and revocations without a termination.
        Only those count whose banks are all in ``banks``, where the empty name stands for that of every request.
        """

    @abstractmethod
    async def due_keys(self, after: IdempotencyKey, limit: int) -> list[IdempotencyKey]:
        """Return the next ``limit`` keys of what `due_decisions` will ever return, in a fixed order.

        The first page follows ``(b"", "")``. A revocation appears under its reference.
        """

    @abstractmethod
    async def mandates_of(
        self, user: str, before: int, limit: int, *, granted_only: bool = False
    ) -> list[Decision]:
        """Like `history`, but only the committed decisions that granted a mandate, optionally as its payer."""

    @abstractmethod
    async def read_grants(self, after: tuple[str, int], limit: int) -> list[Decision]:
        """Return the next ``limit`` committed decisions that granted a mandate, ordered by (payer, sequence).

        The first page follows ``("", 0)``.
        """

    @abstractmethod
    async def totals(self) -> Totals:
        """Return the totals that were stored last, or empty ones."""

    @abstractmethod
    async def windows(self) -> list[Window]:
        """Return all records of settlement windows, in order of their chain entries."""

    @abstractmethod
    async def newest_committed(self, bank: str) -> AttemptKey | None:
        """Return a bank's newest committed attempt, or None if the last 10,000 decisions have none."""

    @abstractmethod
    async def counters(self) -> Counters:
        """Return the number of decisions, without counting them."""

    @abstractmethod
    async def contradictions(self) -> list[Contradiction]:
        """Return all contradictions, oldest first."""

    @abstractmethod
    async def resolutions(self) -> list[Resolution]:
        """Return all heuristic decisions, oldest first."""

    @abstractmethod
    async def recoveries(self) -> list[Recovery]:
        """Return the recoveries of this database and of the banks' ledgers, oldest first."""

    @abstractmethod
    async def banks(self) -> dict[str, str]:
        """Return the address of each registered bank, ordered by name."""

    @abstractmethod
    async def banks_with_payments(self, banks: Collection[str]) -> list[str]:
        """Return those of the registered ``banks`` that have a committed payment. This may read all decisions."""

    @abstractmethod
    async def sessions(self) -> list[Session]:
        """Return all sessions, oldest first."""

    @abstractmethod
    async def find_file(self, user: str, name: str) -> RegisteredFile | None:
        """Return the payment file that a user registered under ``name``, or None."""

    @abstractmethod
    async def find_duplicate_files(self, file: RegisteredFile, since_us: int, limit: int) -> list[RegisteredFile]:
        """Return the newest ``limit`` files since ``since_us`` with the user, payments and dates of ``file``.

        A file without dates matches any dates.
        """

    @abstractmethod
    async def find_identical_files(self, file: RegisteredFile, since_us: int, limit: int) -> list[RegisteredFile]:
        """Return the newest ``limit`` files since ``since_us`` with the user and the bytes of ``file``."""

    @abstractmethod
    async def read_files(self, offset: int, limit: int) -> list[RegisteredFile]:
        """Return up to ``limit`` registered files, ordered by user and name, without the first ``offset``."""


class BankStore(Store):
    """A bank's ledger. The accounts that it returns are new objects, which the caller may change."""

    @abstractmethod
    async def commit(self, changes: LedgerChanges, chain: ChainPage) -> None:
        """Write a batch (group commit).

        An overdrawn customer fails it, and so does a second hold of a transaction or a second entry of an attempt.
        """

    @abstractmethod
    async def load_accounts(self, names: Collection[str]) -> list[Account]:
        """Return those of the accounts that exist, in any order."""

    @abstractmethod
    async def load_entries(self, keys: Collection[IdempotencyKey]) -> dict[IdempotencyKey, Entry]:
        """Return the journal entry of the newest epoch for each key that has one."""

    @abstractmethod
    async def holds(self) -> list[Hold]:
        """Return all holds, oldest first."""

    @abstractmethod
    async def outbox(self) -> dict[str, str]:
        """Return all that `nodes.core.ledger.LedgerChanges.outbox` has stored."""

    @abstractmethod
    async def own_accounts(self) -> list[Account]:
        """Return the clearing and paid-in accounts, without reading the customers'."""

    @abstractmethod
    async def read_accounts(self, after: str, limit: int) -> list[Account]:
        """Return up to ``limit`` accounts whose names follow ``after``, in order of their code points."""

    @abstractmethod
    async def count_customers(self) -> int:
        """Return how many customers have an account."""

    @abstractmethod
    async def entries_of(self, payment_id: bytes) -> list[Entry]:
        """Return every journal entry of a payment id, by initiator and epoch."""

    @abstractmethod
    async def read_entries(self, after: int, until: int) -> list[Entry]:
        """Return the journal entries with sequences in (after, until], oldest first."""

    @abstractmethod
    async def load_openings(self, users: Collection[str]) -> list[Entry]:
        """Return the opening balances of these users that have no payment id, in any order."""

    @abstractmethod
    async def read_openings(self, after: str, limit: int) -> list[Entry]:
        """Return the opening balances of up to ``limit`` users whose names follow ``after``, ordered by name."""

    @abstractmethod
    async def newest_posted(self) -> AttemptKey | None:
        """Return the newest committed attempt, or None if the last 10,000 entries have none."""


class Follower(ABC):
    """A replica's connection to a shared database while it does not hold the lease.

    All methods raise `DatabaseError`, after which only `close` may be called.
    """

    tables: "TableReader"
    """The tables of a gateway's database. Read them no further than `durable_position`."""

    @abstractmethod
    async def read_lease(self) -> Lease:
        """Return the lease."""

    @abstractmethod
    async def read_offer(self, seen: Lease) -> Offer | None:
        """Return the latest offer of the holder of ``seen``, if `read_lease` received one since the last call."""

    @abstractmethod
    async def take_lease(self, seen: Lease, address: str, *, is_offered: bool = False) -> Store | None:
        """Take the lease if it is still as ``seen``, and publish ``address`` with it. Return None if it is not.

        If the lease ``is_offered``, its holder may have renewed it meanwhile.

        The result is a `GatewayStore` or a `BankStore`, checked as by `Database.open_gateway`, on a connection
        of its own. Everything that it can read is durable.
        """

    @abstractmethod
    async def take_api_lease(self, seen: Lease, address: str) -> "LeasedExecutor | None":
        """Like `take_lease`, for the API's database."""

    @abstractmethod
    async def read_decisions(self, after: int, until: int) -> list[Decision]:
        """Like `GatewayStore.read_decisions`, but only those that a leader has seen acknowledged as durable."""

    @abstractmethod
    async def durable_position(self) -> LogPosition | None:
        """Return a recent position of the gateway's database that is durable, or None if none is known yet."""

    @abstractmethod
    async def decisions_of(self, payment_id: bytes) -> list[Decision]:
        """Like `GatewayStore.decisions_of`."""

    @abstractmethod
    async def banks(self) -> dict[str, str]:
        """Like `GatewayStore.banks`."""

    @abstractmethod
    async def close(self) -> None:
        """Close the connection. ``async with follower`` calls it."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class Executor(ABC):
    """Runs portable SQL on the API's database. It connects when it is used, and again after a failure."""

    @abstractmethod
    async def run(self, *statements: Statement) -> list[tuple[Any, ...]]:
        """Commit the statements atomically and durably, and return the last one's rows. Raises `DatabaseError`."""

    @abstractmethod
    async def close(self) -> None:
        """Close the connection."""


class LeasedExecutor(Executor):
    """The executor of the API's replica with the lease. Once another has taken that, `run` raises `LeaseLost`."""

    @abstractmethod
    async def keep_lease(self) -> None:
        """Renew the lease, also after an outage of the database. Raises `LeaseLost`."""

    @abstractmethod
    async def resign(self) -> None:
        """Free the lease, so that another replica need not wait for its expiry. Raises `DatabaseError`."""


class Database(ABC):
    """The place where one node keeps its data. ``str`` gives its name for messages.

    All methods raise `DatabaseError`, also if the database is in use or has an unknown schema.
    """

    is_shared = False
    """Whether replicas can share it, which means that it implements `follow`."""

    async def follow(self, node: str) -> Follower:
        """Connect as a replica of ``node``: a bank's name, ``gateway`` or ``api``.

        This creates or migrates it, and refuses settings that would lose commits.
        """
        raise NotImplementedError

    def require_free_lease(self) -> None:  # noqa: B027 - only a shared database has a lease
        """Raise `DatabaseInUse` if a replica is renewing the lease."""

    def check(self, node: str) -> list[str]:  # noqa: ARG002
        """Raise if ``node`` would refuse to start on it, and return warnings. This creates and changes nothing."""
        if self.exists():
            self.check_schema()
        return []

    @abstractmethod
    def exists(self) -> bool:
        """Return whether a node has created it."""

    @abstractmethod
    def check_schema(self) -> None:
        """Raise if it cannot be opened, such as `SchemaVersionError`. This is quick, and changes nothing."""

    @abstractmethod
    def has_payments(self) -> bool:
        """Return whether a bank's ledger has a committed transaction, beyond opening its accounts."""

    @abstractmethod
    def unknown_banks_with_payments(self, known: Collection[str]) -> list[str]:
        """Return the registered banks outside ``known`` that have committed anything but OPENs."""

    @abstractmethod
    async def open_gateway(self) -> GatewayStore:
        """Open it as its only writer. This creates or migrates it, and refuses it if it shows tampering."""

    @abstractmethod
    async def open_bank(self, bank: str) -> BankStore:
        """Like `open_gateway`, for the ledger of ``bank``. It refuses the ledger of another bank."""

    @abstractmethod
    def open_api(self) -> Executor:
        """Return what `nodes.storage.webhooks.WebhookStore` runs on. Its first use creates or migrates tables."""

    @abstractmethod
    def read_gateway(self, after: ChainHead | None = None) -> AbstractContextManager[GatewayRecords]:
        """Read it without changing it. Damage is reported with the records, which last until the block ends.

        With ``after``, the decisions and the hash chain start after that chain entry, and the checks for damage
        that would read the whole database are skipped. Raises `NotInChain` if there is no such entry.
        """

    @abstractmethod
    def read_bank(self, bank: str, after: ChainHead | None = None) -> AbstractContextManager[BankRecords]:
        """Like `read_gateway`, for the ledger of ``bank``."""

    @abstractmethod
    def staging(self) -> AbstractContextManager[Self]:
        """Provide an empty database in which to build a replacement. It is removed when the block ends."""

    @abstractmethod
    def replace_with(self, staged: Self) -> str | None:
        """Replace the contents atomically with those of `staging`. Return where the old ones are kept, if any."""
