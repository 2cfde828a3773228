"""Passwords: argon2id at the lowest cost that OWASP recommends, 19 MiB and 2 passes, about 20 ms on a core.

Hashing and verifying release the interpreter's lock for that time. So a server does both on threads, but on few of
them, since each also takes that memory.

Source: RFC 9106; OWASP Password Storage Cheat Sheet; OWASP ASVS 5.0, 6.2.
"""

import os
import string
import unicodedata
from base64 import b64encode
from collections.abc import Collection
from functools import cache

from cryptography.exceptions import InvalidKey
from cryptography.hazmat.primitives.kdf.argon2 import Argon2id

from nodes.security.users import MEMORY_KIB_MIN, PASSES_MIN

PASSWORD_RULE = "1 to 128 characters, none of them NUL"  # noqa: S105 - a rule for people
_PASSWORD_MAX = 128
_NEW_PASSWORD_MIN = 8
_NO_LETTERS = string.digits + string.punctuation + string.whitespace
_DIFFERENT_MIN = 4
_OUR_WORDS = frozenset({"bank", "cluster", "gateway", "money", "payment", "payments"})


def is_password(text: str) -> bool:
    """Return whether ``text`` can be a password (`PASSWORD_RULE`)."""
    return 1 <= len(text) <= _PASSWORD_MAX and "\0" not in text


def find_weakness(password: str, words: Collection[str] = ()) -> str:
    """Return what is wrong with a new password, empty if nothing is; ``words`` are names of its user.

    Any characters will do if the password is long enough and not among the first guesses of an attacker. Those are
    the 30,000 most common ones from breaches, repetitions of a few characters, and ``words`` or our own words,
    with or without digits and punctuation around them.
    """
    if not is_password(password):
        return f"must be {PASSWORD_RULE}"
    if len(password) < _NEW_PASSWORD_MIN:
        return f"must have at least {_NEW_PASSWORD_MIN} characters, preferably 15"
    whole = password.lower()
    left = whole
    for word in sorted(_OUR_WORDS.union(words), key=len, reverse=True):
        left = left.replace(word, "")
    is_known = left != whole and not left.strip(_NO_LETTERS)
    is_common = not _common_passwords().isdisjoint((whole, whole.strip(_NO_LETTERS)))
    if is_known or is_common or len(set(whole)) < _DIFFERENT_MIN:
        return "is easy to guess; use several unrelated words"
    return ""


@cache
def _common_passwords() -> frozenset[str]:
    from zxcvbn.frequency_lists import FREQUENCY_LISTS  # noqa: PLC0415 - few need it, and it takes 40 ms

    return frozenset(FREQUENCY_LISTS["passwords"])


def hash_password(password: str, like: str = "") -> str:
    """Return a newly salted hash for the users file, in PHC form; ValueError if this cannot be a password.

    If the hash ``like`` is given, the new one costs as much to verify: timing must not tell them apart.
    """
    if not is_password(password):
        raise ValueError(f"a password must be {PASSWORD_RULE}")
    memory_kib, passes, lanes = _read_costs(like) if like else (MEMORY_KIB_MIN, PASSES_MIN, 1)
    argon2id = Argon2id(salt=os.urandom(16), length=32, iterations=passes, lanes=lanes, memory_cost=memory_kib)
    return argon2id.derive_phc_encoded(_encode(password))


def _read_costs(password_hash: str) -> tuple[int, int, int]:
    memory_kib, passes, lanes = (int(cost[2:]) for cost in password_hash.split("$")[3].split(","))
    return memory_kib, passes, lanes


def verify_password(password: str, password_hash: str) -> bool:
    """Return whether this is the password that was hashed."""
    try:
        Argon2id.verify_phc_encoded(_encode(password), password_hash)
    except InvalidKey:
        return False
    return True


def make_decoy(password_hash: str) -> str:
    """Return a hash that no password matches but that takes as long to verify: cost and lengths are the same."""
    *costs, salt, derived = password_hash.split("$")
    return "$".join((*costs, _random_like(salt), _random_like(derived)))


def _random_like(text: str) -> str:
    """Return as many random bytes as ``text`` encodes, in base64 without padding."""
    return b64encode(os.urandom(len(text) * 3 // 4)).rstrip(b"=").decode()


def _encode(password: str) -> bytes:
    # Keyboards differ in how they compose an accent. The password is the same.
    return unicodedata.normalize("NFC", password).encode("utf-8", "surrogatepass")
