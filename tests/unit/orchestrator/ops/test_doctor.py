"""`cluster doctor` finds each problem and says what to do. It exits with 1 only if something fails."""

import errno
import json
import socket
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import apsw
import pytest
from click.testing import CliRunner

from nodes.security.passwords import hash_password
from orchestrator.cli.doctor import doctor
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import ClusterFolder
from orchestrator.config.ports import reserve_port
from orchestrator.config.users import ensure_accounts
from orchestrator.ops import cluster_state
from orchestrator.ops import doctor as checks
from orchestrator.ops.doctor import examine
from orchestrator.pki.authority import stage_next
from orchestrator.pki.certificates import ensure_certificates
from orchestrator.supervisor.lock import file_lock
from tests.unit.orchestrator.described import node

HASH = hash_password("a long one")


@pytest.fixture
def folder(tmp_path):
    """Return the folder of a cluster that was up once and has nothing wrong with it."""
    address = f"{{address: localhost:{reserve_port()}}}"
    (tmp_path / "cluster.yaml").write_text(
        f"gateway: {{address: localhost:{reserve_port()}}}\nbanks: {{HDFC: {address}}}\n"
    )
    write_user(tmp_path, HASH)
    folder = ClusterFolder(tmp_path)
    ensure_accounts(load_config(folder.config))
    list(ensure_certificates(load_config(folder.config)))
    return folder


def write_user(root, password_hash, bank="HDFC"):
    alice = {"name": "alice", "role": "customer", "password_hash": password_hash, "accounts": {bank: "1"}}
    (root / "users.json").write_text(json.dumps({"users": [alice]}))


def troubles(folder):
    return [finding for finding in examine(folder) if finding.verdict != "ok"]


def run(folder, *words):
    return CliRunner().invoke(doctor, ["--file", str(folder.config), *words])


def test_a_healthy_cluster_has_no_findings(folder):
    assert troubles(folder) == []
    assert run(folder).exit_code == 0


def test_a_cluster_before_its_first_up_has_no_findings(tmp_path, folder):
    new = tmp_path / "new"
    new.mkdir()
    for name in ("cluster.yaml", "users.json"):
        (new / name).write_bytes((folder.root / name).read_bytes())
    assert troubles(ClusterFolder(new)) == []


def test_every_configuration_mistake_is_found(folder):
    folder.config.write_text("name: X\nbancs: {}\n")
    found = troubles(folder)
    assert [finding.verdict for finding in found] == ["fail"] * 3
    assert found[0].found.startswith("cluster.yaml:1: name: ")
    assert run(folder).exit_code == 1


def write_newer_books(folder):
    with closing(apsw.Connection(str(folder.database("gateway")))) as file:
        file.pragma("user_version", 99)


@pytest.mark.parametrize(
    ("damage", "check", "verdict", "found"),
    [
        (lambda f: write_user(f.root, "no-hash"), "users", "fail", "password_hash"),
        (
            lambda f: write_user(f.root, HASH, bank="HDCF"),
            "users",
            "fail",
            "alice has an account at HDCF, which is not",
        ),
        (lambda f: write_user(f.root, hash_password("alice123")), "passwords", "warn", "alice"),
        (lambda f: f.key("HDFC").unlink(), "certificates", "warn", "HDFC: its key is missing"),
        (lambda f: f.token_key.chmod(0o640), "keys", "fail", "token.key"),
        (write_newer_books, "books", "fail", "was written by a newer version of this program"),
        (lambda f: f.database("gateway").write_text("garbage"), "books", "fail", "gateway.db cannot be read"),
    ],
    ids=["users", "unknown bank", "demo passwords", "certificate", "open key", "newer books", "damaged books"],
)
def test_a_problem_in_the_folder_is_found_and_fails_or_warns(folder, damage, check, verdict, found):
    damage(folder)
    [finding] = troubles(folder)
    assert (finding.check, finding.verdict) == (check, verdict)
    assert found in finding.found
    assert "no-hash" not in finding.found, "it may be a password"
    assert run(folder).exit_code == (verdict == "fail")


def test_for_an_authority_that_is_being_replaced_the_command_is_another_than_for_a_certificate(folder):
    stage_next(load_config(folder.config))
    folder.key("HDFC").unlink()
    commands = {finding.found[:4]: finding.advice.partition("` replaces it")[0] for finding in troubles(folder)}
    assert commands == {"ca: ": "`cluster certs rotate --ca", "HDFC": "`cluster certs rotate HDFC"}


def test_an_unsafe_sqlite_version_and_an_unwritable_folder_fail(folder, monkeypatch):
    monkeypatch.setattr(checks, "_SQLITE_MIN", (99, 0, 0))
    monkeypatch.setattr(checks.os, "access", lambda path, _: path != folder.state)
    assert [(each.check, each.verdict) for each in troubles(folder)] == [("sqlite", "fail"), ("disk", "fail")]


def test_a_port_in_use_fails_and_names_the_process(folder):
    port = int(load_config(folder.config).banks["HDFC"].address.rpartition(":")[2])
    with socket.create_server(("127.0.0.1", port)):
        [finding] = troubles(folder)
    assert (finding.check, finding.verdict) == ("ports", "fail")
    assert f"port {port} is in use by process " in finding.found


def test_ports_in_use_by_this_cluster_pass(folder):
    port = int(load_config(folder.config).gateway.address.rpartition(":")[2])
    with socket.create_server(("127.0.0.1", port)), file_lock(folder.supervisor_lock):
        assert troubles(folder) == []


def test_a_port_taken_while_its_node_was_down_fails_and_names_the_process(folder, monkeypatch):
    address = load_config(folder.config).banks["HDFC"].address
    away = node(address=address, state="BACKOFF", is_ready=False)
    monkeypatch.setattr(cluster_state, "describe_nodes", lambda _: [away])
    port = int(address.rpartition(":")[2])
    with socket.create_server(("127.0.0.1", port)), file_lock(folder.supervisor_lock):
        [found] = (finding for finding in troubles(folder) if finding.check == "ports")
    assert f"port {port} is in use by process " in found.found


def test_an_unreadable_file_is_named_and_the_other_checks_go_on(folder, monkeypatch):
    forbid(monkeypatch, folder.ca_certificate)
    folder.database("OLD").touch()
    forbidden = f"[Errno 13] Permission denied: '{folder.ca_certificate}'"
    assert [(finding.check, finding.found) for finding in troubles(folder)] == [
        ("certificates", forbidden),
        ("nodes", forbidden),
        ("leftovers", str(folder.database("OLD"))),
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


@pytest.mark.parametrize(
    ("left", "said"),
    [
        ("certs/bank/.HDFC.key.4711.part", "is incomplete"),
        ("backups/.2026-12-17T03-00-00Z.part", "incomplete backup"),
        ("state/OLD.db", "no bank in cluster.yaml"),
        ("certs/bank/OLD.crt", "no bank in cluster.yaml"),
        ("state/control.sock", "supervisor that was killed"),
    ],
)
def test_leftover_files_are_warnings(folder, left, said):
    (folder.root / left).parent.mkdir(exist_ok=True)
    (folder.root / left).touch()
    [finding] = troubles(folder)
    assert (finding.check, finding.verdict, finding.found) == ("leftovers", "warn", str(folder.root / left))
    assert said in finding.advice


def test_every_disk_that_the_cluster_writes_to_is_checked(folder, monkeypatch):
    """The logs may be on a disk of their own."""
    folder.logs.mkdir()
    monkeypatch.setattr(checks, "_find_device", lambda path: path.name)
    free = {folder.logs: 0}
    usage = SimpleNamespace
    monkeypatch.setattr(checks.shutil, "disk_usage", lambda path: usage(free=free.get(path, 2**40)))
    assert [(finding.verdict, finding.found) for finding in troubles(folder)] == [
        ("fail", f"0.0 GiB free at {folder.logs}")
    ]


def test_nodes_that_do_not_serve_or_that_warn_fail(folder, monkeypatch):
    nodes = [node(name, address=address) for name, address in load_config(folder.config).addresses.items()]
    monkeypatch.setattr(cluster_state, "describe_nodes", lambda _: nodes)
    assert troubles(folder) == []
    nodes[0]["warnings"] = ["its file was removed"]
    nodes[1].update(is_ready=False, reason="killed by signal 9")
    assert [(finding.verdict, finding.found) for finding in troubles(folder)] == [
        ("fail", "HDFC does not serve: killed by signal 9"),
        ("fail", "gateway: its file was removed"),
    ]


@pytest.mark.parametrize(
    ("counters", "check", "advice"),
    [
        (
            {"balance_check": "FAILED: HDFC and SBI differ", "balance_check_failed": True},
            "money",
            "`cluster audit`",
        ),
        ({"in_doubt": 2, "oldest_in_doubt_ms": 12_000}, "in doubt", "`cluster indoubt ls`"),
    ],
)
def test_wrong_books_and_lasting_doubt_fail_though_all_nodes_serve(folder, monkeypatch, counters, check, advice):
    nodes = [node(name, address=address) for name, address in load_config(folder.config).addresses.items()]
    nodes[0]["counters"] = counters
    monkeypatch.setattr(cluster_state, "describe_nodes", lambda _: nodes)
    [finding] = troubles(folder)
    assert (finding.check, finding.verdict) == (check, "fail")
    assert advice in finding.advice


def test_a_nearly_full_disk_and_a_low_limit_of_open_files_are_warnings(folder, monkeypatch):
    monkeypatch.setattr(checks, "_DISK_FREE_LOW", 2**63)
    monkeypatch.setattr(checks, "_DESCRIPTORS_LOW", 2**63)
    assert [(finding.check, finding.verdict) for finding in troubles(folder)] == [
        ("disk", "warn"),
        ("open files", "warn"),
    ]


def test_json_has_every_finding(folder):
    shown = json.loads(run(folder, "-o", "json").stdout)
    assert {finding["verdict"] for finding in shown["findings"]} == {"ok"}
    assert len(shown["findings"]) == len(list(examine(folder)))
