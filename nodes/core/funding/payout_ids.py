"""The payment IDs that are reserved for payouts. Each contains its payout's ID."""

from nodes.core.models import Kind

PAYOUT_ID_BYTES = 12
_MARKERS = {
    Kind.WITHDRAWAL: b"\x9a\x70",
    Kind.DEPOSIT: b"\x9a\x71",
    Kind.FREEZE: b"\x9a\x72",
    Kind.UNFREEZE: b"\x9a\x73",
}
"""The bytes after the payout's ID in a payment ID. A deposit puts it back, and a freeze marks a doubt."""


def new_payout_id(entropy: bytes) -> str:
    """Return 24 hexadecimal digits that begin a version 8 UUID, from at least `PAYOUT_ID_BYTES` random bytes."""
    prefix = bytearray(entropy[:PAYOUT_ID_BYTES])
    prefix[6], prefix[8] = prefix[6] & 0x0F | 0x80, prefix[8] & 0x3F | 0x80
    return prefix.hex()


def first_payment_id(payout_id: str, kind: Kind = Kind.WITHDRAWAL) -> bytes:
    """Return the ID of the first attempt at a payout's withdrawal, or at the deposit that puts it back."""
    return bytes.fromhex(payout_id) + _MARKERS[kind] + bytes(2)


def payout_id_of(payment_id: bytes, kind: Kind = Kind.WITHDRAWAL) -> str:
    """Return the payout whose withdrawal, or whose deposit, has this payment ID, or else an empty string."""
    prefix = payment_id[:PAYOUT_ID_BYTES]
    is_marked = payment_id[PAYOUT_ID_BYTES:-2] == _MARKERS[kind] and new_payout_id(prefix) == prefix.hex()
    return prefix.hex() if is_marked else ""


def is_reserved_for_payouts(payment_id: bytes) -> bool:
    """Return whether only a payout may use this payment ID."""
    return any(payout_id_of(payment_id, kind) for kind in _MARKERS)
