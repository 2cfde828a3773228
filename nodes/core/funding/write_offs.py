"""The payment IDs of the deposits and withdrawals that write off a difference in a drawer.

Only its ID tells a write-off from a hand-in. Banks store that ID, so a write-off stays one in every recovery. The
ID is a version 8 UUID, which an operator's session cannot choose. It shares its first 12 bytes with the ID of its
hand-in, and ends with `MARK` and the number of the attempt. None of this must ever change.
"""

MARK = b"\x0d\x1f"
"""It sorts before the attempts at the hand-in itself, so that their range of IDs contains no write-off."""
MARK_OFFSET = 12
VERSION_OFFSET = 6
VERSION_BYTES = b"\x80", b"\x8f"
"""The lowest and the highest byte that a version 8 UUID has at `VERSION_OFFSET`."""


def first_write_off_id(hand_in_id: bytes) -> bytes:
    """Return the ID of the first attempt at the write-off that belongs to a hand-in."""
    return hand_in_id[:MARK_OFFSET] + MARK + bytes(2)


def is_write_off(payment_id: bytes) -> bool:
    """Return whether a cashier's deposit or withdrawal with this ID is a write-off."""
    lowest, highest = VERSION_BYTES
    is_derived = lowest <= payment_id[VERSION_OFFSET : VERSION_OFFSET + 1] <= highest
    return is_derived and payment_id.startswith(MARK, MARK_OFFSET)
