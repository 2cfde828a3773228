"""A node's records in the form that audit and recovery use, whether read from a file or over the network.

A node has millions of records, and they are read several times, so each stream is a function that starts again
when called, and yields pages. A tampered record can hold any value, such as a plain number in place of an enum.
"""

import json
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Self, TypeVar

from msgspec import Struct
from msgspec.structs import replace

from nodes.core.hash_chain import ChainHead, PeerCheckpoint, genesis_head
from nodes.core.heuristic import Resolution
from nodes.core.ledger import Account, Entry, Hold
from nodes.core.models import Contradiction, Decision, IdempotencyKey, Outcome, Record
from nodes.core.registry import RegistryChange, StoredPassword, UserRow
from nodes.core.settlement import Window

GATEWAY = "gateway"
"""The node name of the gateway. It is not a valid bank name."""

RECORDS_LOST = "nothing: the gateway's records of it were lost"
"""The ``recorded`` text of a `Contradiction` that marks an attempt as needing a heuristic decision."""

RECORDS_PAGE = 4000
"""The number of records that an auditor requests, and a node returns, at a time."""

CHAIN_PAGE = 500
"""The same for chain entries. Each may come with a checkpoint of every bank, and a page must fit in a message."""

Item = TypeVar("Item", Decision, Entry)

Pages = Callable[[], Iterator[Sequence[Item]]]
"""Yields all records in order of sequence, one to a few thousand at a time, from the beginning on each call."""


# -- recovery -------------------------------------------------------------------


class LogPosition(Record, frozen=True):
    """How far the gateway's database, or its commit log (`nodes.storage.commit_log`), has come.

    ``timeline`` is 0 until a gateway with a commit log has served the database. ``head`` is the end of the hash
    chain, and ``serial`` counts the commits of the timeline that have changed anything outside that chain.
    """

    timeline: int = 0
    serial: int = 0
    head: ChainHead = genesis_head(GATEWAY)
    epoch: int = 0

    def is_after(self, other: "LogPosition") -> bool:
        """Return whether this position is on a later timeline than ``other``, or includes a later commit."""
        if self.timeline != other.timeline:
            return self.timeline > other.timeline
        return self.serial > other.serial or self.head.number > other.head.number


class Recovery(Record, frozen=True):
    """The operator action that lets ``node`` serve again after its database was rebuilt (`nodes.recovery`).

    ``entry`` is the number of its entry in the gateway's hash chain, and ``follows`` that of the entry before. It
    supersedes the peer checkpoints of the node's old chain, which ``heads`` lists as `encode_checkpoints` does.

    For the gateway, ``entry`` is above every checkpoint that a bank has. For a bank, the same chain entry
    checkpoints its new chain: the gateway trusts a rebuilt ledger on an operator's word, never on the bank's.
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
        """The operator action that the gateway's hash chain covers, as one line of JSON."""
        return json.dumps(
            ["recover", self.entry, self.follows, self.actor, self.reason, self.at_us, self.heads, self.node]
        )

    @property
    def summary(self) -> str:
        """What was rebuilt, and from what."""
        if self.node == GATEWAY:
            return "the gateway's database was rebuilt from its commit log and the banks' ledgers"
        return f"{self.node}'s ledger was rebuilt from the gateway's decisions"

    def superseded(self) -> dict[str, PeerCheckpoint]:
        """Return the superseded checkpoints, by bank."""
        heads = json.loads(self.heads)
        return {node: PeerCheckpoint(node, number, bytes.fromhex(hash_)) for node, number, hash_ in heads}

    def check_checkpoint(self, bank: str, checkpoint: PeerCheckpoint) -> str | None:
        """Return an error if this recovery did not supersede a checkpoint that ``bank`` has of the old chain."""
        newest = self.superseded().get(bank)
        if newest is not None and (checkpoint.number < newest.number or checkpoint.hash == newest.hash):
            return None
        return (
            f"{bank} has a checkpoint of entry {checkpoint.number},"
            f" which the recovery by {self.actor} did not supersede"
        )


def last_gateway_recovery(recoveries: Sequence[Recovery]) -> Recovery | None:
    """Return the newest recovery of the gateway's database, or None. ``recoveries`` are oldest first."""
    return next((recovery for recovery in reversed(recoveries) if recovery.node == GATEWAY), None)


def encode_checkpoints(checkpoints: Iterable[PeerCheckpoint]) -> str:
    """Encode checkpoints as one line of JSON, for `Recovery.heads`."""
    return json.dumps([[each.node, each.number, each.hash.hex()] for each in sorted(checkpoints)])


# -- the records of each node ---------------------------------------------------


class Chain(Struct, frozen=True):
    """A node's hash chain, oldest entry first. Each checkpoint and action comes with its entry's number."""

    entries: Callable[[], Iterator[ChainHead]]
    checkpoints: Callable[[], Iterator[tuple[int, PeerCheckpoint]]]
    """A stream, because a node stores one for each peer every five seconds."""
    actions: Sequence[tuple[int, str]] = ()
    jumps: Mapping[int, int] = {}
    """For the chain entry of each recovery, the number of the entry that it follows."""
    start: ChainHead | None = None
    """If only the end of the history was read, the entry after which the streams and the node's records begin.

    ``actions`` are complete even then.
    """

    def newest(self) -> ChainHead | None:
        """Return the chain head, or None if the chain is empty. This reads the whole chain."""
        return next(iter(deque(self.entries(), maxlen=1)), None)

    def with_actions(
        self, recoveries: Sequence[Recovery], *others: Sequence[Resolution | Window | RegistryChange]
    ) -> Self:
        """Return the chain with the gateway's operator actions added."""
        actions = [(each.entry, each.action) for kind in (recoveries, *others) for each in kind]
        return replace(self, actions=actions, jumps={recovery.entry: recovery.follows for recovery in recoveries})


class RegistryRecords(Struct, frozen=True):
    """The contents of the registry. ``passwords`` is empty if they were not read."""

    changes: Sequence[RegistryChange] = ()
    users: Sequence[UserRow] = ()
    passwords: Mapping[str, StoredPassword] = {}

    @property
    def changed_at_us(self) -> int:
        """The time of the newest change, or 0."""
        return max((change.at_us for change in self.changes), default=0)


class RegisteredFile(Record, frozen=True):
    """The hash of a payment file, under the name that ``user`` gave it. No hash chain covers it."""

    user: str
    name: str
    sha256: bytes
    payments_sha256: bytes = b""
    """As in file.proto, or ``sha256`` if the client sent none. Release 1.0.0 did not record this or the rest."""
    dates_sha256: bytes = b""
    registered_at_us: int = 0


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
    """Damage found in the file that the records were read from."""
    windows: Sequence[Window] = ()
    files: Sequence[RegisteredFile] = ()
    position: LogPosition = LogPosition()
    """It is known only if the records were read from the database of a stopped node."""
    count: int = 0
    """The number of ``decisions`` that the node claims, for showing progress."""
    find_earlier: Callable[[Collection[bytes]], Iterable[Decision]] = lambda _: ()
    """Takes up to `RECORDS_PAGE` payment ids. Returns the decisions up to ``chain.start`` that have one of the
    ids, and the committed decisions up to there that refer to one of them."""


class BankRecords(Struct, frozen=True):
    """The contents of a bank's ledger."""

    name: str
    accounts: Sequence[Account]
    holds: Sequence[Hold]
    entries: Pages[Entry]
    chain: Chain
    file_errors: Sequence[str] = ()
    """Damage found in the file that the records were read from."""
    has_outbox: bool = False
    """Whether the node has ever run with a connector (`nodes.core.outbox`)."""
    count: int = 0
    """The number of ``entries`` that the node claims, for showing progress."""

    @property
    def has_own_ledger(self) -> bool:
        """Whether the balances are in the institution's ledger. Until it has a customer, a bank can change."""
        kinds = {each.is_external for each in self.accounts if each.is_customer}
        return True in kinds if kinds else self.has_outbox


class ClientReceipt(Record, frozen=True):
    """The outcome that a client received. It is None if the transaction was never sent or never accepted."""

    key: IdempotencyKey
    payer_account: str
    payee_account: str
    amount_minor: int
    currency: str
    outcome: Outcome | None
