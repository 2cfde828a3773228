"""Every error in users.json is reported with its path, and without the file's secrets."""

import json
from pathlib import Path

import pytest

from nodes.common.errors import ConfigError
from nodes.core.roles import Role
from nodes.security.passwords import verify_password
from orchestrator.config.users_json import parse_users, read_users_file

SUPPLIED = Path(__file__).parents[4] / "users.json"
HASH = "$argon2id$v=19$m=19456,t=2,p=1$wV9m2hG5t8z0MFeuJRJ9jQ$8KJA8D0n+nCcOBOeNjxd1ib1X7d+fii+tOVuEsCnBoU"
ALICE = {"name": "alice", "role": "customer", "password_hash": HASH, "accounts": {"HDFC": "5,000.00"}}
BOB = {"name": "bob", "role": "customer", "password_hash": HASH}


def to_json(*rows):
    return json.dumps({"users": rows}, indent=2)


def errors(text, currency="INR"):
    with pytest.raises(ConfigError) as caught:
        parse_users(text, currency)
    return [line.removeprefix("users.json: ").partition(" (user ")[0] for line in str(caught.value).splitlines()]


def test_the_supplied_file_has_six_users_with_demo_passwords():
    users = parse_users(read_users_file(SUPPLIED), "INR")
    assert {user.name: (user.role, user.accounts) for user in users} == {
        "alice": (Role.CUSTOMER, {"HDFC": 500_000, "ICICI": 1_000_000, "SBI": 250_000}),
        "bob": (Role.CUSTOMER, {"HDFC": 300_000, "ICICI": 400_000}),
        "charlie": (Role.CUSTOMER, {"ICICI": 750_000, "SBI": 600_000}),
        "dave": (Role.OPERATOR, {}),
        "eve": (Role.AUDITOR, {}),
        "shop": (Role.CUSTOMER, {"HDFC": 0}),
    }
    assert all(verify_password(f"{user.name}123", user.password_hash) for user in users)
    assert "argon2" not in repr(users)


@pytest.mark.parametrize(
    ("number", "minor"),
    [("5000", 500_000), ("3372.7", 337_270), ("0.29", 29), ("1e3", 100_000), ("9999999999999.99", 10**15 - 1)],
)
def test_a_balance_may_be_a_json_number_and_is_read_exactly(number, minor):
    assert parse_users(to_json(ALICE).replace('"5,000.00"', number), "INR")[0].accounts == {"HDFC": minor}


@pytest.mark.parametrize(
    ("merchant", "error"),
    [
        ({}, ".name: is missing"),
        (
            {"name": "a\tb"},
            ".name: must be one line of visible characters: remove a tab",
        ),
        (
            {"name": "a", "origin": []},
            ".origin: unknown key; the valid keys here are: name, origins, cashier, float_size",
        ),
        ({"name": "a", "float_size": 5}, ": only a cashier can have a float"),
        ({"name": "a", "origins": "https://a"}, '.origins: must be a list like ["https://shop.example"]'),
        (
            {"name": "a", "origins": ["https://a/"]},
            ".origins[0]: must be written as a browser writes an origin: https://a",
        ),
        ({"name": "a", "origins": ["https://a"] * 2}, ": a merchant can have up to 16 origins, each listed once"),
    ],
)
def test_an_invalid_merchant_is_reported_with_its_path(merchant, error):
    assert errors(to_json(BOB | {"merchant": merchant})) == [f"users[0].merchant{error}"]


def test_names_are_folded():
    [user] = parse_users(to_json(ALICE | {"name": "Bob.Kumar", "accounts": {"kotak-811": "1"}}), "INR")
    assert (user.name, user.accounts) == ("bob.kumar", {"KOTAK-811": 100})


def test_a_user_can_be_disabled():
    users = [
        parse_users(to_json(ALICE | more), "INR")[0] for more in ({}, {"disabled": False}, {"disabled": True})
    ]
    assert [user.is_disabled for user in users] == [False, False, True]


def test_all_errors_are_reported_at_once():
    assert errors(
        to_json(ALICE | {"role": "boss"}, BOB, {"name": "eve", "role": "auditor"}, BOB | {"name": "BOB"})
    ) == [
        "users[0].role: must be customer, operator or auditor",
        "users[2].password_hash: is missing",
        'users[3].name: "bob" is already the name of users[1]; case is ignored',
    ]


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"name": "../x"}, "users[0].name: '../x' is not a valid name for a user"),
        ({"name": ""}, "users[0].name: '' is not a valid name for a user"),
        ({"name": "x" * 65}, "users[0].name: must be 1 to 64 characters"),
        ({"name": "\u0430lice"}, "cyrillic small letter a"),
        ({"name": "\ud800"}, "users[0].name: "),
        ({"name": None}, "users[0].name: must be a string"),
        ({"role": "Customer"}, "users[0].role: must be customer, operator or auditor"),
        ({"role": ["customer"]}, "users[0].role: must be customer, operator or auditor"),
        ({"password_hash": "alice123"}, "users[0].password_hash: "),
        ({"password_hash": 7}, "users[0].password_hash: must be a string"),
        ({"disabled": "yes"}, "users[0].disabled: must be true or false"),
        ({"disabled": 1}, "users[0].disabled: must be true or false"),
        ({"paswword_hash": "x"}, "users[0].paswword_hash: unknown key; the valid keys here are: name, role,"),
        ({"a\n\x1b": "x"}, 'users[0]["a\\n\\u001b"]: unknown key'),
        ({"\ud800": "x"}, "users[0]"),
        ({"accounts": []}, "users[0].accounts: must be an object like"),
        ({"accounts": None}, "users[0].accounts: must be an object like"),
        ({"accounts": {"H C": "1"}}, "users[0].accounts: 'H C' is not a valid name for a bank"),
        ({"accounts": {"hdfc": "1", "HDFC": "2"}}, "users[0].accounts: hdfc and HDFC are the same bank"),
        ({"accounts": {"HDFC": True}}, "users[0].accounts.HDFC: must be an amount"),
        ({"accounts": {"HDFC": float("nan")}}, "users[0].accounts.HDFC: must be an amount"),
        ({"accounts": {"HDFC": 0.1 + 0.2}}, "has more than the 2 decimals of INR"),
        ({"accounts": {"HDFC": "-1"}}, "users[0].accounts.HDFC: '-1' is not an amount"),
        ({"accounts": {"HDFC": "1.005"}}, "users[0].accounts.HDFC: '1.005' is an ambiguous amount"),
        ({"accounts": {"HDFC": "9" * 18}}, "is more than the largest amount"),
    ],
)
def test_an_invalid_field_is_reported_in_one_line(change, expected):
    [error] = errors(to_json(ALICE | change))
    assert expected in error


@pytest.mark.parametrize(
    "change",
    [{field: HASH + "!"} for field in (*ALICE, "disabled", "hash")] + [{HASH: 1}, {"accounts": {"HDFC": HASH}}],
)
def test_no_error_contains_a_password_hash(change):
    [error] = errors(to_json(ALICE | change))
    assert not any(secret[:4] in error for secret in HASH.split("$")[-2:])


@pytest.mark.parametrize(
    ("member", "path"),
    [
        ('"HDFC": "5,000.00"', "users[0].accounts.HDFC"),
        ('"role": "customer"', "users[0].role"),
        ('"users": [', "users"),
    ],
)
def test_a_duplicate_key_is_an_error(member, path):
    first = member.replace("[", "[]")
    assert errors(to_json(ALICE).replace(member, f"{first}, {member}")) == [
        f"{path}: appears twice; remove one of the two"
    ]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("[]", "must be an object"),
        ("{}", "users: is missing"),
        ('{"users": {"alice": "alice123"}}', "users: must be a list of users"),
        ('{"users": ["alice123"]}', "users[0]: must be an object"),
        ('{"users": [], "more": 1}', "more: unknown key; the valid keys here are: users"),
        ('{"users": [\n  {} {}]}', "users.json:2: column 6: not valid JSON: Expecting ',' delimiter"),
        ("[" * 100_000, "the JSON cannot be read: a number is too long, or the nesting is too deep"),
    ],
    ids=range(7),
)
def test_a_file_of_another_shape_is_rejected(text, expected):
    assert errors(text) == [expected]


def test_an_unreadable_file_is_named_with_the_remedy(tmp_path):
    path = tmp_path / "users.json"
    with pytest.raises(ConfigError, match=r"users\.json: is missing: restore the file"):
        read_users_file(path)
    with pytest.raises(ConfigError, match="cannot be read: Is a directory"):
        read_users_file(tmp_path)
    path.write_bytes(b'{"users": [\xff]}')
    with pytest.raises(ConfigError, match="not UTF-8 text in line 1"):
        read_users_file(path)


IBAN = "DE89370400440532013000"


def test_an_iban_may_be_written_in_groups():
    [user] = parse_users(to_json(ALICE | {"ibans": {"hdfc": "de89 3704 0044 0532 0130 00"}}), "INR")
    assert user.ibans == {"HDFC": IBAN}


@pytest.mark.parametrize(
    ("ibans", "error"),
    [
        ({"HDFC": IBAN}, "ibans.HDFC: is already the IBAN of alice@HDFC"),
        ({"HDFC": IBAN[:-1] + "1"}, "has wrong check digits"),
        ({"HDFC": "5,000.00"}, "is not an IBAN"),
        ({"HDFC": HASH}, "ibans.HDFC: is too long for an IBAN"),
        ({"SBI": "GB82WEST12345698765432"}, "ibans: the user has no account at SBI"),
        (IBAN, f'ibans: must be an object like {{"HDFC": "{IBAN}"}}'),
    ],
)
def test_an_iban_must_be_valid_unique_and_of_an_account(ibans, error):
    [found] = errors(to_json(ALICE | {"ibans": {"HDFC": IBAN}}, ALICE | {"name": "bob", "ibans": ibans}))
    assert found.startswith("users[1].")
    assert error in found
