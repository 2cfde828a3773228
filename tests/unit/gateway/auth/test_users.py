"""How the gateway loads users.json, and what it reports about it."""

import json

import pytest

from nodes.common.errors import ConfigError, TransientError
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
    assert list(load_users(path)) == ["alice"]
    path.chmod(0o646)
    with pytest.raises(ConfigError, match="can be changed by everybody: chmod o-w"):
        load_users(path)


def test_an_invalid_file_is_reported_in_one_line_and_retried_only_at_startup(write):
    path = write(ALICE | {"role": "boss", "name": "?"})
    with pytest.raises(TransientError, match=rf"^{path}: users\[0\].name: '\?' is not .* \(and 1 more\)$"):
        load_users(path)
    with pytest.raises(ConfigError) as caught:
        list(load_users_incrementally(path))
    assert not isinstance(caught.value, TransientError)


@pytest.mark.parametrize("role", ["customer", "boss"])
def test_a_large_file_is_read_in_many_steps_whether_or_not_it_is_valid(write, role):
    steps = load_users_incrementally(write(*(ALICE | {"name": f"u{n}", "role": role} for n in range(3_000))))
    for _ in range(6):
        next(steps)
