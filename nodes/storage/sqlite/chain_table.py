"""A node's hash chain (`nodes.core.hash_chain`) in its database, extended in the transaction of each batch.

Its tables:

    chain_entry       one chain entry for each batch that added records, with the hash of everything up to it
    peer_checkpoint   the chain heads of other nodes, each with the number of the entry that covers it
"""

from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from typing import Any

import apsw

from nodes.core.hash_chain import (
    ChainHead,
    EntryContent,
    PeerCheckpoint,
    Record,
    check_entry,
    extend_chain,
    genesis_head,
)

CHAIN_SCHEMA = """
CREATE TABLE chain_entry (
    number INTEGER PRIMARY KEY,
    last_sequence INTEGER NOT NULL,
    hash BLOB NOT NULL CHECK (length(hash) = 32)
) STRICT;
CREATE TABLE peer_checkpoint (
    node TEXT NOT NULL,
    entry INTEGER NOT NULL,
    number INTEGER NOT NULL,
    hash BLOB NOT NULL CHECK (length(hash) = 32),
    PRIMARY KEY (node, entry)
) STRICT, WITHOUT ROWID;
CREATE INDEX peer_checkpoint_by_entry ON peer_checkpoint (entry);
CREATE TRIGGER chain_entry_is_written_once_1 BEFORE UPDATE ON chain_entry
BEGIN SELECT RAISE(ABORT, 'a chain entry is written once'); END;
CREATE TRIGGER chain_entry_is_written_once_2 BEFORE DELETE ON chain_entry
BEGIN SELECT RAISE(ABORT, 'a chain entry is written once'); END;
CREATE TRIGGER peer_checkpoint_is_written_once_1 BEFORE UPDATE ON peer_checkpoint
BEGIN SELECT RAISE(ABORT, 'a peer checkpoint is written once'); END;
CREATE TRIGGER peer_checkpoint_is_written_once_2 BEFORE DELETE ON peer_checkpoint
BEGIN SELECT RAISE(ABORT, 'a peer checkpoint is written once'); END;
"""

_CHECKPOINT_INTERVAL_US = 5_000_000
"""The minimum interval between two stored checkpoints of the same peer."""
_NEWEST_CHECKPOINTS = "SELECT node, number, hash FROM peer_checkpoint WHERE node = ? ORDER BY entry DESC"
"""It must use the primary key: the table grows without bound, and every handshake needs the newest row."""
_STARTUP_CHECK_RECORDS = 20_000
_STARTUP_CHECK_ENTRIES = 2_000
"""How much of the chain is verified at startup, about 50 ms of work. An audit verifies all of it."""

LoadActions = Callable[[], dict[int, tuple[Sequence[str], int | None]]]
"""Returns the ``actions`` and ``follows`` of `EntryContent` for each chain entry that has operator actions."""


class ChainTable:
    """The chain of ``node``. It covers ``columns`` of ``table``, in that order, and the operator ``actions``."""

    def __init__(
        self, connection: apsw.Connection, node: str, *, table: str, columns: str, actions: LoadActions = dict
    ) -> None:
        self._execute = connection.execute
        self._node = node
        self._load_actions = actions
        self._select_records = (
            f"SELECT {columns} FROM {table} WHERE sequence > ? AND sequence <= ? ORDER BY sequence"  # noqa: S608
        )
        self._select_last_sequence = f"SELECT coalesce(max(sequence), 0) FROM {table}"  # noqa: S608
        self._unstored: dict[str, PeerCheckpoint] = {}
        self._stored_at_us: dict[str, int] = {}
        self.head = self._first_entry("SELECT * FROM chain_entry ORDER BY number DESC LIMIT 1") or genesis_head(
            node
        )

    # -- writes -----------------------------------------------------------------

    def add_checkpoint(self, node: str, head: ChainHead) -> None:
        """Buffer the chain head that a peer reported. A later `append` stores it."""
        self._unstored[node] = PeerCheckpoint(node, head.number, head.hash)

    def skip_to(self, number: int) -> None:
        """Give the next chain entry this number. That entry must contain the recovery that explains the gap."""
        self.head = self.head._replace(number=number - 1)

    def append(self, records: Sequence[Record], now_us: int, actions: Sequence[str] = ()) -> None:
        """Add a chain entry. Call it in the transaction that inserts ``records`` or ``actions``."""
        checkpoints = self._take_due_checkpoints(now_us)
        head = self.head = extend_chain(self.head, records, checkpoints, actions)
        self._execute("INSERT INTO chain_entry VALUES (?, ?, ?)", head)
        for node, number, hash_ in checkpoints:
            self._execute("INSERT INTO peer_checkpoint VALUES (?, ?, ?, ?)", (node, head.number, number, hash_))

    def flush_checkpoints(self) -> None:
        """Store all buffered checkpoints in a transaction of their own, before shutdown."""
        if self._unstored:
            self._stored_at_us.clear()
            self._execute("BEGIN IMMEDIATE")
            self.append([], 0)
            self._execute("COMMIT")

    def _take_due_checkpoints(self, now_us: int) -> list[PeerCheckpoint]:
        if not self._unstored:
            return []
        due = sorted(node for node in self._unstored if self._is_due(node, now_us))
        for node in due:
            self._stored_at_us[node] = now_us
        return [self._unstored.pop(node) for node in due]

    def _is_due(self, node: str, now_us: int) -> bool:
        stored_at_us = self._stored_at_us.get(node)
        return stored_at_us is None or not 0 <= now_us - stored_at_us < _CHECKPOINT_INTERVAL_US

    # -- reads ------------------------------------------------------------------

    def head_at(self, number: int) -> ChainHead | None:
        """Return the chain entry with this number, or None if it does not exist."""
        if number == 0:
            return genesis_head(self._node)
        return self._first_entry("SELECT * FROM chain_entry WHERE number = ?", number)

    def entries(self, after: int, until: int) -> Iterator[ChainHead]:
        """Yield the chain entries with numbers in (after, until]."""
        query = "SELECT * FROM chain_entry WHERE number > ? AND number <= ? ORDER BY number"
        rows: Any = self._execute(query, (after, until))
        return (ChainHead(*row) for row in rows)

    def last_checkpoint(self, node: str) -> PeerCheckpoint | None:
        """Return the newest checkpoint of a peer, buffered or stored, or None if there is none."""
        if node in self._unstored:
            return self._unstored[node]
        rows: Any = self._execute(f"{_NEWEST_CHECKPOINTS} LIMIT 1", (node,)).fetchall()
        return PeerCheckpoint(*rows[0]) if rows else None

    def checkpoints_of(self, node: str) -> Iterator[PeerCheckpoint]:
        """Yield the stored checkpoints of a peer, newest first."""
        rows: Any = self._execute(_NEWEST_CHECKPOINTS, (node,))
        return (PeerCheckpoint(*row) for row in rows)

    def checkpoints_between(self, after: int, until: int) -> list[tuple[int, PeerCheckpoint]]:
        """Return (number of the chain entry, checkpoint) for the entries with numbers in (after, until]."""
        query = "SELECT entry, node, number, hash FROM peer_checkpoint WHERE entry > ? AND entry <= ?"
        rows: Any = self._execute(f"{query} ORDER BY entry, node", (after, until))
        return [(entry, PeerCheckpoint(*row)) for entry, *row in rows]

    def check_entries(self, *, whole: bool = False) -> list[str]:
        """Verify the newest chain entries, or all of them, and return each mismatch."""
        start = genesis_head(self._node) if whole else self._startup_check_start()
        checkpoints: dict[int, list[PeerCheckpoint]] = {}
        for number, checkpoint in self.checkpoints_between(start.number, self.head.number):
            checkpoints.setdefault(number, []).append(checkpoint)
        actions = self._load_actions()
        errors = []
        for previous, entry in pairwise([start, *self.entries(start.number, self.head.number)]):
            rows = self._execute(self._select_records, (previous.last_sequence, entry.last_sequence)).fetchall()
            others = checkpoints.get(entry.number, ()), *actions.get(entry.number, ((), None))
            if error := check_entry(previous, entry, EntryContent(zip(*rows, strict=True), len(rows), *others)):
                errors.append(error)
        last_sequence: int = self._execute(self._select_last_sequence).get
        if last_sequence > self.head.last_sequence:
            errors.append(f"records {self.head.last_sequence + 1} to {last_sequence} were never chained")
        # The checkpoints of a deleted entry would violate the primary key when its number is used again.
        if self._execute("SELECT 1 FROM peer_checkpoint WHERE entry > ? LIMIT 1", (self.head.number,)).get:
            errors.append(f"peer checkpoints after chain entry {self.head.number} were never chained")
        return errors

    def _startup_check_start(self) -> ChainHead:
        """Return the chain entry that precedes those verified at startup."""
        query = "SELECT * FROM chain_entry WHERE last_sequence <= ? OR number <= ? ORDER BY number DESC LIMIT 1"
        bounds = self.head.last_sequence - _STARTUP_CHECK_RECORDS, self.head.number - _STARTUP_CHECK_ENTRIES
        return self._first_entry(query, *bounds) or genesis_head(self._node)

    def _first_entry(self, query: str, *bindings: int) -> ChainHead | None:
        row: Any = self._execute(query, bindings).fetchone()
        return ChainHead(*row) if row else None
