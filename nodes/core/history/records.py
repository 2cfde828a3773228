"""A node's records in the form that audit and recovery use, whether read from a file or over the network.

A node can have millions of records, and they are read several times. Each stream of records is therefore a
function that yields pages, and that starts from the beginning whenever it is called.

Do not rely on the declared types. A record that was tampered with can contain any value, such as a plain number in
place of an enum.
"""

import json
from collections import UserList, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any, Self

from msgspec import Struct
from msgspec.structs import replace

from nodes.core.heuristic import Resolution
from nodes.core.history.hash_chain import HASH_BYTES, ChainHead, PeerCheckpoint, genesis_head
from nodes.core.ledger import Account, Entry, Hold
from nodes.core.models import Contradiction, Decision, IdempotencyKey, Outcome, Record
from nodes.core.process_names import GATEWAY
from nodes.core.settlement import Window
from nodes.core.users.registry_log import RegistryChange, UserRow, retired_banks

RECORDS_LOST = "nothing: the gateway's records of it were lost"
"""The ``recorded`` text of a `Contradiction` that marks an attempt as needing a heuristic decision.

The text is stored and later compared, so it must not change.
"""

RECORDS_PAGE = 4000
"""The number of records that an auditor requests, and a node returns, in one page."""

CHAIN_PAGE = 500
"""The number of chain entries in one page.

It is smaller than `RECORDS_PAGE` because each entry may include a checkpoint of every bank, and a page must fit in
one message.
"""

type Pages[Item: (Decision, Entry)] = Callable[[], Iterator[Sequence[Item]]]
"""A function that yields all records in sequence order, in pages of up to a few thousand.

Each call starts again from the first record.
"""


# -- recovery -------------------------------------------------------------------


class LogPosition(Record, frozen=True):
    """A position in the history of the gateway's database or its commit log (`nodes.storage.commit_log`).

    ``timeline`` is 0 until the database has been served by a gateway that keeps a commit log. ``head`` is the
    newest entry of the hash chain. ``serial`` counts the commits on this timeline that changed data outside the
    hash chain.
    """

    timeline: int = 0
    serial: int = 0
    head: ChainHead = genesis_head(GATEWAY)
    epoch: int = 0

    def is_after(self, other: LogPosition) -> bool:
        """Return whether this position is on a later timeline than ``other``, or includes a later commit."""
        if self.timeline != other.timeline:
            return self.timeline > other.timeline
        return self.serial > other.serial or self.head.number > other.head.number


class Recovery(Record, frozen=True):
    """The operator action that allows ``node`` to serve again after its database was rebuilt (`cluster recover`).

    ``entry`` is the number of the recovery's entry in the gateway's hash chain, and ``follows`` is the number of
    the preceding entry. The recovery supersedes the checkpoints that peers have of the node's old chain. ``heads``
    lists those checkpoints, in the format of `encode_checkpoints`.

    When the gateway is recovered, ``entry`` is higher than every checkpoint that a bank has stored. When a bank is
    recovered, the same chain entry includes a checkpoint of the bank's new chain. The gateway thus trusts a
    rebuilt ledger because an operator vouched for it, and never because the bank says so.
    """

    entry: int
    follows: int
    actor: str
    reason: str
    at_us: int
    heads: str
    node: str = GATEWAY

    @property
    def action(self) -> str:
        """The recovery as one line of JSON, which the gateway's hash chain records as an operator action."""
        return json.dumps(
            ["recover", self.entry, self.follows, self.actor, self.reason, self.at_us, self.heads, self.node]
        )

    @property
    def summary(self) -> str:
        """A sentence that describes what was rebuilt, and from which source."""
        if self.node == GATEWAY:
            return "the gateway's database was rebuilt from its commit log and the banks' ledgers"
        return f"{self.node}'s ledger was rebuilt from the gateway's decisions"

    def superseded(self) -> dict[str, PeerCheckpoint]:
        """Return the superseded checkpoints, by bank."""
        heads = json.loads(self.heads)
        return {node: PeerCheckpoint(node, number, bytes.fromhex(hash_)) for node, number, hash_ in heads}

    def check_checkpoint(self, bank: str, checkpoint: PeerCheckpoint) -> str | None:
        """Check that this recovery superseded the checkpoint that ``bank`` has of the old chain.

        Return an error message if it did not, and otherwise None.
        """
        newest = self.superseded().get(bank)
        if newest is not None and (checkpoint.number < newest.number or checkpoint.hash == newest.hash):
            return None
        return (
            f"{bank} has a checkpoint of entry {checkpoint.number},"
            f" which the recovery by {self.actor} did not supersede"
        )


REBUILD_ORDERED = ChainHead(0, 0, b"rebuild ordered".ljust(HASH_BYTES))
"""The placeholder that the gateway stores as its checkpoint of a bank whose ledger has yet to be rebuilt."""


def is_rebuild_order(checkpoint: PeerCheckpoint | None) -> bool:
    """Return whether the gateway's newest checkpoint of a bank is `REBUILD_ORDERED`."""
    return checkpoint is not None and checkpoint.hash == REBUILD_ORDERED.hash


def last_gateway_recovery(recoveries: Sequence[Recovery]) -> Recovery | None:
    """Return the newest recovery of the gateway's database, or None. Pass ``recoveries`` oldest first."""
    return next((recovery for recovery in reversed(recoveries) if recovery.node == GATEWAY), None)


def encode_checkpoints(checkpoints: Iterable[PeerCheckpoint]) -> str:
    """Encode checkpoints as one line of JSON, for `Recovery.heads`."""
    return json.dumps(
        [[checkpoint.node, checkpoint.number, checkpoint.hash.hex()] for checkpoint in sorted(checkpoints)]
    )


# -- the records of each node ---------------------------------------------------


class Chain(Struct, frozen=True):
    """A node's hash chain, oldest entry first.

    Each checkpoint and each operator action is paired with the number of the chain entry that covers it.
    """

    entries: Callable[[], Iterator[ChainHead]]
    checkpoints: Callable[[], Iterator[tuple[int, PeerCheckpoint]]]
    """The peer checkpoints. They are streamed, because a node stores one for each peer every five seconds."""
    actions: Sequence[tuple[int, str]] = ()
    jumps: Mapping[int, int] = {}
    """Maps the number of each recovery's chain entry to the number of the entry that precedes it."""
    start: ChainHead | None = None
    """The last chain entry that was skipped, if only the recent part of the history was read.

    The streams and the node's records then begin after this entry, but ``actions`` is still complete.
    """

    def newest(self) -> ChainHead | None:
        """Return the chain head, or None if the chain is empty. This reads the whole chain."""
        return next(iter(deque(self.entries(), maxlen=1)), None)

    def with_actions(
        self, recoveries: Sequence[Recovery], *others: Sequence[Resolution | Window | RegistryChange]
    ) -> Self:
        """Return the chain with the gateway's operator actions added."""
        actions = [(record.entry, record.action) for kind in (recoveries, *others) for record in kind]
        return replace(self, actions=actions, jumps={recovery.entry: recovery.follows for recovery in recoveries})


class RegistryRecords(Struct, frozen=True):
    """The part of the registry that the hash chain covers."""

    changes: Sequence[RegistryChange] = ()
    users: Sequence[UserRow] = ()


class RegisteredFile(Record, frozen=True):
    """The hashes of a payment file that ``user`` registered under ``name``. No hash chain covers this record."""

    user: str
    name: str
    sha256: bytes
    payments_sha256: bytes = b""
    """The hash of the file's payments as defined in file.proto, or ``sha256`` if the client did not send one."""
    dates_sha256: bytes = b""
    registered_at_us: int = 0
    is_forced: bool = False
    """Whether the user has confirmed that its rows are to be paid, even if they repeat other payments."""
    legs: int = 0
    """The number of its rows if it is paid as one group, or else 0."""


TurnoverValues = tuple[int, str, str, int, int, int, int, int, int]
"""The fields of a `nodes.storage.turnover.TurnoverRow`. The first four are its key."""


class SummaryPage(Record, frozen=True):
    """A page of the gateway's stored sums of its decisions (`nodes.storage.summaries`).

    Each ``until`` is the sequence of the last decision that the sums included when the page was read.
    """

    turnover: Sequence[TurnoverValues] = ()
    turnover_until: int = 0
    totals_digest: bytes = b""
    """Only the first page has the hash of the running totals."""
    totals_until: int = 0


class PendingErrors(UserList[str]):
    """The result of a check that another process is still running. Looking at it waits, so look at it last."""

    def __init__(self, wait: Callable[[], list[str]]) -> None:
        self._wait = wait

    @cached_property
    def data(self) -> list[str]:  # type: ignore[override]
        """The errors, on which all methods of the list work."""
        return self._wait()

    def __iter__(self) -> Iterator[str]:
        return iter(self.data)  # The inherited method would take an `IndexError` of the check for the end.


class GatewayRecords(Struct, frozen=True):
    """The contents of the gateway's database."""

    epoch: int
    decisions: Pages[Decision]
    contradictions: Sequence[Contradiction]
    resolutions: Sequence[Resolution]
    chain: Chain
    recoveries: Sequence[Recovery] = ()
    registry: RegistryRecords = RegistryRecords()
    file_errors: Sequence[str] = ()
    """Descriptions of any damage found in the file from which the records were read. See `PendingErrors`."""
    windows: Sequence[Window] = ()
    side_tables: Mapping[str, Sequence[Any]] = {}
    """The rows of each of the `nodes.storage.gateway_tables.SIDE_TABLES`, which no hash chain covers.

    A running gateway sends them only for a backup.
    """
    position: LogPosition = LogPosition()
    """The database's position in the commit log.

    If the records were read from a running node, only the timeline is known.
    """
    count: int = 0
    """The number of decisions that the node claims to have. It is used to show progress."""
    find_earlier: Callable[[Collection[bytes]], Iterable[Decision]] = lambda _: ()
    """A function that looks up decisions in the skipped part of the history, up to ``chain.start``.

    It accepts up to `RECORDS_PAGE` payment IDs. It returns the decisions that have one of those IDs, and the
    committed decisions that refer to one of them.
    """
    summaries: Callable[[], Iterable[SummaryPage]] = lambda: ()
    """The stored sums of the decisions. There are no pages if only a part of the history was read."""
    absent: Mapping[str, str] = {}
    """Maps each bank whose ledger should have been read with these records, but was not, to the reason."""

    @property
    def retired(self) -> set[str]:
        """The banks that have left the cluster, whose ledgers are never read again."""
        return retired_banks(self.registry.changes)


class BankRecords(Struct, frozen=True):
    """The contents of a bank's ledger."""

    name: str
    accounts: Sequence[Account]
    holds: Sequence[Hold]
    entries: Pages[Entry]
    chain: Chain
    file_errors: Sequence[str] = ()
    """Descriptions of any damage found in the file from which the records were read."""
    has_outbox: bool = False
    """Whether the node has ever run with a connector to an institution's own ledger (`nodes.core.own_ledger`)."""
    count: int = 0
    """The number of journal entries that the node claims to have. It is used to show progress."""
    proof: bytes = b""
    """The bank's proof of the gateway's chain head. Only `nodes.audit.remote.download_ledger` reads it."""

    @property
    def has_own_ledger(self) -> bool:
        """Whether the balances are kept in the institution's own ledger.

        The customers' accounts take precedence over ``has_outbox``, because a bank can switch modes until it has
        its first customer.
        """
        kinds = {account.is_external for account in self.accounts if account.is_customer}
        return True in kinds if kinds else self.has_outbox


class ClientReceipt(Record, frozen=True):
    """A client's record of a transaction and of the outcome that the client received.

    ``outcome`` is None if the transaction was never sent or never accepted.
    """

    key: IdempotencyKey
    payer_account: str
    payee_account: str
    amount_minor: int
    currency: str
    outcome: Outcome | None
