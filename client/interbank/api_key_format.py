"""The format of API keys, with functions that create, parse and redact them.

An API key consists of the prefix ``ibk_``, the user's name, an underscore, 192 random bits and a CRC-32 checksum.
The random bits and the checksum are written in hexadecimal.

The prefix lets secret scanners and the logging code recognize a key. The checksum lets a client detect a mistyped
key without contacting the gateway. The user's name tells the gateway which user's record to search for the key.
"""

import re
import secrets
from hashlib import sha256
from zlib import crc32

from interbank.names import fold_user, is_user_name

API_KEY_PREFIX = "ibk_"
MISSPELLED = "the API key is misspelled or incomplete: copy it again"

_KEY = re.compile(rf"({API_KEY_PREFIX}(.{{1,64}})_[0-9a-f]{{48}})([0-9a-f]{{8}})", re.ASCII)
_KEY_IN_TEXT = re.compile(rf"{API_KEY_PREFIX}[\w.-]{{1,64}}_[0-9a-f]{{16}}\w*", re.ASCII)
"""Also matches a key that is cut short or misspelled near its end, which is nearly as secret."""


def new_api_key(user: str) -> str:
    """Generate a new random API key for ``user``."""
    body = f"{API_KEY_PREFIX}{user}_{secrets.token_hex(24)}"
    return body + _checksum(body)


def user_of_api_key(key: str) -> str:
    """Return the name of the user who owns an API key.

    Raises ValueError if the key is malformed. The error message does not contain the key.
    """
    match = _KEY.fullmatch(key)
    if match is None or not is_user_name(match[2]) or _checksum(match[1]) != match[3]:
        raise ValueError(MISSPELLED)
    return match[2]


def as_api_key(user: str, secret: str) -> str | None:
    """Return the API key that ``user`` entered as a password, or None if ``secret`` does not look like a key.

    Raises ValueError if the key is malformed or belongs to another user. The error message does not contain the
    key.
    """
    if not _KEY_IN_TEXT.match(key := secret.strip()):
        return None
    if (owner := user_of_api_key(key)) != fold_user(user):
        raise ValueError(f"this API key belongs to {owner}: log in as {owner}, or use a key of {user}")
    return key


def api_key_id(key: str) -> str:
    """Return the public ID of an API key, which identifies the key in listings and in the audit log."""
    return f"key_{digest_api_key(key)[:16]}"


def contains_api_key(text: str) -> bool:
    """Return whether ``text`` contains an API key, or most of an API key."""
    return _KEY_IN_TEXT.search(text) is not None


def digest_api_key(key: str) -> str:
    """Return the SHA-256 hash that the gateway stores in place of an API key.

    A fast hash is sufficient, because a key is too long to guess.
    """
    return sha256(key.encode(errors="replace")).hexdigest()


def redact_api_keys(text: str) -> str:
    """Return ``text`` with every API key in it replaced by ``ibk_***``."""
    return _KEY_IN_TEXT.sub(f"{API_KEY_PREFIX}***", text) if API_KEY_PREFIX in text else text


def _checksum(body: str) -> str:
    return f"{crc32(body.encode()):08x}"
