"""Activation links, with which users choose their own password or passkey.

A link contains a token. If a second operator approved the link, the user also needs an activation code. The
registry stores one hash over both, so neither secret can be tested without the other. The token contains the
user's name, so that the gateway needs no index of tokens.

A link is void once it has expired, a newer link has been issued, or the user's credentials, role or status have
changed (`nodes.core.users.changes.stamp`). Using the link is such a change.

Sources: the OWASP Forgot Password Cheat Sheet, and Crockford's Base 32 for the code.
"""

import hmac
from base64 import b32decode, b32encode
from dataclasses import dataclass, field
from hashlib import sha256

from nodes.core.models import Record

LIFETIME_DAYS = 7
_SECRET_BYTES = 20
_CODE_LENGTH = 10
RANDOM_BYTES = _SECRET_BYTES + _CODE_LENGTH
_WITH_CODE, _WITHOUT_CODE = "c", "a"
_CODE_ALPHABET = "0123456789ABCDEFGHJKMNPQRSTVWXYZ"
_CODE_FOLDING = str.maketrans("OIL", "011", "- ")


class Activation(Record, frozen=True):
    """What the registry stores about a user's activation link."""

    digest: str
    expires_at_us: int
    keeps_mandates: bool = False
    """Whether the mandates that the user has granted stay active when the link is used."""
    is_mailed: bool = False
    """Whether the link is mailed (`nodes.core.users.mail`). It then has no digest, and lasts from its sending."""

    def accepts(self, token: str, code: str, now_us: int) -> bool:
        """Return whether the token and the code are correct, and the link has not expired."""
        return hmac.compare_digest(self.digest, _digest(token, code)) and now_us < self.expires_at_us


@dataclass(frozen=True, slots=True)
class Link:
    """A new activation link. ``code`` is empty if the link needs none."""

    token: str = field(repr=False)
    code: str = field(repr=False)
    activation: Activation


def new_link(name: str, random: bytes, now_us: int, *, has_code: bool) -> Link:
    """Return a link for the user ``name``. ``random`` must contain `RANDOM_BYTES` secret random bytes."""
    assert len(random) == RANDOM_BYTES
    token = encode_token(_WITH_CODE if has_code else _WITHOUT_CODE, random[:_SECRET_BYTES], name)
    letters = "".join(_CODE_ALPHABET[byte % len(_CODE_ALPHABET)] for byte in random[_SECRET_BYTES:])
    code = f"{letters[:5]}-{letters[5:]}" if has_code else ""
    return Link(token, code, Activation(_digest(token, code), now_us + LIFETIME_DAYS * 86_400_000_000))


def encode_token(prefix: str, secret: bytes, name: str) -> str:
    """Return the token for a user. The letter ``prefix`` tells its kind."""
    assert len(secret) == _SECRET_BYTES
    # Only letters and digits, because mail programs cut trailing punctuation from a link.
    return prefix + b32encode(secret + name.encode()).decode().rstrip("=").lower()


def decode_token(token: str) -> bytes:
    """Return a token's secret followed by its user's name, or no bytes if the token is malformed."""
    body = token[1:256]
    try:
        return b32decode(body + "=" * (-len(body) % 8), casefold=True)
    except ValueError:
        return b""


def needs_code(token: str) -> bool:
    """Return whether a page must ask for an activation code. The token is not verified."""
    return token.startswith(_WITH_CODE)


def claimed_user(token: str) -> str:
    """Return the unverified user name in a token, or an empty string if the token is malformed."""
    try:
        return decode_token(token)[_SECRET_BYTES:].decode()
    except ValueError:
        return ""


def _digest(token: str, code: str) -> str:
    return hmac.new(
        sha256(token.encode()).digest(), code.upper().translate(_CODE_FOLDING).encode(), sha256
    ).hexdigest()
