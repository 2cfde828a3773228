"""users.json is read with the banks and the currency of cluster.yaml."""

import json

import pytest

from nodes.common.errors import ConfigError
from nodes.security.passwords import hash_password
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import ClusterFolder
from orchestrator.config.users import read_users

HASH = hash_password("secret")


@pytest.fixture
def folder(tmp_path):
    banks = "banks:\n  HDFC: {address: localhost:1001}\n  SBI: {address: localhost:1002}\n"
    (tmp_path / "cluster.yaml").write_text(banks)
    return ClusterFolder(tmp_path)


def read(folder, *opened):
    users = [
        {"name": name, "role": "customer", "password_hash": HASH, "accounts": balances}
        for name, balances in opened
    ]
    (folder.root / "users.json").write_text(json.dumps({"users": users}))
    return read_users(load_config(folder.config))


def test_opening_balances_are_in_minor_units(folder):
    users = read(folder, ("alice", {"HDFC": "5,000.00", "SBI": "1"}), ("bob", {"HDFC": "0.05"}))
    assert [user.accounts for user in users] == [{"HDFC": 500_000, "SBI": 100}, {"HDFC": 5}]


def test_an_account_at_an_unknown_bank_is_rejected(folder):
    with pytest.raises(ConfigError) as caught:
        read(folder, ("alice", {"HDFC": "1", "ICICI": "1"}), ("bob", {"AXIS": "1"}))
    [first, second] = str(caught.value).splitlines()
    assert first.startswith(
        "users.json: alice has an account at ICICI, which is not a bank in cluster.yaml: correct"
    )
    assert second.startswith("users.json: bob has an account at AXIS, which")


def test_every_error_is_named_with_its_path(folder):
    with pytest.raises(ConfigError) as caught:
        read(folder, ("al ice", {"HDFC": "1"}), ("bob", {"HDFC": None}))
    assert [line.split(": ")[1] for line in str(caught.value).splitlines()] == [
        "users[0].name",
        "users[1].accounts.HDFC",
    ]


def test_of_thousands_of_errors_a_hundred_are_listed_and_the_rest_counted(folder):
    with pytest.raises(ConfigError, match=r" \(and 1,900 more\)$") as caught:
        read(folder, *((f"user-{number}", {"HDFC": None}) for number in range(2_000)))
    assert len(str(caught.value).splitlines()) == 100


@pytest.mark.parametrize(("content", "message"), [(None, "is missing"), (b"\xff", "is not UTF-8 text")])
def test_an_unreadable_file_is_named(folder, content, message):
    if content is not None:
        (folder.root / "users.json").write_bytes(content)
    with pytest.raises(ConfigError, match=rf"users\.json: .*{message}"):
        read_users(load_config(folder.config))


@pytest.mark.parametrize("key", ["password", "password_hash"])
def test_a_plain_password_is_not_repeated_and_its_error_names_the_user_and_the_commands(folder, key):
    bob = {"name": "bob", "role": "customer", "password_hash": HASH, key: "violet ladder"}
    (folder.root / "users.json").write_text(json.dumps({"users": [bob]}))
    with pytest.raises(ConfigError, match=rf"{key}: .*hash-password.*cluster apply.*bob") as caught:
        read_users(load_config(folder.config))
    assert "violet" not in str(caught.value)
