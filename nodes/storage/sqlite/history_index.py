"""The index that maps each user to the decisions in that user's payment history.

Writing an index row for each party to each payment would dirty one page for each user in the batch, which would
cost several times as much as the payment itself. New sequence numbers are therefore collected in an in-memory
buffer. When the buffer is full, it is merged into the table in order of user name, one slice with each batch. Each
row of the table holds a list of sequence numbers. At start-up, the buffer is refilled from the decisions that may
be missing from the table.

Source: O'Neil et al., The Log-Structured Merge-Tree (1996), with one level.
"""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import closing
from itertools import zip_longest

import apsw
from msgspec import DecodeError, json

from nodes.core.models import Decision, Outcome
from nodes.storage.columns import Row
from nodes.storage.kind_conditions import IS_SHOWN
from nodes.storage.sqlite.tables import DECISION, insert_rows

_MERGE_THRESHOLD = 25_000
"""The number of buffered decisions that starts a merge. Indexing as many again at start-up takes about 100 ms."""
_SLICE_MIN = 256
_SEQUENCES_PER_ROW = 100
"""A longer row would need an overflow page."""

_STORED = "SELECT sequences FROM history WHERE user = ? AND first_sequence < ? ORDER BY first_sequence DESC"
_STORED_AFTER = """
SELECT sequences FROM history WHERE user = ?1 AND first_sequence >= coalesce(
    (SELECT max(first_sequence) FROM history WHERE user = ?1 AND first_sequence <= ?2), 0
) ORDER BY first_sequence
"""
_PROGRESS_IS_WRONG = """
SELECT count(*) FROM history_progress AS progress WHERE sequence > 0 AND NOT EXISTS (
    SELECT 1 FROM decision JOIN history ON user = ordered_by, json_each(sequences)
    WHERE decision.sequence = progress.sequence AND value = progress.sequence AND first_sequence = (
        SELECT max(first_sequence) FROM history WHERE user = ordered_by AND first_sequence <= progress.sequence
    )
)
"""
IS_LISTED_RIGHTLY = f"""
(user = ordered_by OR user IN (payer, payee) AND outcome = 2 AND {IS_SHOWN})
AND (key > 0 OR value = first_sequence)
"""
"""The condition for one sequence of a row, after ``json_each`` and a join with its decision."""
_ROWS_PER_CHECK = 100
_NEXT_ROWS = "SELECT * FROM history WHERE (user, first_sequence) > (?, ?) ORDER BY user, first_sequence LIMIT ?"
_FIND_WRONG_USER = f"""
SELECT user FROM ({_NEXT_ROWS}), json_each(sequences) LEFT JOIN decision ON sequence = value
WHERE ({IS_LISTED_RIGHTLY}) IS NOT TRUE LIMIT 1
"""  # noqa: S608
_UNREADABLE = "the payment history index contains a row that cannot be read"

_Take = Callable[[Sequence[int], int, int], Sequence[int]]
_encode = json.Encoder().encode
_decode = json.Decoder(list[int]).decode


class HistoryIndex:
    """The history index of one gateway database."""

    def __init__(self, connection: apsw.Connection) -> None:
        self._connection = connection
        self._buffer = defaultdict[str, list[int]](list)
        self._merging: dict[str, list[int]] = {}
        self._buffered_after: int = connection.execute("SELECT sequence FROM history_progress LIMIT 1").get
        _add_by_user(
            self._buffer, DECISION.select(connection, "WHERE sequence > ? ORDER BY sequence", self._buffered_after)
        )

    def add(self, decisions: Sequence[Decision]) -> None:
        """Index the decisions of a batch, and continue any merge that is in progress.

        Call this inside the database transaction that inserts the decisions.
        """
        _add_by_user(self._buffer, decisions)
        if not self._merging and decisions[-1].sequence - self._buffered_after >= _MERGE_THRESHOLD:
            # In reverse, because a dict pops its last item in constant time.
            self._merging = {user: self._buffer[user] for user in sorted(self._buffer, reverse=True)}
            self._buffer, self._buffered_after = defaultdict(list), decisions[-1].sequence
        if self._merging:
            # Twice as many sequences as can arrive, so that this merge ends before the next one is due.
            self._merge(max(_SLICE_MIN, 4 * len(decisions)))

    def is_complete(self) -> bool:
        """Return whether the newest decision that should be in the table is listed there under its initiator."""
        try:
            return not self._connection.execute(_PROGRESS_IS_WRONG).get
        except apsw.SQLError:  # The row is not JSON.
            return False

    def sequences(self, user: str, before: int, limit: int) -> list[int]:
        """Return up to ``limit`` sequences below ``before`` from the history of ``user``, newest first."""
        return sorted(self._find(_STORED, _last_below, user, before, limit), reverse=True)[:limit]

    def sequences_after(self, user: str, after: int, limit: int) -> list[int]:
        """Like `sequences`, but the first ``limit`` above ``after``, oldest first."""
        return sorted(self._find(_STORED_AFTER, _first_above, user, after, limit))[:limit]

    def read_progress(self) -> int:
        """Return the sequence up to which the table is complete."""
        return int(self._connection.execute("SELECT coalesce(max(sequence), 0) FROM history_progress").get)

    def check_listed(self, decisions: Sequence[Decision], stored_until: int) -> tuple[list[str], int]:
        """See `nodes.storage.interface.GatewayStore.check_history_of`."""
        expected, items = defaultdict[str, list[int]](list), 0
        _add_by_user(expected, decisions)
        after = max(decisions[0].sequence - 1, stored_until) if decisions else 0
        try:
            for user, sequences in expected.items():
                items += (stored := bisect_right(sequences, stored_until))
                newer = sequences[stored:]
                if not newer or newer == _first_above(self._buffer.get(user, ()), after, len(newer)):
                    continue
                if newer != self.sequences_after(user, after, len(newer)):
                    return [f"the payment history index does not match the decisions of {user}"], 0
        except DecodeError:
            return [_UNREADABLE], 0
        return [], items

    def check_rows(
        self, after: tuple[str, int], stored_until: int
    ) -> tuple[list[str], int, tuple[str, int] | None]:
        """See `nodes.storage.interface.GatewayStore.check_history_rows`."""
        rows: list[Row] = self._connection.execute(_NEXT_ROWS, (*after, _ROWS_PER_CHECK + 1)).fetchall()
        page, items = rows[:_ROWS_PER_CHECK], 0
        try:
            for (user, _, text), following in zip_longest(page, rows[1:]):
                if (sequences := _decode(text)) != sorted(set(sequences)):
                    return [_UNREADABLE], 0, None
                # A lookup skips the items that overlap the user's next row, and no item may count twice.
                is_continued = following and following[0] == user
                last = min(stored_until, following[1] - 1) if is_continued else stored_until
                items += bisect_right(sequences, last)
            stranger = self._connection.execute(_FIND_WRONG_USER, (*after, _ROWS_PER_CHECK)).get
        except DecodeError, apsw.SQLError:  # The row is not JSON.
            return [_UNREADABLE], 0, None
        if stranger is not None:
            return [f"the payment history index lists a wrong decision for {stranger}"], 0, None
        return [], items, (page[-1][0], page[-1][1]) if len(rows) > len(page) else None

    def _find(self, query: str, take: _Take, user: str, bound: int, limit: int) -> set[int]:
        found: set[int] = set()
        with closing(self._connection.execute(query, (user, bound))) as rows:
            for (sequences,) in rows:
                found.update(take(_decode(sequences), bound, limit))
                if len(found) >= limit:
                    break
        for buffer in (self._merging, self._buffer):
            found.update(take(buffer.get(user, ()), bound, limit))
        return found

    def _merge(self, count: int) -> None:
        """Write at least ``count`` sequences. A merge that a restart interrupted has left rows, which grow."""
        rows = []
        while self._merging and count > 0:
            user, sequences = self._merging.popitem()
            if len(sequences) > _SEQUENCES_PER_ROW:
                self._merging[user], sequences = sequences[_SEQUENCES_PER_ROW:], sequences[:_SEQUENCES_PER_ROW]
            rows.append((user, sequences[0], _encode(sequences).decode()))
            count -= len(sequences)
        insert_rows(self._connection, "INSERT OR REPLACE INTO history (user, first_sequence, sequences)", rows)
        if not self._merging:
            self._connection.execute("UPDATE history_progress SET sequence = ?", (self._buffered_after,))


def _add_by_user(buffer: defaultdict[str, list[int]], decisions: Sequence[Decision]) -> None:
    committed = Outcome.COMMITTED
    for decision in decisions:
        transaction = decision.transaction
        if transaction.other_initiator:
            parties = {transaction.other_initiator, transaction.payer, transaction.payee}
            for user in filter(decision.is_visible_to, parties):
                buffer[user].append(decision.sequence)
            continue
        buffer[transaction.payer].append(decision.sequence)
        if decision.outcome is committed and transaction.payee != transaction.payer:
            buffer[transaction.payee].append(decision.sequence)


def _last_below(sequences: Sequence[int], before: int, limit: int) -> Sequence[int]:
    end = bisect_left(sequences, before)
    return sequences[max(0, end - limit) : end]


def _first_above(sequences: Sequence[int], after: int, limit: int) -> Sequence[int]:
    start = bisect_right(sequences, after)
    return sequences[start : start + limit]
