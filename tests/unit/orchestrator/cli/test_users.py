"""`cluster user` hashes passwords, and edits the users.json of a stopped cluster."""

import json
import stat
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import MagicMock

import pytest
from click.testing import CliRunner

from interbank import Unavailable
from nodes.security import passwords
from nodes.security.passwords import verify_password
from orchestrator.admin.users import is_running, write_user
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


def test_adding_a_user_keeps_the_other_entries_and_the_mode_and_says_when_it_takes_effect(users):
    [alice] = json.loads(users.read_text())["users"]
    output = invoke(users, "add Frank --account hdfc --account SBI=1,500").output
    kept, frank = json.loads(users.read_text())["users"]
    assert (kept, "10.10" in users.read_text(), stat.S_IMODE(users.stat().st_mode)) == (alice, True, 0o640)
    assert verify_password(PASSWORD, frank.pop("password_hash"))
    assert frank == {"name": "frank", "role": "customer", "accounts": {"HDFC": "0.00", "SBI": "1,500.00"}}
    assert "takes effect at `cluster up`" in output


def test_a_user_is_disabled_enabled_and_given_a_password_that_the_list_does_not_show(users):
    for command, status in ("disable", "disabled"), ("passwd", "disabled"), ("enable", "enabled"):
        assert invoke(users, f"{command} alice").exit_code == 0
        listed = json.loads(invoke(users, "ls -o json").output)["users"]
        limits = {"per_payment_minor": None, "per_day_minor": None, "passkeys": None, "merchant": None}
        limits |= {"display_name": ""}
        assert listed == [{"name": "alice", "role": "customer", "status": status, "banks": ["HDFC"], **limits}]
    assert json.loads(users.read_text())["users"][0]["disabled_at"], "a gateway that was down learns of it"
    assert verify_password(PASSWORD, json.loads(users.read_text())["users"][0]["password_hash"])


@pytest.mark.parametrize(
    ("command", "password", "error"),
    [
        ("add ALICE", PASSWORD, "alice is already in users.json"),
        ("add fr@nk", PASSWORD, "not a valid name"),
        ("add frank --account AXIS", PASSWORD, "must be one of HDFC, SBI"),
        ("add frank --account HDFC --account hdfc", PASSWORD, "only once"),
        ("add frank --account HDFC=-1", PASSWORD, "--account"),
        ("add zaphod", "zaphod2026", "easy to guess"),
        ("set alice --per-day 5", "", "the cluster is not running"),
        ("set alice --merchant Shop --per-day 5", "", "the cluster is not running"),
        ("set alice --merchant Shop --origin https://a.example/", "", "an origin: https://a.example"),
        ("set alice --origin https://a.example", "", "--origin needs --merchant"),
        ("set alice --merchant Shop --no-merchant", "", "either"),
        ("set alice --no-merchant", "", "the gateway would see no change"),
        ("add frank --role auditor --merchant Shop", PASSWORD, "only a customer"),
        ("passwd frank", PASSWORD, "there is no user frank"),
    ],
)
def test_a_refused_change_leaves_the_file_alone(users, command, password, error):
    before = users.read_bytes()
    result = invoke(users, command, password)
    assert error in f"{result.output}{result.exception}"
    assert (result.exit_code != 0, users.read_bytes()) == (True, before)


def test_the_name_of_another_merchant_is_not_written_to_the_file(users):
    assert invoke(users, "set alice --merchant Shop").exit_code == 0
    before = users.read_bytes()
    assert "alice" in str(invoke(users, "add frank --merchant SHOP").exception)
    assert users.read_bytes() == before


def test_a_merchant_is_added_changed_listed_and_removed(users):
    for command, merchant in (
        ("add frank --merchant Shop", {"name": "Shop", "origins": []}),
        (
            "set frank --merchant Books --origin https://a.example",
            {"name": "Books", "origins": ["https://a.example"]},
        ),
    ):
        assert invoke(users, command).exit_code == 0
        assert json.loads(invoke(users, "ls frank -o json").output)["users"][0]["merchant"] == merchant
    assert invoke(users, "ls frank -o wide").output.split()[-5:] == ["Books", "-", "-", "-", "https://a.example"]
    assert invoke(users, "set frank --no-merchant").exit_code == 0
    assert "merchant" not in users.read_text()


def test_concurrent_changes_all_count(users):
    config, fields = load_config(users.with_name("cluster.yaml")), {"role": "auditor", "password_hash": HASH}
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(lambda number: write_user(config, f"u{number}", fields, is_new=True), range(8)))
    assert len(json.loads(users.read_text())["users"]) == 9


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


def test_a_short_password_is_rejected():
    result = CliRunner().invoke(hash_password, input="bob1234\n")
    assert (result.exit_code, "at least 8 characters" in result.output) == (1, True)


def test_an_empty_input_is_rejected():
    result = CliRunner().invoke(hash_password)
    assert (result.exit_code, "password" in result.output) == (1, True)


def test_while_a_cluster_that_has_served_is_down_a_reset_must_be_told_to_keep_the_mandates(users):
    (users.parent / "logs").mkdir()
    (users.parent / "logs/has-served").touch()
    before = users.read_text()
    assert (invoke(users, "passwd alice").exit_code, users.read_text()) == (1, before)
    assert invoke(users, "passwd alice --keep-mandates").exit_code == 0
    assert users.read_text() != before


@pytest.mark.slow
def test_a_stopped_cluster_counts_as_running_while_a_gateway_on_another_host_responds(users, monkeypatch):
    gateway = "{replicas: [a:1, {address: b:1, runs: elsewhere}], database: 'postgresql://u@db/gateway'}"
    users.with_name("cluster.yaml").write_text(f"gateway: {gateway}\nbanks: {{HDFC: {{address: a:2}}}}")
    list(ensure_certificates(config := load_config(users.with_name("cluster.yaml"))))
    monkeypatch.setattr(
        "orchestrator.admin.users.connect_gateway", MagicMock(side_effect=[MagicMock(), Unavailable("down")])
    )
    assert [is_running(config), is_running(config)] == [True, False]
