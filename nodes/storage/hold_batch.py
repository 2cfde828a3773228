"""Stores a bank's holds in batches. Each row contains a JSON array of holds that were placed together.

A hold typically lasts for milliseconds and is read back only at start-up, and holds that were placed together are
usually released together. Storing one row for each hold would cost twice as much. If only some of the holds in a
row are released, the row is rewritten.
"""

from collections.abc import Collection, Iterable
from zlib import crc32

from msgspec import DecodeError, json

from nodes.core.kinds import is_valid_amount
from nodes.core.ledger import Hold
from nodes.core.models import PAYMENT_ID_BYTES

_encode = json.Encoder().encode
_decode = json.Decoder(list[Hold]).decode


def to_row(holds: list[Hold]) -> tuple[str, int]:
    """Return the holds as JSON, together with the checksum of that JSON."""
    encoded = _encode(holds)
    return encoded.decode(), crc32(encoded)


def from_rows(stored: Iterable[tuple[int, str, int]]) -> tuple[dict[int, list[Hold]], list[str]]:
    """Decode (number, JSON, checksum) rows. Return the holds by row number, and an error for each damaged row."""
    rows, errors = {}, []
    for number, text, checksum in stored:
        try:
            rows[number] = _decode(text)
        except DecodeError as error:
            errors.append(f"row {number} of its table hold_batch cannot be read: {error}")
        else:
            if not are_valid(rows[number]):
                errors.append(
                    f"row {number} of its table hold_batch contains a hold that lacks a payment ID or a positive"
                    " amount"
                )
            elif crc32(text.encode()) != checksum:
                errors.append(f"row {number} of its table hold_batch was altered")
    return rows, errors


def are_valid(holds: Collection[Hold]) -> bool:
    """Return whether every hold has a payment ID and a positive amount, or 0 if its kind allows that.

    No database constraint enforces this, because the holds are stored as JSON.
    """
    return not [
        hold
        for hold in holds
        if (hold.amount_minor <= 0 and not is_valid_amount(hold.kind, hold.amount_minor))
        or len(hold.payment_id) != PAYMENT_ID_BYTES
    ]
