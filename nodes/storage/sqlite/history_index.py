"""The index from users to the decisions that concern them, built to cost a payment next to nothing.

An index entry per party, written with each payment, would touch one disk page for each user in
the turn. With many users that costs several times as much as the payment itself. The newest
entries therefore stay in memory, by user. Once many have gathered, they are written in user
order, a few with each turn, so that one page takes all of a user's new entries.

At start the gateway reads entries that are not on disk from the decisions; how far the disk
goes is recorded in the same transactions.

Source: O'Neil et al., The Log-Structured Merge-Tree (1996), with one level.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable
from itertools import repeat

import apsw

from nodes.core.models import Outcome
from nodes.storage.sqlite.database import insert_rows

HISTORY_SCHEMA = """
CREATE TABLE concern (
    user TEXT NOT NULL,
    sequence INTEGER NOT NULL,
    PRIMARY KEY (user, sequence)
) STRICT, WITHOUT ROWID;
CREATE TABLE concern_until (
    sequence INTEGER NOT NULL
) STRICT;
INSERT INTO concern_until VALUES (0);
"""

_MERGED_FROM = 50_000
"""The number of entries in memory that starts a merge to disk; reading them again at start takes some 50 ms."""
_SLICE_MIN = 256
_ONE_USER_AT_ONCE = 256
"""A shop may have half of all entries, and payments would wait while they are written in one turn."""

_Parties = tuple[int, str, str, int]
"""(sequence, payer, payee, outcome) of a decision."""


class HistoryIndex:
    """The index over the decisions of one database. Call `add` in the transaction that writes them."""

    def __init__(self, connection: apsw.Connection) -> None:
        self._connection = connection
        self._newest = defaultdict[str, list[int]](list)
        self._newest_count = self._last_sequence = 0
        self._merging: dict[str, list[int]] = {}
        self._merging_until = 0
        until = connection.execute("SELECT sequence FROM concern_until LIMIT 1").get
        query = "SELECT sequence, payer, payee, outcome FROM decision WHERE sequence > ? ORDER BY sequence"
        self._note(connection.execute(query, (until,)))

    def add(self, decided: Iterable[_Parties]) -> None:
        """Add a turn's decisions, in order, and write a slice of the gathered entries to disk."""
        before = self._newest_count
        self._note(decided)
        if not self._merging and self._newest_count >= _MERGED_FROM:
            # Reversed, since a dict removes its last item in constant time.
            self._merging = dict(sorted(self._newest.items(), reverse=True))
            self._merging_until = self._last_sequence
            self._newest, self._newest_count = defaultdict(list), 0
        if self._merging:
            # Twice as many as arrive, so that this merge ends before the next one is due.
            self._merge(max(_SLICE_MIN, 2 * (self._newest_count - before)))

    def is_whole(self) -> bool:
        """Tell whether the last decision that should be indexed on disk is there, for its payer."""
        query = """
SELECT count(*) FROM concern_until AS until WHERE sequence > 0 AND NOT EXISTS (
    SELECT 1 FROM decision JOIN concern ON user = payer AND concern.sequence = decision.sequence
    WHERE decision.sequence = until.sequence
)"""
        return not self._connection.execute(query).get

    def find(self, user: str, before: int, limit: int) -> list[int]:
        """Return up to ``limit`` sequences below ``before`` of decisions that concern ``user``, newest first."""
        query = "SELECT sequence FROM concern WHERE user = ? AND sequence < ? ORDER BY sequence DESC LIMIT ?"
        found = {sequence for (sequence,) in self._connection.execute(query, (user, before, limit))}
        for gathered in (self._merging, self._newest):
            sequences = gathered.get(user, ())
            # They ascend. A page must not cost as much as reading everything gathered.
            end = bisect_left(sequences, before)
            found.update(sequences[max(0, end - limit) : end])
        return sorted(found, reverse=True)[:limit]

    def _note(self, decided: Iterable[_Parties]) -> None:
        newest, committed = self._newest, Outcome.COMMITTED
        for sequence, payer, payee, outcome in decided:
            newest[payer].append(sequence)
            self._newest_count += 1
            # An incoming payment concerns the payee only if it committed.
            if outcome == committed and payee != payer:
                newest[payee].append(sequence)
                self._newest_count += 1
            self._last_sequence = sequence

    def _merge(self, wanted: int) -> None:
        """Write ``wanted`` entries or a few more.

        An earlier attempt may have written some of them already.
        """
        insert_rows(self._connection, "INSERT OR IGNORE INTO concern", self._take_slice(wanted))
        if not self._merging:
            self._connection.execute("UPDATE concern_until SET sequence = ?", (self._merging_until,))

    def _take_slice(self, wanted: int) -> list[tuple[str, int]]:
        taken: list[tuple[str, int]] = []
        while self._merging and len(taken) < wanted:
            user, sequences = self._merging.popitem()
            taken += zip(repeat(user), sequences[:_ONE_USER_AT_ONCE])
            del sequences[:_ONE_USER_AT_ONCE]
            if sequences:
                self._merging[user] = sequences
        return taken
