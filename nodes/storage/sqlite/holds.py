"""Stores a bank's holds in SQLite, in the row format defined by `nodes.storage.hold_batch`."""

from collections.abc import Collection
from itertools import islice
from operator import attrgetter

import apsw

from nodes.core.ledger import Hold
from nodes.core.models import IdempotencyKey
from nodes.storage.hold_batch import are_valid, from_rows, to_row

_HOLDS_PER_ROW = 128
"""It bounds the cost of a rewrite."""
_KEY = attrgetter("payment_id", "initiator")


class HoldTable:
    """The table hold_batch of one database. Call `add` and `remove` within a database transaction."""

    def __init__(self, connection: apsw.Connection) -> None:
        self._execute = connection.execute
        self._rows = {number: {hold.key: hold for hold in holds} for number, holds in _read(connection)[0].items()}
        self._row_of = {key: number for number, holds in self._rows.items() for key in holds}

    def add(self, holds: Collection[Hold]) -> None:
        """Store holds. Raises `apsw.ConstraintError` if a hold is invalid or its payment already has a hold."""
        if not are_valid(holds):
            raise apsw.ConstraintError("a hold needs a payment ID and a positive amount")
        expected, remaining = len(self._row_of) + len(holds), iter(holds)
        while batch := list(islice(remaining, _HOLDS_PER_ROW)):
            cursor = self._execute("INSERT INTO hold_batch (holds, checksum) VALUES (?, ?)", to_row(batch))
            number = cursor.connection.last_insert_rowid()
            self._rows[number] = dict(zip(map(_KEY, batch), batch, strict=True))
            self._row_of |= dict.fromkeys(self._rows[number], number)
        if len(self._row_of) != expected:
            raise apsw.ConstraintError("a payment can have only one hold")

    def remove(self, keys: Collection[IdempotencyKey]) -> None:
        """Delete the holds with these keys. Keys that have no hold are ignored."""
        changed = set()
        for key in keys:
            if (number := self._row_of.pop(key, None)) is not None:
                del self._rows[number][key]
                changed.add(number)
        for number in changed:
            if left := list(self._rows[number].values()):
                self._execute(
                    "UPDATE hold_batch SET holds = ?, checksum = ? WHERE number = ?", (*to_row(left), number)
                )
            else:
                del self._rows[number]
                self._execute("DELETE FROM hold_batch WHERE number = ?", (number,))


def read_holds(connection: apsw.Connection) -> tuple[list[Hold], list[str]]:
    """Return the stored holds in the order in which they were placed, and an error for each unreadable row."""
    rows, errors = _read(connection)
    return [hold for holds in rows.values() for hold in holds], errors


def _read(connection: apsw.Connection) -> tuple[dict[int, list[Hold]], list[str]]:
    return from_rows(connection.execute("SELECT number, holds, checksum FROM hold_batch ORDER BY number"))
