"""`cluster doctor` finds each problem and gives a remedy. It exits with 1 only if something fails."""

import errno
import json
import shlex
import socket
import ssl
import subprocess
import sys
from contextlib import closing
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import apsw
import pytest
from click.testing import CliRunner

from interbank.v1.admin_pb2 import User
from nodes.audit.unlisted import UnlistedAccount
from nodes.common.lock import file_lock
from nodes.security.passwords import hash_password
from nodes.storage.sqlite.database import configure
from nodes.telemetry.warning_codes import NodeWarning, WarningCode
from orchestrator.admin import doctor as checks
from orchestrator.admin.doctor import run_checks
from orchestrator.cli.monitoring import doctor
from orchestrator.config.cluster_yaml import load_config, parse_config
from orchestrator.config.paths import ClusterFolder
from orchestrator.config.ports import reserve_port
from orchestrator.pki.certificates import ensure_certificates
from orchestrator.pki.key_file import save_keys
from tests.support.described import node

pytestmark = pytest.mark.slow

BACKUPS = "backups: {offsite: /mnt/vault}\n"
HASH = hash_password("a long one")


@pytest.fixture(autouse=True)
def separate_disks(monkeypatch):
    monkeypatch.setattr("orchestrator.admin.storage.disks._MEMORY_TYPES", ())
    monkeypatch.setattr("orchestrator.admin.storage.disks._find_device", hash)


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """Return the folder of a cluster that was up once and has nothing wrong with it."""
    address = f"{{address: localhost:{reserve_port()}}}"
    (tmp_path / "cluster.yaml").write_text(
        f"gateway: {{address: localhost:{reserve_port()}}}\nbanks: {{HDFC: {address}}}\n{BACKUPS}alerts: {{}}\n"
    )
    (tmp_path / "alerts.secret").write_text("send_to: json://localhost\n")
    monkeypatch.setattr("orchestrator.admin.storage.recovery_risks.has_restic", lambda: True)
    write_user(tmp_path, HASH)
    folder = ClusterFolder(tmp_path)
    folder.state.mkdir(mode=0o700)
    list(ensure_certificates(load_config(folder.config)))
    save_keys(load_config(folder.config), tmp_path / "keys.tar.gz")
    return folder


def write_user(root, password_hash, bank="HDFC"):
    alice = {"name": "alice", "role": "customer", "password_hash": password_hash, "accounts": {bank: "1"}}
    (root / "users.json").write_text(json.dumps({"users": [alice]}))


def problems(folder):
    return [result for result in run_checks(folder) if result.status != "ok"]


def run(folder, *words):
    return CliRunner().invoke(doctor, ["--file", str(folder.config), *words])


def test_a_healthy_cluster_passes(folder):
    assert problems(folder) == []
    assert run(folder).exit_code == 0


def test_the_versions_of_python_and_openssl_are_shown_even_with_an_invalid_configuration(folder):
    folder.config.write_text("nonsense: 1")
    first_line = run(folder).stdout.splitlines()[0]
    assert (sys.version.split()[0] in first_line, ssl.OPENSSL_VERSION in first_line) == (True, True)


def test_a_real_cluster_without_scheduled_backups_is_told_so_but_a_demo_is_not(folder):
    folder.config.write_text(settings := folder.config.read_text().replace(BACKUPS, ""))
    assert [result.check for result in problems(folder)] == ["backups", "off site", "key file"]
    for line in ("demo: true", "profile: test"):
        folder.config.write_text(settings + line)
        assert not {"backups", "off site"} & {result.check for result in problems(folder)}


@pytest.mark.parametrize(
    ("lines", "lacking"),
    [("", 2), ("default_limits: {per_day: 500}", 1), ("default_limits: {}\nsettlement: {}", 0)],
)
def test_a_public_cluster_is_told_of_the_settings_about_which_it_has_made_no_choice(folder, lines, lacking):
    console = "console: {address: localhost:1, public_url: 'https://pay.example'}"
    folder.config.write_text(f"{folder.config.read_text()}{console}\n{lines}")
    assert [result.check for result in problems(folder)].count("settings") == lacking


def test_a_real_cluster_without_alerts_is_told_so_but_a_demo_is_not(folder):
    folder.config.write_text(settings := folder.config.read_text().replace("alerts: {}\n", ""))
    assert "alerts" in [result.check for result in problems(folder)]
    for line in ("demo: true", "profile: test"):
        folder.config.write_text(settings + line)
        assert "alerts" not in [result.check for result in problems(folder)]


def test_leftovers_are_listed_with_their_sizes_and_a_command_that_deletes_them(folder):
    names = "HDFC.db.before-recovery-1", "api.db.migrated", "before-restore-1/HDFC.db", "replaced/users.json.1"
    for path in *map(folder.state.joinpath, names), folder.root / "commit-log/gateway/set-aside-1/1.log":
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(bytes(2048))
    found = [result for result in run_checks(folder) if result.check == "leftovers"]
    assert [(result.status, "2.0 KiB" in result.detail) for result in found] == [("warn", True)] * 5
    for result in found:
        subprocess.run(shlex.split(result.advice.split("`")[-2]), check=True)
    assert problems(folder) == []


def test_a_cluster_before_its_first_up_passes(tmp_path, folder):
    new = tmp_path / "new"
    new.mkdir()
    for name in ("cluster.yaml", "users.json", "alerts.secret"):
        (new / name).write_bytes((folder.root / name).read_bytes())
    assert problems(ClusterFolder(new)) == []


def test_every_configuration_error_is_found(folder):
    folder.config.write_text("name: X\nbancs: {}\n")
    found = problems(folder)
    assert [result.status for result in found] == ["fail"] * 3
    assert found[0].detail.startswith("cluster.yaml:1: name: ")
    assert run(folder).exit_code == 1


def write_newer_database(folder):
    with closing(apsw.Connection(str(folder.database("gateway")))) as file:
        configure(file)
        file.pragma("application_id", int.from_bytes(b"iBgw"))
        file.pragma("user_version", 99)


@pytest.mark.parametrize(
    ("damage", "check", "status", "found"),
    [
        (lambda f: write_user(f.root, "no-hash"), "users", "fail", "password_hash"),
        (
            lambda f: write_user(f.root, HASH, bank="HDCF"),
            "users",
            "fail",
            "alice has an account at HDCF, which is not",
        ),
        (lambda f: write_user(f.root, hash_password("alice123")), "passwords", "warn", "alice"),
        (lambda f: f.key("HDFC").unlink(), "certificates", "warn", "HDFC: "),
        (lambda f: f.token_key.chmod(0o644), "keys", "fail", "token.key"),
        (lambda f: f.backup_key.unlink(), "keys", "fail", "backup.key"),
        (lambda f: f.saved_keys_digest.unlink(), "key file", "warn", "saved"),
        (write_newer_database, "databases", "fail", "was written by a newer version of this program"),
        (lambda f: f.database("gateway").write_text("garbage"), "databases", "fail", "gateway.db cannot be read"),
    ],
    ids=[
        "users",
        "unknown bank",
        "demo passwords",
        "certificate",
        "open key",
        "lost key",
        "unsaved keys",
        "newer database",
        "damaged database",
    ],
)
def test_a_problem_in_the_folder_is_found_and_fails_or_warns(folder, damage, check, status, found):
    damage(folder)
    [result] = [each for each in problems(folder) if "cannot be checked for demo" not in each.detail]
    assert (result.check, result.status) == (check, status)
    assert found in result.detail
    assert "no-hash" not in result.detail, "it may be a password"
    assert run(folder).exit_code == (status == "fail")


def test_a_port_in_use_fails_and_names_the_process(folder):
    port = int(load_config(folder.config).banks["HDFC"].address.rpartition(":")[2])
    with socket.create_server(("127.0.0.1", port)):
        [result] = problems(folder)
    assert (result.check, result.status) == ("ports", "fail")
    assert f"port {port} is in use by process " in result.detail


def test_ports_in_use_by_this_cluster_pass(folder):
    port = int(load_config(folder.config).gateway.address.rpartition(":")[2])
    with socket.create_server(("127.0.0.1", port)), file_lock(folder.supervisor_lock):
        assert problems(folder) == []


def test_an_unreadable_file_is_named_and_the_other_checks_go_on(folder, monkeypatch):
    forbid(monkeypatch, folder.ca_certificate)
    forbidden = f"[Errno 13] Permission denied: '{folder.ca_certificate}'"
    assert [(result.check, result.detail) for result in problems(folder)] == [
        ("certificates", forbidden),
        ("nodes", forbidden),
    ]


def test_an_unreadable_authority_is_not_replaced(folder, monkeypatch):
    forbid(monkeypatch, folder.ca_certificate)
    with pytest.raises(PermissionError, match=r"ca\.crt"):
        list(ensure_certificates(load_config(folder.config)))


def forbid(monkeypatch, forbidden):
    read_bytes = Path.read_bytes

    def read(path):
        if path == forbidden:
            raise PermissionError(errno.EACCES, "Permission denied", str(path))
        return read_bytes(path)

    monkeypatch.setattr(Path, "read_bytes", read)


def test_every_disk_that_the_cluster_writes_to_is_checked(folder, monkeypatch):
    """The logs may be on a disk of their own."""
    folder.logs.mkdir()
    free = {folder.logs: 0}
    usage = SimpleNamespace
    monkeypatch.setattr(checks.shutil, "disk_usage", lambda path: usage(free=free.get(path, 2**40)))
    assert [(result.status, result.detail) for result in problems(folder)] == [
        ("fail", f"0.0 GiB free at {folder.logs}")
    ]


def test_a_full_disk_for_the_backups_fails_the_doctor(folder, monkeypatch, tmp_path_factory):
    volume = tmp_path_factory.mktemp("volume")
    folder.backups.symlink_to(volume)
    monkeypatch.setattr(
        checks.shutil, "disk_usage", lambda path: SimpleNamespace(free=0 if path.samefile(volume) else 2**40)
    )
    (problem,) = problems(folder)
    assert (problem.check, problem.status) == ("disk", "fail")
    assert str(volume) in problem.detail


def test_json_has_every_result(folder):
    shown = json.loads(run(folder, "-o", "json").stdout)
    assert {result["status"] for result in shown["checks"]} == {"ok"}
    assert len(shown["checks"]) == len(list(run_checks(folder)))


def test_an_account_name_that_a_bank_chose_cannot_put_a_command_into_the_advice(folder, monkeypatch):
    nodes = [node(name, address=address) for name, address in load_config(folder.config).addresses.items()]
    monkeypatch.setattr(checks, "describe_nodes", lambda _: nodes)
    monkeypatch.setattr(checks, "find_unlisted_running", lambda _: [UnlistedAccount("\x1b; reboot", "SBI", None)])
    [result] = problems(folder)
    assert (result.detail.isprintable(), "reboot" in result.advice) == (True, False)


@pytest.mark.parametrize(
    ("code", "statuses"),
    [
        (WarningCode.SHORTFALL, {"warn"}),
        (WarningCode.BANK_STATEMENT_OVERDUE, {"warn"}),
        (WarningCode.PAYOUT_OVERDUE, {"warn"}),
        (WarningCode.COMMIT_LOG_BEHIND, {"fail"}),
    ],
)
def test_a_warning_about_the_real_money_is_not_a_failure(folder, monkeypatch, code, statuses):
    nodes = [node(name, address=address) for name, address in load_config(folder.config).addresses.items()]
    nodes[0] = node("gateway", address=nodes[0].address, warnings=[NodeWarning(code, "a text")])
    monkeypatch.setattr(checks, "describe_nodes", lambda _: nodes)
    monkeypatch.setattr(checks, "find_unlisted_running", lambda _: [])
    assert {result.status for result in problems(folder)} == statuses
    assert len(problems(folder)) == 1, "the nodes themselves are fine"


def test_a_fault_that_fails_the_status_fails_the_doctor(folder, monkeypatch):
    nodes = [node(name, address=address) for name, address in load_config(folder.config).addresses.items()]
    monkeypatch.setattr(checks, "describe_nodes", lambda _: nodes)
    monkeypatch.setattr(checks, "find_unlisted_running", lambda _: [])
    assert problems(folder) == []
    nodes[0].counters.update(balance_check="FAILED: HDFC and SBI differ", balance_check_failed=True)
    [result] = problems(folder)
    assert (result.status, "HDFC and SBI differ" in result.detail) == ("fail", True)


@pytest.mark.parametrize(
    ("lines", "operators", "expected"),
    [
        ("console: {address: localhost:1, public_url: 'https://pay.example'}", {}, "set `second_approver: true`"),
        ("second_approver: true", {"dave": HASH}, "fewer than two operators are enabled in users.json"),
        ("second_approver: true", {"dave": HASH, "olga": hash_password("olga123")}, "as olga, who has a demo"),
        ("second_approver: true", {"dave": HASH, "olga": HASH}, "there are at least two operators"),
    ],
)
def test_an_exposed_cluster_needs_a_second_approver_and_that_needs_two_people(folder, lines, operators, expected):
    folder.config.write_text(f"{folder.config.read_text()}{lines}\n")
    users = [{"name": name, "role": "operator", "password_hash": hashed} for name, hashed in operators.items()]
    if users:
        (folder.root / "users.json").write_text(json.dumps({"users": users}))
    [result] = [result for result in run_checks(folder) if result.check == "approver"]
    assert expected in f"{result.detail} {result.advice}"
    assert result.status == ("ok" if "at least" in expected else "warn")


@pytest.mark.parametrize(
    ("settings", "status", "words"),
    [
        ("}\noutgoing_proxy: {url: 'http://127.0.0.1:1'}", "fail", "the outgoing proxy cannot be reached"),
        (", bypass_proxy: true}\noutgoing_proxy: {url: 'http://127.0.0.1:1'}", "fail", "reached; check the URL"),
        ("}\noutgoing_proxy: {url: 'http://proxy:1', credentials_file: users}", "fail", "cannot be read from"),
        (
            "}\noutgoing_proxy: {url: 'http://me:hunter2@proxy:1'}",
            "fail",
            "must not contain a user name or a password",
        ),
        (", client_secret_file: missing}", "fail", "was not tested; cannot read missing, which"),
        (", discovery_url: 'http://id.example/'}", "fail", "must be an https URL"),
        (", fresh_login: assumed}", "warn", "has `fresh_login: assumed`"),
        (", subject_claim: email, assume_verified: true}", "warn", "who can edit their own email"),
    ],
)
def test_a_provider_that_cannot_be_used_or_has_a_weakened_check_is_reported(folder, settings, status, words):
    provider = "staff_oidc: {issuer: 'https://127.0.0.1:1', client_id: payments"
    folder.config.write_text(folder.config.read_text() + provider + settings)
    lines = [f"{result.status}: {result.detail}; {result.advice}" for result in problems(folder)]
    assert any(line.startswith(status) and words in line for line in lines), lines
    assert "hunter2" not in str(lines)


def test_a_commit_log_backups_and_a_repository_on_the_disk_of_the_databases_are_reported(folder, monkeypatch):
    monkeypatch.setattr("orchestrator.admin.storage.disks._find_device", lambda _: 1)
    assert [(result.check, result.status) for result in problems(folder)] == [
        ("commit log", "warn"),
        ("backups", "warn"),
        ("off site", "warn"),
    ]


def test_a_certificate_that_expires_soon_is_reported(folder, monkeypatch):
    monkeypatch.setattr("orchestrator.pki.certificates.LEAF_LIFETIME", timedelta(days=20))
    folder.certificate("HDFC").unlink()
    list(ensure_certificates(load_config(folder.config)))
    assert [(result.check, result.detail[:4]) for result in problems(folder)] == [("certificates", "HDFC")]


@pytest.mark.parametrize("in_force", [True, False])
def test_users_without_a_usable_passkey_and_a_missing_second_approver_are_reported(folder, monkeypatch, in_force):
    settings = "console: {}\nrequire_staff_passkeys: true\nsecond_approver: true"
    folder.config.write_text(folder.config.read_text() + settings)
    here, old = {"host": "localhost"}, {"host": "old.example"}
    users = [
        User(name="ann", role="ROLE_CUSTOMER"),
        User(name="bob", role="ROLE_CUSTOMER", passkeys=[old]),
        User(name="cyd", role="ROLE_OPERATOR", passkeys=[old, here]),
        User(name="dan", role="ROLE_OPERATOR", is_disabled=True),
        User(name="eve", role="ROLE_AUDITOR"),
        User(name="fay", role="ROLE_OPERATOR", needs_password=in_force),
    ]
    gateway = node("gateway")
    gateway.counters["second_approver"] = in_force
    answers = {"describe_nodes": [gateway], "find_unlisted_running": [], "is_running": True}
    for name, answer in answers.items():
        monkeypatch.setattr(checks, name, lambda _, answer=answer: answer)
    monkeypatch.setattr(checks, "list_users", lambda _, only_staff: users[2:] if only_staff else users)
    monkeypatch.setattr("orchestrator.admin.monitoring.logins.list_users", lambda *_, **__: users[1:2])
    found = problems(folder)
    details = [result.detail for result in found if result.check == "passkeys"]
    assert [[user.name for user in users if f" {user.name}" in text] for text in details] == [
        ["bob"],
        ["eve", "fay"],
    ]
    assert [result.check for result in found].count("approver") == in_force


@pytest.mark.parametrize(("section", "is_warned"), [("console", True), ("api", False)])
def test_only_a_published_console_needs_a_replica_for_customers(tmp_path, section, is_warned):
    text = "banks: {HDFC: {address: 'localhost:1'}}\ngateway: {address: 'localhost:2'}\n"
    text += f"{section}: {{address: 'localhost:3', public_url: 'https://console.example'}}"
    results = checks._check_confinement(parse_config(text, tmp_path / "cluster.yaml"), [])
    assert any(result.status == "warn" for result in results) is is_warned
