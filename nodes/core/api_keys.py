"""API keys, as a user's record in the registry (`nodes.core.registry`) has them.

    active -> revoked | expired | invalidated        all final

A key is invalidated by any change of its user's password, role or status, and by the user's first passkey, as a
session is.
"""

from collections.abc import Sequence
from enum import IntEnum

from nodes.core.models import Record
from nodes.core.roles import Scope

LIFETIME_S_MAX = 3650 * 24 * 3600
ACTIVE_KEYS_MAX = 20
_KEYS_MAX = 30
"""Every change of a user stores all of the user's keys again, so the oldest that have ended are dropped."""


class KeyStatus(IntEnum):
    """Whether a key is accepted, and if not, why. The values are those of interbank.v1.ApiKeyStatus."""

    ACTIVE = 1
    REVOKED = 2
    EXPIRED = 3
    INVALIDATED = 4


class ApiKey(Record, frozen=True):
    """A key, of which only the SHA-256 is known. Times are in microseconds since 1970, and 0 if there is none."""

    digest: str
    name: str
    scopes: tuple[Scope, ...]
    credential_digest: str
    """That of its user when it was created."""
    created_at_us: int
    expires_at_us: int = 0
    daily_limit_minor: int = 0
    revoked_at_us: int = 0

    @property
    def id(self) -> str:
        """Its public name, which whoever finds the key can compute."""
        return f"key_{self.digest[:16]}"

    def status(self, credential_digest: str, now_us: int) -> KeyStatus:
        """Return its status, given its user's present ``credential_digest``."""
        if self.revoked_at_us:
            return KeyStatus.REVOKED
        if 0 < self.expires_at_us <= now_us:
            return KeyStatus.EXPIRED
        return KeyStatus.ACTIVE if credential_digest == self.credential_digest else KeyStatus.INVALIDATED


def add_key(keys: Sequence[ApiKey], new: ApiKey) -> tuple[ApiKey, ...] | None:
    """Return a user's keys, oldest first, with a new one. Return None if `ACTIVE_KEYS_MAX` are active."""
    ended = [each for each in keys if each.status(new.credential_digest, new.created_at_us) != KeyStatus.ACTIVE]
    if len(keys) - len(ended) >= ACTIVE_KEYS_MAX:
        return None
    dropped = ended[: max(0, len(keys) + 1 - _KEYS_MAX)]
    return (*(each for each in keys if each not in dropped), new)


def keep_revocations(keys: Sequence[ApiKey], others: Sequence[ApiKey]) -> tuple[ApiKey, ...]:
    """Return ``keys`` with every revocation that ``others``, from another record of their user, know of.

    An unrevoked key that only ``others`` have is left out: it may have been revoked, and dropped since.
    """
    merged = {each.digest: each for each in keys}
    for other in others:
        if other.revoked_at_us and not (other.digest in merged and merged[other.digest].revoked_at_us):
            merged[other.digest] = other
    return tuple(merged.values())


def describe_keys(old: Sequence[ApiKey], new: Sequence[ApiKey]) -> list[str]:
    """Return what has happened to each key that differs, for people."""
    return [
        f"API key {each.id} {'revoked' if each.revoked_at_us else 'created'}" for each in new if each not in old
    ]
