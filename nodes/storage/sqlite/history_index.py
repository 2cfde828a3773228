"""The index from each user to the decisions in that user's payment history.

Writing an index row for each party with each payment would dirty one page for each user in the batch, which
costs several times as much as the payment itself. New rows therefore collect in a buffer in memory. When it
is full, they are merged into the table in user order, a slice with each batch, so that one page write takes
all of a user's new rows.

    user_payment            (user, sequence) for the payer of each decision, and the payee of each commit
    user_payment_progress   the sequence up to which that table is complete; startup indexes the rest again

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
CREATE TABLE user_payment (
    user TEXT NOT NULL,
    sequence INTEGER NOT NULL,
    PRIMARY KEY (user, sequence)
) STRICT, WITHOUT ROWID;
CREATE TABLE user_payment_progress (
    sequence INTEGER NOT NULL
) STRICT;
INSERT INTO user_payment_progress VALUES (0);
"""

_MERGE_THRESHOLD = 50_000
"""The number of buffered rows that starts a merge. Indexing as many again at startup takes about 50 ms."""
_SLICE_MIN = 256
_ROWS_PER_USER_MAX = 256
"""One merchant can have half of all rows, and writing them in one batch would delay its payments."""

_PROGRESS_IS_WRONG = """
SELECT count(*) FROM user_payment_progress AS progress WHERE sequence > 0 AND NOT EXISTS (
    SELECT 1 FROM decision JOIN user_payment ON user = payer AND user_payment.sequence = decision.sequence
    WHERE decision.sequence = progress.sequence
)
"""

_Parties = tuple[int, str, str, int]
"""(sequence, payer, payee, outcome) of a decision."""


class HistoryIndex:
    """The index over the decisions of one database."""

    def __init__(self, connection: apsw.Connection) -> None:
        self._connection = connection
        self._buffer = defaultdict[str, list[int]](list)
        self._buffered = self._last_sequence = 0
        self._merging: dict[str, list[int]] = {}
        self._merging_until = 0
        indexed = connection.execute("SELECT sequence FROM user_payment_progress LIMIT 1").get
        query = "SELECT sequence, payer, payee, outcome FROM decision WHERE sequence > ? ORDER BY sequence"
        self._add_to_buffer(connection.execute(query, (indexed,)))

    def add(self, decisions: Iterable[_Parties]) -> None:
        """Index the decisions of a batch, and continue any merge. Call it in the transaction that inserts them."""
        before = self._buffered
        self._add_to_buffer(decisions)
        if not self._merging and self._buffered >= _MERGE_THRESHOLD:
            # In reverse, because a dict pops its last item in constant time.
            self._merging = dict(sorted(self._buffer.items(), reverse=True))
            self._merging_until = self._last_sequence
            self._buffer, self._buffered = defaultdict(list), 0
        if self._merging:
            # Twice as many rows as arrive, so that this merge ends before the next one is due.
            self._merge(max(_SLICE_MIN, 2 * (self._buffered - before)))

    def is_complete(self) -> bool:
        """Return whether the newest decision that should be in the table is there, under its payer."""
        return not self._connection.execute(_PROGRESS_IS_WRONG).get

    def sequences(self, user: str, before: int, limit: int) -> list[int]:
        """Return up to ``limit`` sequences below ``before`` from the history of ``user``, newest first."""
        query = "SELECT sequence FROM user_payment WHERE user = ? AND sequence < ? ORDER BY sequence DESC LIMIT ?"
        found = {sequence for (sequence,) in self._connection.execute(query, (user, before, limit))}
        for buffer in (self._merging, self._buffer):
            sequences = buffer.get(user, ())
            end = bisect_left(sequences, before)
            found.update(sequences[max(0, end - limit) : end])
        return sorted(found, reverse=True)[:limit]

    def _add_to_buffer(self, decisions: Iterable[_Parties]) -> None:
        buffer, committed = self._buffer, Outcome.COMMITTED
        for sequence, payer, payee, outcome in decisions:
            buffer[payer].append(sequence)
            self._buffered += 1
            if outcome == committed and payee != payer:
                buffer[payee].append(sequence)
                self._buffered += 1
            self._last_sequence = sequence

    def _merge(self, count: int) -> None:
        """Write at least ``count`` rows. Some may exist already, from a merge that a restart interrupted."""
        insert_rows(self._connection, "INSERT OR IGNORE INTO user_payment", self._take_slice(count))
        if not self._merging:
            self._connection.execute("UPDATE user_payment_progress SET sequence = ?", (self._merging_until,))

    def _take_slice(self, count: int) -> list[tuple[str, int]]:
        rows: list[tuple[str, int]] = []
        while self._merging and len(rows) < count:
            user, sequences = self._merging.popitem()
            rows += zip(repeat(user), sequences[:_ROWS_PER_USER_MAX])
            del sequences[:_ROWS_PER_USER_MAX]
            if sequences:
                self._merging[user] = sequences
        return rows
