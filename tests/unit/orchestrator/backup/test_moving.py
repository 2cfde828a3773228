"""A node's data is in exactly one store, and `up` starts only if cluster.yaml names that one and can use it."""

import asyncio
import json
from dataclasses import replace
from unittest.mock import patch

import pytest
from msgspec.structs import replace as replace_fields

from nodes.common.errors import CommandError
from nodes.common.location import PostgresLocation
from nodes.storage import database_at
from nodes.storage.copy import copy_node
from nodes.storage.errors import TamperDetected
from nodes.storage.gateway_changes import GatewayChanges, Session, SessionChanges
from orchestrator.backup.moving import find_former_files, retire_file
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import ClusterFolder
from orchestrator.pki.certificates import ensure_certificates
from tests.support.backups import at_gateway, declare_users
from tests.support.cluster_files import set_database
from tests.support.every_kind import write_history
from tests.support.in_process_cluster import BANKS, InProcessCluster
from tests.support.postgres import PASSWORD
from tests.support.recovery_site import NODES
from tests.support.recovery_site import original as original
from tests.support.recovery_site import site as site

pytestmark = pytest.mark.slow


CONFIG = """\
banks:
  HDFC:
    address: localhost:9001
  ICICI: {address: 'localhost:9002'}
  SBI: {address: 'localhost:9003'}
"""


@pytest.fixture
def folder(tmp_path):
    """Return a stopped cluster on SQLite, in which ICICI has paid HDFC."""
    folder = ClusterFolder(tmp_path)
    folder.config.write_text(CONFIG)
    (tmp_path / "users.json").write_text('{"users": []}')
    list(ensure_certificates(load_config(folder.config)))
    folder.state.mkdir()
    cluster = InProcessCluster(folder.state)
    cluster.pay(payer_bank="ICICI", payee_bank="HDFC")
    cluster.stop()
    declare_users(folder)
    return folder


@pytest.fixture
def database(postgres, folder):
    return replace(postgres.create_database("migrated"), cluster_id=folder.read_cluster_id())


@pytest.fixture
def migrate(run, folder, database):
    def move(node):
        set_database(folder.root, node, database.url, database.password_file)
        return run("recover", "--yes")

    return move


def edit(path, old, new):
    assert old in path.read_text()
    path.write_text(path.read_text().replace(old, new))


def test_a_node_that_has_moved_uses_neither_a_stray_nor_an_empty_file(tmp_path):
    folder, server = ClusterFolder(tmp_path), PostgresLocation("postgresql://sbi@localhost/sbi", "id")
    folder.state.mkdir()
    (file := folder.database("SBI")).write_text("data")
    assert find_former_files(folder, {"SBI": file}) == {}
    assert find_former_files(folder, {"SBI": server}) == {"SBI": file}
    assert retire_file(folder, "SBI", server).read_text() == "data"
    assert find_former_files(folder, {"SBI": server}) == {}
    with pytest.raises(CommandError):
        find_former_files(folder, {"SBI": file})
    file.touch()
    with pytest.raises(CommandError):
        find_former_files(folder, {"SBI": server})


def test_a_gateway_keeps_its_sessions_and_then_needs_its_setting(folder, database, migrate, run):
    async def read_sessions():
        async with await database_at(database).open_gateway() as store:
            return await store.sessions()

    sessions = [Session("live", "alice", "digest", "client/shell", "", 1.5, 2e9)]
    at_gateway(folder, lambda store: store.commit(GatewayChanges(sessions=SessionChanges(created=sessions))))
    assert migrate("gateway").code == 0
    assert asyncio.run(read_sessions()) == sessions
    folder.config.write_text(CONFIG)
    assert f"gives gateway no `database`, but its data is in {database}" in run("up").stderr
    assert not folder.database("gateway").exists()


def test_a_cluster_that_has_moved_goes_back_in_time_and_undoes_that(site, postgres, run):
    with site.running() as nodes:
        nodes.now_us = 10**10
        nodes.pay()
    for node in ("gateway", "HDFC"):
        target = postgres.create_database()
        set_database(site.root, node, target.url, target.password_file)
    assert site.recover().recovered == ["gateway", "HDFC"]
    for options, decisions in (({"to_us": 10**10}, 8), ({}, 9)):
        assert site.recover(**options).recovered == NODES
        report = json.loads(run("audit", "--files", "-ojson", folder=site.root).stdout)
        assert (report["findings"], report["decisions"]) == ([], decisions)
    assert site.recover().recovered == []


def test_every_kind_is_migrated(folder, postgres, run):
    for path in folder.state.glob("*.db"):
        path.unlink()
    history = write_history(folder.state)
    edit(folder.config, "banks:", "time_zone: Asia/Kolkata\ngateway: {address: 'localhost:9000'}\nbanks:")
    for node in ("gateway", "ICICI", "SBI"):
        target = postgres.create_database()
        set_database(folder.root, node, target.url, target.password_file)
    assert run("recover", "--yes").code == 0
    config = load_config(folder.config)

    async def check():
        async with await database_at(config.database("gateway")).open_gateway() as store:
            assert await store.windows() == history.windows
            assert await store.totals() == replace_fields(history.totals, day_ends_at_us=66_600_000_000)
            assert [each.transaction for each in await store.due_decisions(2**62, BANKS, 9)] == [history.open]
            assert (await store.load_follow_ons([history.paid.key]))[history.paid.key].amount_minor == 100
        for bank in ("ICICI", "SBI"):
            async with await database_at(config.database(bank)).open_bank(bank) as store:
                assert await store.read_accounts("", 9) == history.accounts[bank]

    asyncio.run(check())
    postgres.sql("UPDATE account SET status = 1", target)
    with pytest.raises(TamperDetected, match="alice is not frozen"):
        asyncio.run(check())


def test_an_empty_database_does_not_replace_a_file_until_that_is_migrated(folder, database, migrate, run):
    edit(folder.config, "  HDFC:\n", f"  HDFC:\n    database: {database.url}\n")
    assert "`cluster recover`" in run("up").stderr
    assert migrate("HDFC").code == 0
    assert load_config(folder.config).database("HDFC") == database


def test_the_database_of_another_node_is_not_overwritten(folder, migrate, run):
    migrate("HDFC")
    before = folder.config.read_text()
    assert migrate("SBI").code
    folder.config.write_text(before)
    assert run("audit", "--files").code == 0


def test_a_copy_that_fails_the_audit_is_not_installed(folder, database, migrate, monkeypatch):
    monkeypatch.setattr(
        "nodes.storage.copy.copy_node",
        lambda records, staged, *_: copy_node(replace_fields(records, accounts=[]), staged),
    )
    assert migrate("HDFC").code == 1
    assert (folder.database("HDFC").exists(), database_at(database).exists()) == (True, False)


@pytest.mark.parametrize(
    "step",
    [
        "nodes.recovery.roll_forward._Attempt._swap",
        "orchestrator.backup.recover_cluster.retire_file",
        "orchestrator.backup.moving.mark_database",
    ],
)
def test_a_move_that_was_killed_is_repeated(folder, migrate, run, step):
    with patch(step, side_effect=KeyboardInterrupt):
        assert migrate("gateway").code
    assert (migrate("gateway").code, folder.database("gateway").exists()) == (0, False)
    report = json.loads(run("audit", "--files", "-ojson").stdout)
    assert (report["findings"], report["decisions"]) == ([], 1)


@pytest.mark.parametrize("node", ["gateway", "HDFC"])
def test_a_migration_needs_no_file_of_a_remote_bank(folder, migrate, node):
    edit(folder.config, "'localhost:9002'", "'localhost:9002', runs: elsewhere")
    folder.database("ICICI").unlink()
    assert migrate(node).code == 0


@pytest.mark.parametrize(
    ("old", "new"), [("node@", "node:hunter2@"), ("/migrated", "/typo"), ("/migrated?", "/migrated?port=1&")]
)
def test_a_bad_url_gets_one_error_without_its_password_and_moves_nothing(folder, database, run, old, new):
    set_database(folder.root, "HDFC", database.url.replace(old, new), database.password_file)
    code, stdout, stderr = run("recover", "--yes")
    assert (bool(code), len(stderr.splitlines()), "hunter2" in stdout + stderr) == (True, 1, False)
    assert [path.name for path in folder.state.glob("HDFC*")] == ["HDFC.db"]


@pytest.mark.parametrize(
    ("old", "new", "sql", "error"),
    [
        ("/migrated", "/typo", "", '"typo" does not exist'),
        ("node@", "nobody@", "", "password authentication failed"),
        ("/migrated?", "/elsewhere?port=1&", "", "is unavailable"),
        ("?sslrootcert=", "?sslrootcert=/missing", "", "certificate"),
        ("", "", "UPDATE node SET cluster_id = 'other'", "belongs to another cluster"),
        ("", "", "UPDATE node SET name = 'SBI'", "is the ledger of SBI, not of HDFC"),
        ("", "", "UPDATE node SET schema_version = 99", "newer version"),
        ("  HDFC:\n", "  HDFC:\n    require_standby: true\n", "", "synchronous_standby_names"),
    ],
)
def test_up_and_doctor_name_what_is_wrong_with_a_database(
    folder, postgres, database, migrate, run, old, new, sql, error
):
    migrate("HDFC")
    edit(folder.config, old, new)
    if sql:
        postgres.sql(sql, database)
    code, _, stderr = run("up")
    assert (code, len(stderr.splitlines()), PASSWORD in stderr) == (1, 1, False)
    assert error in stderr
    assert not folder.control_socket.exists()
    assert error in run("doctor").stdout


def test_a_restore_in_a_new_folder_needs_more_than_yes_to_replace_the_original_database(folder, migrate, run):
    migrate("HDFC")
    assert run("backup", "saved").code == 0
    run("init", "rehearsal")
    run("keys", "save", keys := str(folder.root / "keys"))
    refused = run("restore", "--yes", "../saved", "--keys", keys, folder=folder.root / "rehearsal")
    assert (refused.code, "--accept-loss" in refused.stderr) == (1, True)
    assert json.loads(run("recover", "-ojson").stdout)["recovered"] == []
