"""`cluster user` hashes passwords, and refuses to work on a stopped cluster."""

from unittest.mock import MagicMock

import pytest
from click.testing import CliRunner

from interbank import Unavailable
from nodes.security import passwords
from nodes.security.passwords import verify_password
from orchestrator.admin.registry.users import is_running
from orchestrator.cli.users import hash_password, user
from orchestrator.config.cluster_yaml import load_config
from orchestrator.pki.certificates import ensure_certificates

PASSWORD = "correct horse battery"
HASH = passwords.hash_password("an earlier password")


@pytest.fixture
def users(tmp_path):
    banks = "banks: {HDFC: {address: localhost:1001}, SBI: {address: sbi.example.org:1002, runs: elsewhere}}"
    (tmp_path / "cluster.yaml").write_text(f"gateway: {{address: gateway.example.org:1000}}\n{banks}\n")
    entry = f'"name": "Alice", "role": "customer", "password_hash": "{HASH}", "accounts": {{"HDFC": 10.10}}'
    (tmp_path / "users.json").write_text(f'{{"users": [{{{entry}}}]}}')
    (tmp_path / "users.json").chmod(0o640)
    return tmp_path / "users.json"


def invoke(users, command, password=PASSWORD):
    return CliRunner().invoke(user, [*command.split(), "-f", str(users.with_name("cluster.yaml"))], input=password)


@pytest.mark.parametrize(
    ("command", "password", "error"),
    [
        ("add ALICE", PASSWORD, "cluster up"),
        ("ls", "", "cluster up"),
        ("disable alice", "", "cluster up"),
        ("enable alice", "", "cluster up"),
        ("add fr@nk", PASSWORD, "not a valid name"),
        ("add frank --account AXIS", PASSWORD, "must be one of HDFC, SBI"),
        ("add frank --account HDFC --account hdfc", PASSWORD, "only once"),
        ("add frank --account HDFC=-1", PASSWORD, "--account"),
        ("set alice --per-day 5", "", "the cluster is not running"),
        ("set alice --merchant Shop --per-day 5", "", "the cluster is not running"),
        ("add zoe --merchant Shop --origin https://a.example/", "", "an origin: https://a.example"),
        ("add zoe --origin https://a.example", "", "also give --merchant"),
        ("set alice --origin https://a.example --no-origins", "", "either"),
        ("set alice --no-cashier --no-merchant", "", "either"),
        ("set alice --merchant Shop --no-merchant", "", "either"),
        ("passwd alice", "", "cluster up"),
    ],
)
def test_a_refused_change_leaves_the_file_alone(users, command, password, error):
    before = users.read_bytes()
    result = invoke(users, command, password)
    assert error in f"{result.output}{result.exception}"
    assert (result.exit_code != 0, users.read_bytes()) == (True, before)


def test_the_new_password_is_hashed_and_not_the_one_in_the_environment(monkeypatch):
    monkeypatch.setenv("CLUSTER_PASSWORD", "alice123")
    result = CliRunner().invoke(hash_password, input="new secret\n")
    assert verify_password("new secret", result.output.strip())


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_password_from_windows_is_the_same_password(tmp_path, encoding):
    content = "žluťoučký kůň\r\n".encode(encoding)
    (tmp_path / "password").write_bytes(content)
    for arguments in ([], ["--password-file", str(tmp_path / "password")]):
        result = CliRunner().invoke(hash_password, arguments, input=content)
        assert verify_password("žluťoučký kůň", result.output.strip())


def test_a_password_in_a_legacy_encoding_is_rejected():
    result = CliRunner().invoke(hash_password, input="žluťoučký kůň".encode("cp1250"))
    assert "save it as UTF-8" in str(result.exception)


def test_a_password_that_resembles_the_users_name_is_rejected(users, monkeypatch):
    monkeypatch.setattr("orchestrator.admin.registry.users.is_running", lambda _: True)
    assert "easy to guess" in invoke(users, "add zaphod", "zaphod2026").output


def test_a_short_password_is_rejected():
    result = CliRunner().invoke(hash_password, input="bob1234\n")
    assert (result.exit_code, "at least 8 characters" in result.output) == (1, True)


def test_an_empty_input_is_rejected():
    result = CliRunner().invoke(hash_password)
    assert (result.exit_code, "password" in result.output) == (1, True)


@pytest.mark.slow
def test_a_stopped_cluster_counts_as_running_while_a_gateway_on_another_host_responds(users, monkeypatch):
    gateway = "{replicas: [a:1, {address: b:1, runs: elsewhere}], database: 'postgresql://u@db/gateway'}"
    users.with_name("cluster.yaml").write_text(f"gateway: {gateway}\nbanks: {{HDFC: {{address: a:2}}}}")
    list(ensure_certificates(config := load_config(users.with_name("cluster.yaml"))))
    monkeypatch.setattr(
        "orchestrator.admin.registry.users.connect_gateway",
        MagicMock(side_effect=[MagicMock(), Unavailable("down")]),
    )
    assert [is_running(config), is_running(config)] == [True, False]
