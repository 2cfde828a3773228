"""A bank's holds, stored in batches: each row has a JSON array of holds that were placed together.

A hold lives for milliseconds and is read only at startup, and holds that were placed together usually end
together. A row for each would cost twice as much. If only some holds of a row end, the row is rewritten.
"""

from collections.abc import Collection
from itertools import islice
from operator import attrgetter
from zlib import crc32

import apsw
from msgspec import DecodeError, json

from nodes.core.ledger import Hold
from nodes.core.models import PAYMENT_ID_BYTES, PaymentKey

_HOLDS_PER_ROW = 128
"""It bounds the cost of a rewrite."""
_KEY = attrgetter("payment_id", "payer")

_encode = json.Encoder().encode
_decode = json.Decoder(list[Hold]).decode


class HoldTable:
    """The table hold_batch of one database. Call `add` and `remove` within a transaction."""

    def __init__(self, connection: apsw.Connection) -> None:
        self._execute = connection.execute
        self._rows = {number: {hold.key: hold for hold in holds} for number, holds in _read(connection)[0].items()}
        self._row_of = {key: number for number, holds in self._rows.items() for key in holds}

    def add(self, holds: Collection[Hold]) -> None:
        """Store holds. Raises `apsw.ConstraintError` for an invalid one, or for a second one of a payment."""
        if not _are_valid(holds):
            raise apsw.ConstraintError("a hold needs a payment id and a positive amount")
        expected, remaining = len(self._row_of) + len(holds), iter(holds)
        while batch := list(islice(remaining, _HOLDS_PER_ROW)):
            cursor = self._execute("INSERT INTO hold_batch (holds, checksum) VALUES (?, ?)", _to_row(batch))
            number = cursor.connection.last_insert_rowid()
            self._rows[number] = dict(zip(map(_KEY, batch), batch, strict=True))
            self._row_of |= dict.fromkeys(self._rows[number], number)
        if len(self._row_of) != expected:
            raise apsw.ConstraintError("a payment can have only one hold")

    def remove(self, keys: Collection[PaymentKey]) -> None:
        """Delete the holds of those payments that have one."""
        changed = set()
        for key in keys:
            if (number := self._row_of.pop(key, None)) is not None:
                del self._rows[number][key]
                changed.add(number)
        for number in changed:
            if left := list(self._rows[number].values()):
                self._execute(
                    "UPDATE hold_batch SET holds = ?, checksum = ? WHERE number = ?", (*_to_row(left), number)
                )
            else:
                del self._rows[number]
                self._execute("DELETE FROM hold_batch WHERE number = ?", (number,))


def read_holds(connection: apsw.Connection) -> tuple[list[Hold], list[str]]:
    """Return the stored holds in the order in which they were placed, and an error for each unreadable row."""
    rows, errors = _read(connection)
    return [hold for holds in rows.values() for hold in holds], errors


def _read(connection: apsw.Connection) -> tuple[dict[int, list[Hold]], list[str]]:
    rows, errors = {}, []
    for number, text, checksum in connection.execute(
        "SELECT number, holds, checksum FROM hold_batch ORDER BY number"
    ):
        try:
            rows[number] = _decode(text)
        except DecodeError as error:
            errors.append(f"row {number} of its holds cannot be read: {error}")
        else:
            if not _are_valid(rows[number]):
                errors.append(f"row {number} of its holds has one without a payment id or a positive amount")
            elif crc32(text.encode()) != checksum:
                errors.append(f"row {number} of its holds was altered")
    return rows, errors


def _to_row(holds: list[Hold]) -> tuple[str, int]:
    encoded = _encode(holds)
    return encoded.decode(), crc32(encoded)


def _are_valid(holds: Collection[Hold]) -> bool:
    return not [hold for hold in holds if hold.amount_minor <= 0 or len(hold.payment_id) != PAYMENT_ID_BYTES]
