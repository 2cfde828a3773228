"""Password hashes, and the policy for new passwords."""

import pytest
from cryptography.hazmat.primitives.kdf.argon2 import Argon2id

from nodes.security.passwords import (
    dummy_hash,
    hash_password,
    validate_new_password,
    validate_password_hash,
    verify_password,
)

HASH = "$argon2id$v=19$m=19456,t=2,p=1$wV9m2hG5t8z0MFeuJRJ9jQ$8KJA8D0n+nCcOBOeNjxd1ib1X7d+fii+tOVuEsCnBoU"
CONTEXT_WORDS = ("alice", "hdfc", "icici")


def test_only_the_correct_password_matches_its_salted_hash():
    hashed = validate_password_hash(hash_password("alice123"))
    assert verify_password("alice123", hashed)
    assert not verify_password("alice124", hashed)
    assert not verify_password("", hashed)
    assert hashed != hash_password("alice123")


def test_an_accented_letter_matches_however_it_was_typed():
    assert verify_password("cafe\u0301", hash_password("caf\u00e9"))


def test_a_malformed_hash_matches_nothing():
    assert not verify_password("alice123", "alice123")
    assert not verify_password("alice123", hash_password("alice123")[:-2])


def test_a_dummy_hash_costs_the_same_and_matches_nothing():
    hashed = hash_password("alice123")
    dummy = validate_password_hash(dummy_hash(hashed))
    assert (dummy.split("$")[:4], len(dummy)) == (hashed.split("$")[:4], len(hashed))
    assert not verify_password("alice123", dummy)


@pytest.mark.parametrize("text", ["", "a\0b", "x" * 129])
def test_an_invalid_password_is_not_hashed(text):
    with pytest.raises(ValueError, match="1 to 128 characters"):
        hash_password(text)


@pytest.mark.parametrize(
    "text", ["password1", "Alice123alice123", "hdfc-ICICI", "payments/bank", "aaaaaaaa", "1212121212", " " * 8]
)
def test_a_common_contextual_or_repetitive_password_is_rejected(text):
    with pytest.raises(ValueError, match="easy to guess"):
        validate_new_password(text, CONTEXT_WORDS)


@pytest.mark.parametrize("text", ["8402 1736 5590", "alice climbs ladders", "~{(:;)}~"])
def test_a_strong_password_may_consist_of_any_characters(text):
    validate_new_password(text, CONTEXT_WORDS)


@pytest.mark.parametrize(
    ("invalid", "expected"),
    [
        ("", "argon2id"),
        (HASH.replace("argon2id", "argon2i"), "argon2id"),
        (HASH.replace("$v=19", "$v=16"), "argon2id"),
        (HASH.replace("m=19456,t=2", "t=2,m=19456"), "argon2id"),
        (HASH.replace("m=19456", "m=019456"), "argon2id"),
        (HASH.replace("jQ$", "jR$"), "argon2id"),  # bits beyond the last byte
        (HASH[:-1], "argon2id"),
        (HASH + "\n", "argon2id"),
        (HASH.replace("m=19456", "m=19455"), "is weaker than the minimum of m=19456,t=2"),
        (HASH.replace("t=2", "t=1"), "is weaker than"),
        (HASH.replace("J9jQ$", "J9$"), "is weaker than"),
        (HASH[: HASH.rindex("$")] + "$8KJA8D0n+nCcOBOe", "is weaker than"),
        (HASH.replace("m=19456", "m=4194304"), "costs more than"),
        (HASH.replace("t=2", "t=1000"), "costs more than"),
        (HASH.replace("p=1", "p=16"), "costs more than"),
    ],
)
def test_a_malformed_weak_or_expensive_hash_is_rejected(invalid, expected):
    with pytest.raises(ValueError, match=f"{expected}.*`cluster user hash-password`"):
        validate_password_hash(invalid)


@pytest.mark.parametrize(
    ("salt_bytes", "length", "lanes", "memory_kib"),
    [(16, 16, 4, 19459), (38, 33, 1, 19456), (39, 33, 1, 19456), (68, 68, 3, 33000)],
    ids=["shortest", "127 characters", "128 characters", "longest"],
)
def test_every_shape_of_valid_hash_can_be_verified(salt_bytes, length, lanes, memory_kib):
    argon2id = Argon2id(salt=bytes(salt_bytes), length=length, iterations=2, lanes=lanes, memory_cost=memory_kib)
    hashed = validate_password_hash(argon2id.derive_phc_encoded("grüße".encode()))
    assert verify_password("grüße", hashed)
    assert not verify_password("grüsse", hashed)
