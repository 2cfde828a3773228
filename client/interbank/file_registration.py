"""The IDs, hashes and limits with which the client and the gateway recognize the rows of a payment file."""

from functools import lru_cache
from hashlib import sha256
from typing import NamedTuple
from uuid import UUID

from interbank.group_ids import first_leg_id, sibling_id

FILE_HASHES_MAX, FILE_ROWS_MAX, FILE_IDS_MAX = 100_000, 20_000, 1000
"""The most ``payment_hashes``, ``rows`` and ``end_to_end_ids`` in one ``RegisterFileRequest``."""
FILE_LEASE_S = 15
"""How long after a file's latest registration the gateway keeps other files from paying its rows."""


def file_payment_id(user: str, name: str, position: int) -> str:
    """Return the payment ID for the payment at ``position`` in a user's file.

    The ID is a version 8 UUID that ends with the position, so the IDs of one file are adjacent in a database
    index.
    """
    return f"{_id_prefix(user, name)}{position:08x}"


class FileIds(NamedTuple):
    """The payment IDs of a user's file. ``legs`` is its number of rows if it is paid as a group, or else 0."""

    user: str
    name: str
    legs: int = 0

    @property
    def group_key(self) -> str:
        """The ID of the first ordinary row, so that the gateway can never make both that row and the group."""
        return file_payment_id(self.user, self.name, 0)

    def of(self, position: int) -> str:
        """Return the payment ID of the row at ``position``."""
        if not self.legs:
            return file_payment_id(self.user, self.name, position)
        first = first_leg_id(UUID(self.group_key).bytes)
        return str(UUID(bytes=sibling_id(first, position, is_last=position == self.legs - 1)))


@lru_cache(maxsize=16)
def _id_prefix(user: str, name: str) -> str:
    digest = bytearray(sha256(f"{user}\0{name}".encode()).digest()[:16])
    digest[6], digest[8] = digest[6] & 0x0F | 0x80, digest[8] & 0x3F | 0x80
    return str(UUID(bytes=bytes(digest)))[:-8]


def is_end_to_end_id(text: str) -> bool:
    """Return whether a text identifies a payment, unlike the placeholder of ISO 20022."""
    return text.replace(" ", "").upper() not in ("", "NOTPROVIDED")


def hash_payment(payee_account: str, amount_minor: int, end_to_end_id: str) -> int:
    """Return a payment's item of ``RegisterFileRequest.payment_hashes``, which is 0 without an end-to-end ID."""
    return _hash(f"{payee_account}\0{amount_minor}\0{end_to_end_id}") if is_end_to_end_id(end_to_end_id) else 0


def hash_transfer(payee_account: str, amount_minor: int) -> int:
    """Return a payment's ``FileRow.transfer_hash``."""
    return _hash(f"{payee_account}\0{amount_minor}")


def hash_memo(memo: str, creditor_reference: str) -> int:
    """Return a payment's ``FileRow.memo_hash``."""
    return _hash("".join((memo or creditor_reference).casefold().split()))


def _hash(text: str) -> int:
    return int.from_bytes(sha256(text.encode()).digest()[:8])
