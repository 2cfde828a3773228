"""Password hashing with argon2id, and the policy for new passwords.

The default cost is OWASP's recommended minimum of 19 MiB and 2 passes, which takes about 20 ms on one core.
Hashing releases the GIL, so a server can run it in a thread.

Sources: RFC 9106; OWASP Password Storage Cheat Sheet; OWASP ASVS 5.0, section 6.2.
"""

import os
import re
import string
import threading
import unicodedata
from base64 import b64encode
from collections.abc import Collection
from contextlib import AbstractContextManager, nullcontext
from functools import cache
from typing import NamedTuple

from cryptography.exceptions import InvalidKey
from cryptography.hazmat.primitives.kdf.argon2 import Argon2id
from nacl.bindings import crypto_pwhash_str_verify, crypto_pwhash_STRBYTES
from nacl.exceptions import InvalidkeyError
lazy from zxcvbn.frequency_lists import FREQUENCY_LISTS


class _Cost(NamedTuple):
    memory_kib: int
    passes: int
    lanes: int

    def __str__(self) -> str:
        return f"m={self.memory_kib},t={self.passes},p={self.lanes}"


PASSWORD_RULE = "1 to 128 characters, none of them NUL"  # noqa: S105 - not a password
_LENGTH_MAX = 128
_NEW_LENGTH_MIN = 8
_DISTINCT_CHARACTERS_MIN = 4
_NON_LETTERS = string.digits + string.punctuation + string.whitespace
_CONTEXT_WORDS = frozenset({"bank", "cluster", "gateway", "money", "payment", "payments"})

_COST_MIN = _Cost(19 * 1024, 2, 1)
_COST_MAX = _Cost(256 * 1024, 16, 4)
"""The gateway verifies passwords for unauthenticated callers, so the cost is bounded."""
_CONCURRENT_KIB_MAX = 32 * 1024
_large_hash_lock = threading.Lock()
_SALT_BYTES = 16
_HASH_BYTES = 32

_DIGIT = "[A-Za-z0-9+/]"
_BASE64 = rf"(?:{_DIGIT}{{4}}){{0,22}}(?:{_DIGIT}[AQgw]|{_DIGIT}{{2}}[AEIMQUYcgkosw048])?"
"""Unpadded and canonical: no unused bit is set."""
_PHC_STRING = re.compile(
    r"\$argon2id\$v=19\$m=[1-9][0-9]{0,7},t=[1-9][0-9]{0,3},p=[1-9][0-9]?"
    rf"\$(?P<salt>{_BASE64})\$(?P<hash>{_BASE64})"
)
_HOW_TO_HASH = "create one with `cluster user hash-password`"


def is_password(text: str) -> bool:
    """Return whether ``text`` satisfies `PASSWORD_RULE`."""
    return 1 <= len(text) <= _LENGTH_MAX and "\0" not in text


def validate_new_password(password: str, context_words: Collection[str] = ()) -> None:
    """Raise ValueError if a password is too short or easy to guess. The message continues "the password ...".

    There are no composition rules. A password counts as easy to guess if it is one of the 30,000 most common
    breached passwords, or if it only repeats a few characters. The same applies if it consists only of product
    terms or of the lower-case ``context_words``, with digits and punctuation added.
    """
    if not is_password(password):
        raise ValueError(f"must be {PASSWORD_RULE}")
    if len(password) < _NEW_LENGTH_MIN:
        raise ValueError(f"must have at least {_NEW_LENGTH_MIN} characters, preferably 15")
    lowered = remainder = password.lower()
    for word in sorted(_CONTEXT_WORDS.union(context_words), key=len, reverse=True):
        remainder = remainder.replace(word, "")
    is_context_word = remainder != lowered and not remainder.strip(_NON_LETTERS)
    is_common = not _common_passwords().isdisjoint((lowered, lowered.strip(_NON_LETTERS)))
    if is_context_word or is_common or len(set(lowered)) < _DISTINCT_CHARACTERS_MIN:
        raise ValueError("is easy to guess; use several unrelated words")


def hash_password(password: str, like: str = "") -> str:
    """Return a salted hash of ``password`` as a PHC string. Raises ValueError unless `is_password` is true.

    If an existing hash is passed as ``like``, the new hash has the same cost, so that timing cannot distinguish
    the two.
    """
    if not is_password(password):
        raise ValueError(f"a password must be {PASSWORD_RULE}")
    cost = _parse_cost(like) if like else _COST_MIN
    argon2id = Argon2id(
        salt=os.urandom(_SALT_BYTES),
        length=_HASH_BYTES,
        iterations=cost.passes,
        lanes=cost.lanes,
        memory_cost=cost.memory_kib,
    )
    with _limit_memory(like):
        return argon2id.derive_phc_encoded(_encode(password))


def verify_password(password: str, password_hash: str) -> bool:
    """Return whether ``password`` matches the hash."""
    try:
        with _limit_memory(password_hash):
            # libsodium is faster, but PyNaCl refuses hashes with an unusually long salt or digest.
            if len(password_hash) < crypto_pwhash_STRBYTES:
                crypto_pwhash_str_verify(password_hash.encode(), _encode(password))
            else:
                Argon2id.verify_phc_encoded(_encode(password), password_hash)
    except InvalidKey, InvalidkeyError:
        return False
    return True


def validate_password_hash(password_hash: str) -> str:
    """Return ``password_hash`` if it is a valid argon2id PHC string with an acceptable cost.

    Otherwise, raise a ValueError whose message does not contain the hash.
    """
    match = _PHC_STRING.fullmatch(password_hash)
    if match is None:
        raise ValueError(f"must be an argon2id hash like $argon2id$v=19$m=...; {_HOW_TO_HASH}")
    cost = _parse_cost(password_hash)
    shortest_bytes = min(_decoded_length(match["salt"]), _decoded_length(match["hash"]))
    if cost.memory_kib < _COST_MIN.memory_kib or cost.passes < _COST_MIN.passes or shortest_bytes < _SALT_BYTES:
        raise ValueError(
            f"is weaker than the minimum of {_COST_MIN} with a salt and a hash of {_SALT_BYTES} bytes each;"
            f" {_HOW_TO_HASH}"
        )
    if any(value > limit for value, limit in zip(cost, _COST_MAX, strict=True)):
        raise ValueError(f"costs more than the maximum of {_COST_MAX}; {_HOW_TO_HASH}")
    return password_hash


def dummy_hash(like: str) -> str:
    """Return a hash that matches no password, and takes as long to verify as the hash ``like``."""
    *parameters, salt, derived = like.split("$")
    random_parts = (b64encode(os.urandom(_decoded_length(part))).rstrip(b"=").decode() for part in (salt, derived))
    return "$".join((*parameters, *random_parts))


@cache
def _common_passwords() -> frozenset[str]:
    return frozenset(FREQUENCY_LISTS["passwords"])


def _limit_memory(password_hash: str) -> AbstractContextManager[object]:
    """Return a context that lets only one thread at a time compute a hash that needs much memory."""
    is_large = _PHC_STRING.fullmatch(password_hash) and _parse_cost(password_hash).memory_kib > _CONCURRENT_KIB_MAX
    return _large_hash_lock if is_large else nullcontext()


def _parse_cost(password_hash: str) -> _Cost:
    return _Cost(*(int(parameter.partition("=")[2]) for parameter in password_hash.split("$")[3].split(",")))


def _decoded_length(base64: str) -> int:
    return len(base64) * 3 // 4


def _encode(password: str) -> bytes:
    # Keyboards differ in how they compose accented letters.
    return unicodedata.normalize("NFC", password).encode("utf-8", "surrogatepass")
