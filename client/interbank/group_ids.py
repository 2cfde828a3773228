"""The IDs of a payment group, and of its legs.

A leg's payment ID is a version 8 UUID (RFC 9562) that links the leg to its group:

    ===========  ================================================================================
    bytes 0-8    66 bits of a hash of the group's idempotency key, and the UUID's version and variant
    bytes 9-14   a checksum of those bytes, so that no other ID is taken for a leg's
    byte 15      the leg's index, plus 128 for the last leg
    ===========  ================================================================================

A bank stores this ID like any other. Its ledger therefore keeps the link, which a recovery without the gateway's
commit log needs, and the bank learns only the position of its own leg. The first leg's ID depends on nothing but
the key, so a retry with more or fewer legs still meets that leg.
"""

from collections.abc import Sequence
from hashlib import sha256

from interbank.names import TRANSACTION_ID_PREFIX, format_transaction_id, parse_transaction_id

LEGS_MIN, LEGS_MAX = 2, 100
GROUP_ID_PREFIX = "grp_"
GROUP_ID_RULE = f"must be a complete and unchanged ID that begins with {GROUP_ID_PREFIX}"

_HASH_BYTES, _STEM_BYTES = 9, 15
_LAST = 0x80


def first_leg_id(key_id: bytes) -> bytes:
    """Return the payment ID of a group's first leg. ``key_id`` is the group's idempotency key, as 16 bytes."""
    digest = bytearray(sha256(b"payment group" + key_id).digest()[:_HASH_BYTES])
    digest[6], digest[8] = digest[6] & 0x0F | 0x80, digest[8] & 0x3F | 0x80
    return _stem(bytes(digest)) + b"\0"


def sibling_id(leg_id: bytes, index: int, *, is_last: bool = False) -> bytes:
    """Return the payment ID of the leg at ``index`` in the group of another leg."""
    return leg_id[:_STEM_BYTES] + bytes([index | _LAST * is_last])


def list_leg_ids(key_id: bytes, count: int) -> list[bytes]:
    """Return the payment IDs of a group's ``count`` legs, in order."""
    first = first_leg_id(key_id)
    return [sibling_id(first, index, is_last=index == count - 1) for index in range(count)]


def is_leg_id(payment_id: bytes) -> bool:
    """Return whether a 16-byte payment ID belongs to a leg."""
    # Every payment is tested, and the version spares nearly all of them the checksum.
    return payment_id[6] >> 4 == 8 and payment_id[:_STEM_BYTES] == _stem(payment_id[:_HASH_BYTES])


def leg_index(leg_id: bytes) -> int:
    """Return a leg's position in its group, counted from 0."""
    return leg_id[-1] & ~_LAST


def is_last_leg(leg_id: bytes) -> bool:
    """Return whether no leg follows this one in its group."""
    return leg_id[-1] >= _LAST


def is_whole_group(leg_ids: Sequence[bytes]) -> bool:
    """Return whether these are the IDs of all legs of one group, in order."""
    last = len(leg_ids) - 1
    return last > 0 and all(
        leg_id == sibling_id(leg_ids[0], index, is_last=index == last) for index, leg_id in enumerate(leg_ids)
    )


def format_group_id(leg_id: bytes, payer: str) -> str:
    """Return the public ID of the group of any leg. It is unique in the cluster, and does not reveal the key."""
    first = format_transaction_id(sibling_id(leg_id, 0), payer)
    return GROUP_ID_PREFIX + first.removeprefix(TRANSACTION_ID_PREFIX)


def parse_group_id(text: str) -> tuple[bytes, str] | None:
    """Return the first leg's payment ID and the payer that a group ID encodes, or None if it is not valid."""
    key = parse_transaction_id(TRANSACTION_ID_PREFIX + text.removeprefix(GROUP_ID_PREFIX))
    return key if key and is_leg_id(key[0]) and format_group_id(*key) == text else None


def _stem(hashed: bytes) -> bytes:
    return hashed + sha256(hashed).digest()[: _STEM_BYTES - _HASH_BYTES]
