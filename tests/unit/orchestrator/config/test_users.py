"""Each bank gets its own accounts from users.json, or no bank gets any."""

import json

import pytest

from nodes.common.errors import ConfigError
from nodes.security.passwords import hash_password
from orchestrator.config import users as users_module
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import ClusterFolder
from orchestrator.config.users import ensure_accounts

HASH = hash_password("secret")


@pytest.fixture
def folder(tmp_path):
    banks = "banks:\n  HDFC: {address: localhost:1001}\n  SBI: {address: localhost:1002}\n"
    (tmp_path / "cluster.yaml").write_text(banks)
    return ClusterFolder(tmp_path)


def ensure(folder, *opened):
    users = [
        {"name": name, "role": "customer", "password_hash": HASH, "accounts": balances}
        for name, balances in opened
    ]
    (folder.root / "users.json").write_text(json.dumps({"users": users}))
    ensure_accounts(load_config(folder.config))


def opened(folder, bank):
    return json.loads(folder.accounts(bank).read_text())


def test_each_bank_gets_its_own_accounts_in_minor_units(folder):
    ensure(folder, ("alice", {"HDFC": "5,000.00", "SBI": "1"}), ("bob", {"HDFC": "0.05"}))
    assert opened(folder, "HDFC") == {"currency": "INR", "accounts": {"alice": 500_000, "bob": 5}}
    assert opened(folder, "SBI") == {"currency": "INR", "accounts": {"alice": 100}}


def test_an_accounts_file_is_private_and_has_no_password_hashes(folder):
    ensure(folder, ("alice", {"HDFC": "1"}))
    assert "argon2" not in folder.accounts("HDFC").read_text()
    assert folder.accounts("HDFC").stat().st_mode & 0o077 == 0


def test_an_account_at_an_unknown_bank_is_rejected_and_nothing_is_written(folder):
    with pytest.raises(ConfigError) as caught:
        ensure(folder, ("alice", {"HDFC": "1", "ICICI": "1"}), ("bob", {"AXIS": "1"}))
    [first, second] = str(caught.value).splitlines()
    assert first.startswith(
        "users.json: alice has an account at ICICI, which is not a bank in cluster.yaml: correct"
    )
    assert second.startswith("users.json: bob has an account at AXIS, which")
    assert not folder.state.exists()


def test_every_error_is_named_with_its_path(folder):
    with pytest.raises(ConfigError) as caught:
        ensure(folder, ("al ice", {"HDFC": "1"}), ("bob", {"HDFC": None}))
    assert [line.split(": ")[1] for line in str(caught.value).splitlines()] == [
        "users[0].name",
        "users[1].accounts.HDFC",
    ]


def test_of_thousands_of_errors_a_hundred_are_listed_and_the_rest_counted(folder):
    with pytest.raises(ConfigError, match=r" \(and 1,900 more\)$") as caught:
        ensure(folder, *((f"user-{number}", {"HDFC": None}) for number in range(2_000)))
    assert len(str(caught.value).splitlines()) == 100


@pytest.mark.parametrize(("content", "message"), [(None, "is missing"), (b"\xff", "is not UTF-8 text")])
def test_an_unreadable_file_is_named(folder, content, message):
    if content is not None:
        (folder.root / "users.json").write_bytes(content)
    with pytest.raises(ConfigError, match=rf"users\.json: .*{message}"):
        ensure_accounts(load_config(folder.config))


def test_a_corrupt_accounts_file_is_replaced(folder):
    ensure(folder, ("alice", {"HDFC": "1"}))
    folder.accounts("HDFC").write_bytes(b"\xff")
    ensure(folder, ("alice", {"HDFC": "1"}))
    assert opened(folder, "HDFC")["accounts"] == {"alice": 100}


def test_an_unchanged_file_is_not_rewritten(folder, monkeypatch):
    ensure(folder, ("alice", {"HDFC": "1"}))
    written = []
    monkeypatch.setattr(users_module, "atomic_write", lambda path, _: written.append(path.name))
    ensure(folder, ("alice", {"HDFC": "2"}))
    assert written == ["HDFC.accounts.json"]
