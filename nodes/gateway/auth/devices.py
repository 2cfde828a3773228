"""Device tokens, with which a browser proves that it has logged in as a user before.

The console keeps the token in a cookie. The token grants no access. It only gives the browser an allowance of its
own for wrong passwords (`login_limiter`), and a place in the hashing queue that its address does not share.

A token is ``ID.GENERATION.TAG``. The ID is random, the generation identifies the user's credentials at the time of
the login, and the tag authenticates both for that user. Nothing is stored, so every replica accepts the token. A
change of the user's credentials ends the generation, and thereby voids any tokens that a thief has collected.

Source: OWASP, Slow Down Online Guessing Attacks with Device Cookies.
"""

import hmac
import secrets
from typing import NamedTuple

from nodes.core.users.registry import User


class Device(NamedTuple):
    """The contents of an authentic device token."""

    id: str
    generation: str


class DeviceTokens:
    """Issues and verifies device tokens, with a key that is derived from ``secret``."""

    def __init__(self, secret: bytes) -> None:
        self._key = hmac.digest(secret, b"interbank device tokens", "sha256")

    def issue(self, user: User) -> str:
        """Return a new token for a browser that has just logged in as ``user``."""
        return self._encode(user.name, Device(secrets.token_hex(8), self._generation(user)))

    def verify(self, name: str, token: str) -> Device | None:
        """Return the device if the token was issued for the user ``name``. It may no longer be `is_current`."""
        device = Device(*token.rpartition(".")[0].partition(".")[::2])
        return device if token.isascii() and hmac.compare_digest(token, self._encode(name, device)) else None

    def is_current(self, device: Device, user: User) -> bool:
        """Return whether the user's credentials are still those with which the device logged in."""
        return device.generation == self._generation(user)

    def _encode(self, name: str, device: Device) -> str:
        content = f"{device.id}.{device.generation}"
        return f"{content}.{self._tag(f'token {name} {content}')}"

    def _generation(self, user: User) -> str:
        return self._tag(f"generation {user.name} {user.credential_digest}")[:16]

    def _tag(self, statement: str) -> str:
        return hmac.digest(self._key, statement.encode(), "sha256").hex()[:32]
