"""API keys, as they are stored in a user's record in the registry (`nodes.core.users.registry`).

A key is active until it is revoked, expires or is invalidated. All three changes are permanent.

Like a session, a key is invalidated when its user's password, role or status changes, and when the user adds their
first passkey. The exception is `nodes.core.users.changes.lock`, which suspends the key until the user is enabled.

A stall's till is a key with the scope `Scope.TILL`. It replaces its pairing code, which is a short-lived key with
the scope `Scope.PAIRING`.
"""

from collections.abc import Sequence
from enum import IntEnum

from nodes.core.models import Record
from nodes.core.roles import Scope

LIFETIME_S_MAX = 3650 * 24 * 3600
PAIRING_LIFETIME_S_MAX = 600
ACTIVE_KEYS_MAX = 20
_KEYS_MAX = 30
"""The maximum number of keys that are stored for a user, including inactive keys.

Every change to a user stores all of the user's keys again, so the oldest inactive keys are dropped.
"""


class KeyStatus(IntEnum):
    """Whether an API key is accepted and, if it is not, why. The values match interbank.v1.ApiKeyStatus."""

    ACTIVE = 1
    REVOKED = 2
    EXPIRED = 3
    INVALIDATED = 4


class ApiKey(Record, frozen=True):
    """An API key.

    Only the SHA-256 digest of the key is stored. Times are in microseconds since 1970, and are 0 if they do not
    apply.
    """

    digest: str
    name: str
    scopes: tuple[Scope, ...]
    credential_digest: str
    """The user's ``credential_digest`` at the time when the key was created."""
    created_at_us: int
    expires_at_us: int = 0
    daily_limit_minor: int = 0
    revoked_at_us: int = 0

    @property
    def id(self) -> str:
        """The key's public ID.

        It is derived from the digest, so anyone who finds a leaked key can calculate it.
        """
        return f"key_{self.digest[:16]}"

    def status(self, credential_digest: str, now_us: int) -> KeyStatus:
        """Return the key's status, given the current ``credential_digest`` of its user."""
        if self.revoked_at_us:
            return KeyStatus.REVOKED
        if 0 < self.expires_at_us <= now_us:
            return KeyStatus.EXPIRED
        return KeyStatus.ACTIVE if credential_digest == self.credential_digest else KeyStatus.INVALIDATED


def add_key(keys: Sequence[ApiKey], new: ApiKey) -> tuple[ApiKey, ...] | None:
    """Return a user's keys, oldest first, with ``new`` added.

    Return None if the user already has `ACTIVE_KEYS_MAX` active keys.
    """
    ended = [key for key in keys if key.status(new.credential_digest, new.created_at_us) != KeyStatus.ACTIVE]
    if len(keys) - len(ended) >= ACTIVE_KEYS_MAX:
        return None
    dropped = ended[: max(0, len(keys) + 1 - _KEYS_MAX)]
    return (*(key for key in keys if key not in dropped), new)


def describe_keys(old: Sequence[ApiKey], new: Sequence[ApiKey]) -> list[str]:
    """Return a human-readable description of each key that was created or revoked between ``old`` and ``new``."""
    return [f"API key {key.id} {'revoked' if key.revoked_at_us else 'created'}" for key in new if key not in old]
