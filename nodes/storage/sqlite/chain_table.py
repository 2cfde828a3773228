"""The chain of hashes (`nodes.core.hash_chain`) in a node's database, extended in the transaction of each turn.

link    one row for each turn that added records: the hash over everything up to it
heard   the heads that other nodes reported, each with the link that covers it
"""

from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from typing import Any

import apsw

from nodes.core.hash_chain import Found, Head, Heard, Record, begin_chain, extend_chain, find_break

CHAIN_SCHEMA = """
CREATE TABLE link (
    number INTEGER PRIMARY KEY,
    last_sequence INTEGER NOT NULL,
    hash BLOB NOT NULL CHECK (length(hash) = 32)
) STRICT;
CREATE TABLE heard (
    node TEXT NOT NULL,
    link INTEGER NOT NULL,
    number INTEGER NOT NULL,
    hash BLOB NOT NULL CHECK (length(hash) = 32),
    PRIMARY KEY (node, link)
) STRICT, WITHOUT ROWID;
CREATE INDEX heard_by_link ON heard (link);
CREATE TRIGGER link_is_written_once_1 BEFORE UPDATE ON link
BEGIN SELECT RAISE(ABORT, 'a link is written once'); END;
CREATE TRIGGER link_is_written_once_2 BEFORE DELETE ON link
BEGIN SELECT RAISE(ABORT, 'a link is written once'); END;
CREATE TRIGGER heard_is_written_once_1 BEFORE UPDATE ON heard
BEGIN SELECT RAISE(ABORT, 'what was heard is written once'); END;
CREATE TRIGGER heard_is_written_once_2 BEFORE DELETE ON heard
BEGIN SELECT RAISE(ABORT, 'what was heard is written once'); END;
"""

_HEARD_EVERY_US = 5_000_000
"""Minimum interval between two records of the same node's head. Each is a row."""
_HEARD = "SELECT node, number, hash FROM heard WHERE node = ? ORDER BY link DESC"
"""By primary key only: there is a row for each node and five seconds, and each dial needs the newest."""
_TAIL_RECORDS = 20_000
_TAIL_LINKS = 2_000
"""How much is checked when a node starts: some 50 ms of work. An audit checks everything."""


Acts = Callable[[int, int], dict[int, tuple[Sequence[str], int | None]]]
"""For links with numbers in (after, until], returns the operator's acts that each covers, and the number of the
link that it follows if not the one before."""


class ChainTable:
    """The chain of one node. It covers ``columns`` of ``table``, in this order, and the operator's ``acts``."""

    def __init__(
        self, connection: apsw.Connection, node: str, *, table: str, columns: str, acts: Acts | None = None
    ) -> None:
        self._execute = connection.execute
        self._table = table
        self._range = f"SELECT {columns} FROM {table} WHERE sequence > ? AND sequence <= ? ORDER BY sequence"  # noqa: S608 - our own text
        self._node = node
        self._acts: Acts = acts or (lambda _, __: {})
        self._told: dict[str, Heard] = {}
        self._noted_at_us: dict[str, int] = {}
        self.head = self.head_at(None) or begin_chain(node)

    # -- writing ----------------------------------------------------------------

    def hear(self, node: str, head: Head) -> None:
        """Remember the head that another node reports, to be recorded in a later turn."""
        self._told[node] = Heard(node, head.number, head.hash)

    def jump(self, number: int) -> None:
        """Give the next link this number. An act in that link must say that the numbers in between are skipped."""
        self.head = self.head._replace(number=number - 1)

    def append(self, records: Sequence[Record], now_us: int, acts: Sequence[str] = ()) -> None:
        """Add the link of a turn or of an operator's act, in its transaction and after its records."""
        heard = self._take_due(now_us)
        head = self.head = extend_chain(self.head, records, heard, acts)
        self._execute("INSERT INTO link VALUES (?, ?, ?)", head)
        for node, number, hash_ in heard:
            self._execute("INSERT INTO heard VALUES (?, ?, ?, ?)", (node, head.number, number, hash_))

    def note_heard(self) -> None:
        """Record all heads that still wait for a turn, since the process ends and none will come."""
        if self._told:
            self._noted_at_us.clear()
            self._execute("BEGIN IMMEDIATE")
            self.append([], 0)
            self._execute("COMMIT")

    def _take_due(self, now_us: int) -> list[Heard]:
        """Remove and return the reported heads that are due to be recorded, by node."""
        if not self._told:
            return []
        due = sorted(node for node in self._told if self._is_due(node, now_us))
        for node in due:
            self._noted_at_us[node] = now_us
        return [self._told.pop(node) for node in due]

    def _is_due(self, node: str, now_us: int) -> bool:
        noted_at_us = self._noted_at_us.get(node)
        return noted_at_us is None or not 0 <= now_us - noted_at_us < _HEARD_EVERY_US

    # -- reading ----------------------------------------------------------------

    def head_at(self, number: int | None) -> Head | None:
        """Return a link, or the newest for None; None if it does not exist."""
        if number == 0:
            return begin_chain(self._node)
        which = "ORDER BY number DESC LIMIT 1" if number is None else "WHERE number = ?"
        bindings = () if number is None else (number,)
        row: Any = self._execute(f"SELECT * FROM link {which}", bindings).fetchone()  # noqa: S608 - our own text
        return Head(*row) if row else None

    def last_heard(self, node: str) -> Heard | None:
        """Return the last head that another node reported, recorded or not; None if it never has."""
        if node in self._told:
            return self._told[node]
        rows: Any = self._execute(f"{_HEARD} LIMIT 1", (node,)).fetchall()
        return Heard(*rows[0]) if rows else None

    def heard_of(self, node: str) -> Iterator[Heard]:
        """Yield all recorded heads of another node, newest first."""
        rows: Any = self._execute(_HEARD, (node,))
        return (Heard(*row) for row in rows)

    def links(self, after: int, until: int) -> Iterator[Head]:
        """Yield the links with numbers in (after, until]."""
        query = "SELECT * FROM link WHERE number > ? AND number <= ? ORDER BY number"
        rows: Any = self._execute(query, (after, until))
        return (Head(*row) for row in rows)

    def heard_with(self, after: int, until: int) -> list[tuple[int, Heard]]:
        """Return the reported heads that are covered by links with numbers in (after, until]."""
        query = "SELECT link, node, number, hash FROM heard WHERE link > ? AND link <= ? ORDER BY link, node"
        rows: Any = self._execute(query, (after, until))
        return [(link, Heard(*row)) for link, *row in rows]

    def find_breaks(self, *, whole: bool = False) -> list[str]:
        """Recompute the hashes of the newest links, or of all, and return each mismatch."""
        start = begin_chain(self._node) if whole else self._tail_start()
        heard: dict[int, list[Heard]] = {}
        for link_number, told in self.heard_with(start.number, self.head.number):
            heard.setdefault(link_number, []).append(told)
        acts = self._acts(start.number, self.head.number)
        breaks = []
        for before, link in pairwise([start, *self.links(start.number, self.head.number)]):
            records = self._read(before.last_sequence, link.last_sequence)
            covered = heard.get(link.number, ()), *acts.get(link.number, ((), None))
            breaks.append(find_break(before, link, Found(zip(*records, strict=True), len(records), *covered)))
        breaks = [said for said in breaks if said]
        newest: Any = self._execute(f"SELECT coalesce(max(sequence), 0) FROM {self._table}").get  # noqa: S608
        if newest > self.head.last_sequence:
            breaks.append(f"records {self.head.last_sequence + 1} to {newest} were never chained")
        # Left by a removed link, these would end the process when the next link gets its number.
        if self._execute("SELECT 1 FROM heard WHERE link > ? LIMIT 1", (self.head.number,)).get:
            breaks.append(f"reported heads after link {self.head.number} were never chained")
        return breaks

    def _tail_start(self) -> Head:
        """Return the link before those that are checked when a node starts."""
        row: Any = self._execute(
            "SELECT * FROM link WHERE last_sequence <= ? OR number <= ? ORDER BY number DESC LIMIT 1",
            (self.head.last_sequence - _TAIL_RECORDS, self.head.number - _TAIL_LINKS),
        ).fetchone()
        return Head(*row) if row else begin_chain(self._node)

    def _read(self, after: int, until: int) -> list[Record]:
        return self._execute(self._range, (after, until)).fetchall()
