"""Passkeys, as stored in a user's record in the `registry`, and the transaction digest that they sign."""

from collections.abc import Sequence
from hashlib import sha256
from ipaddress import ip_address
from urllib.parse import urlsplit

from msgspec import json
from msgspec.structs import replace

from nodes.core.mandates import without_start
from nodes.core.models import Record, Transaction

PASSKEYS_MAX = 10
"""The maximum number of passkeys per user. Every change to a user stores all of the user's passkeys again."""
CREDENTIAL_CHARACTERS_MAX = 8192
"""The maximum length of a browser's WebAuthn response.

It is large enough for the longest credential ID with an RSA key, and small enough to be sent as gRPC metadata.
"""


class Passkey(Record, frozen=True):
    """The public part of a passkey. ``created_at_us`` is in microseconds since 1970."""

    credential: bytes
    """The credential's ID and public key, encoded as WebAuthn attested credential data."""
    host: str
    """The WebAuthn relying party ID, which is the host name of the console where the passkey was added."""
    name: str
    created_at_us: int

    @property
    def id(self) -> str:
        """The ID that identifies the passkey in requests and in the audit log."""
        return f"pk_{sha256(self.credential).hexdigest()[:16]}"


def passkey_host(origin: str) -> str:
    """Return the `Passkey.host` for an origin such as ``https://pay.example.org``.

    The result is empty if the origin's host is an IP address, which cannot be used with passkeys.
    """
    host = urlsplit(origin).hostname or ""
    try:
        ip_address(host)
    except ValueError:
        return host
    return ""


def digest_transaction(transaction: Transaction) -> bytes:
    """Return the digest that the initiator's passkey signs: the SHA-256 of everything that was requested.

    The digest covers the kind, the payment ID, both accounts, the amount, the currency, the reference and a
    mandate's terms, as well as any field that is added in the future. It omits an authorization's deadline and a
    mandate's start time, because they differ each time the gateway receives the request. The requested duration
    and period are covered instead.

    Source: Commission Delegated Regulation (EU) 2018/389, article 5, which calls this dynamic linking.
    """
    return sha256(b"transaction " + json.encode(replace(without_start(transaction), expires_at_us=0))).digest()


def describe_passkeys(old: Sequence[Passkey], new: Sequence[Passkey]) -> list[str]:
    """Return a human-readable description of each passkey that was added, renamed or removed."""
    old_ids, new_ids = ({passkey.id for passkey in passkeys} for passkeys in (old, new))
    return [
        *(f"passkey {passkey.id} removed" for passkey in old if passkey.id not in new_ids),
        *(
            f"passkey {passkey.id} {'renamed' if passkey.id in old_ids else 'added'}"
            for passkey in new
            if passkey not in old
        ),
    ]
