"""A bank's holds, stored in batches: each row has a JSON array of holds that were placed together.

A hold lives for milliseconds and is read only at startup, and holds that were placed together usually end
together. A row for each would cost twice as much. If only some holds of a row end, the row is rewritten.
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
    """Return the JSON and its checksum."""
    encoded = _encode(holds)
    return encoded.decode(), crc32(encoded)


def from_rows(stored: Iterable[tuple[int, str, int]]) -> tuple[dict[int, list[Hold]], list[str]]:
    """Return the holds of each (number, JSON, checksum) by number, and an error for each damaged row."""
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
    """Return whether all have a payment id and a positive amount, or 0 if their kind may. No constraint does."""
    return not [
        hold
        for hold in holds
        if (hold.amount_minor <= 0 and not is_valid_amount(hold.kind, hold.amount_minor))
        or len(hold.payment_id) != PAYMENT_ID_BYTES
    ]
