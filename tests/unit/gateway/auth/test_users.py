"""How the gateway loads users.json, and what it reports about it."""

import json

import pytest

from nodes.common.errors import ConfigError, TransientError
from nodes.core.limits import UserLimits
from nodes.gateway.auth.users import load_users, load_users_incrementally
from nodes.security.passwords import hash_password

ALICE = {"name": "alice", "role": "customer", "password_hash": hash_password("x"), "accounts": {"HDFC": "1"}}


@pytest.fixture
def write(tmp_path):
    def write(*rows):
        path = tmp_path / "users.json"
        path.write_text(json.dumps({"users": rows}))
        return path

    return write


def test_a_world_writable_file_is_rejected(write):
    path = write(ALICE)
    assert list(load_users(path, "INR")) == ["alice"]
    path.chmod(0o646)
    with pytest.raises(ConfigError, match="can be changed by everybody: chmod o-w"):
        load_users(path, "INR")


def test_an_invalid_file_is_reported_in_one_line_and_retried_only_at_startup(write):
    path = write(ALICE | {"role": "boss", "name": "?"})
    with pytest.raises(TransientError, match=rf"^{path}: users\[0\].name: '\?' is not .* \(and 1 more\)$"):
        load_users(path, "INR")
    with pytest.raises(ConfigError) as caught:
        list(load_users_incrementally(path, "INR"))
    assert not isinstance(caught.value, TransientError)


@pytest.mark.parametrize("role", ["customer", "boss"])
def test_a_large_file_is_read_in_many_steps_whether_or_not_it_is_valid(write, role):
    path = write(*(ALICE | {"name": f"u{n}", "role": role} for n in range(3_000)))
    steps = load_users_incrementally(path, "INR")
    for _ in range(6):
        next(steps)


def test_limits_are_in_the_clusters_currency_and_may_be_zero_or_absent(write):
    path = write(ALICE | {"limits": {"per_payment": 0}}, ALICE | {"name": "bob", "limits": {"per_day": "1.5"}})
    assert [user.limits for user in load_users(path, "BHD").values()] == [
        UserLimits(per_payment_minor=0),
        UserLimits(per_day_minor=1500),
    ]


@pytest.mark.parametrize(
    ("limits", "message"),
    [
        ({"per_day": "-1"}, ".per_day: '-1' is not an amount"),
        ({"per_day": -1}, ".per_day: .* is not an amount"),
        ({"per_day": None}, ".per_day: must be an amount"),
        ({"per_payment": "1.0050"}, ".per_payment: '1.0050' has more than the 2 decimals of INR"),
        ({"daily": "1"}, ".daily: unknown key; known here: per_payment, per_day"),
        ("100", ": must be an object"),
    ],
)
def test_an_invalid_limit_is_named(write, limits, message):
    with pytest.raises(ConfigError, match=rf"users\[0\].limits{message}"):
        load_users(write(ALICE | {"limits": limits}), "INR")
