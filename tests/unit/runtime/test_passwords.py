import pytest

from nodes.security.passwords import find_weakness, hash_password, is_password, make_decoy, verify_password
from nodes.security.users import parse_users


def test_only_the_right_password_matches_its_hash() -> None:
    hashed = hash_password("alice123")
    assert verify_password("alice123", hashed)
    assert not verify_password("alice124", hashed)
    assert not verify_password("", hashed)


def test_hashing_a_password_twice_gives_two_hashes() -> None:
    assert hash_password("alice123") != hash_password("alice123")


def test_a_hash_is_strong_enough_for_the_users_file() -> None:
    row = f'{{"name": "zoe", "role": "customer", "password_hash": "{hash_password("x")}"}}'
    assert parse_users(f'{{"users": [{row}]}}')[0].name == "zoe"


def test_an_accented_letter_matches_however_it_was_typed() -> None:
    assert verify_password("cafe\u0301", hash_password("caf\u00e9"))


@pytest.mark.parametrize("text", ["", "a\0b", "x" * 129])
def test_an_invalid_password_is_not_hashed(text: str) -> None:
    assert not is_password(text)
    with pytest.raises(ValueError, match="1 to 128 characters"):
        hash_password(text)


@pytest.mark.parametrize(
    "text", ["alicealice", "Alice123alice123", "hdfc-ICICI", "payments/bank", "aaaaaaaa", "1212121212", " " * 8]
)
def test_a_password_of_only_known_words_or_very_few_characters_is_too_weak(text: str) -> None:
    assert "easy to guess" in find_weakness(text, ("alice", "hdfc", "icici"))


@pytest.mark.parametrize("text", ["8402 1736 5590", "alice climbs ladders", "~{(:;)}~"])
def test_a_strong_password_may_be_made_of_anything(text: str) -> None:
    assert find_weakness(text, ("alice", "hdfc", "icici")) == ""


def test_a_broken_hash_matches_nothing() -> None:
    assert not verify_password("alice123", "alice123")
    assert not verify_password("alice123", hash_password("alice123")[:-2])


def test_a_decoy_costs_the_same_and_matches_nothing():
    hashed = hash_password("alice123")
    decoy = make_decoy(hashed)
    assert decoy.split("$")[:4] == hashed.split("$")[:4]
    assert list(map(len, decoy.split("$"))) == list(map(len, hashed.split("$")))
    assert decoy.split("$")[4:] != hashed.split("$")[4:]
    assert not verify_password("alice123", decoy)
