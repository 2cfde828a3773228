"""A node's data is in exactly one store, and `up` starts only if cluster.yaml names that one and can use it."""

import asyncio
import json

import pytest
from msgspec.structs import replace as replace_fields

from nodes.storage import database_at
from nodes.storage.copy import copy_node
from nodes.storage.errors import TamperDetected
from orchestrator.config.cluster_yaml import load_config
from tests.support.every_kind import write_history
from tests.support.in_process_cluster import BANKS
from tests.support.migration import CONFIG
from tests.support.migration import database as database
from tests.support.migration import folder as folder
from tests.support.migration import migrate as migrate
from tests.support.postgres import PASSWORD

pytestmark = pytest.mark.slow


def edit(path, old, new):
    assert old in path.read_text()
    path.write_text(path.read_text().replace(old, new))


@pytest.mark.parametrize("node", ["HDFC", "ICICI"])
def test_cluster_yaml_gets_the_url_and_keeps_its_comments(folder, database, migrate, run, node):
    assert migrate(node).code == 0
    assert load_config(folder.config).database(node) == database
    assert "# a comment" in folder.config.read_text()
    assert [path.name for path in folder.state.glob(f"{node}.db*")] == [f"{node}.db.migrated"]
    assert json.loads(run("audit", "--files", "-o", "json").stdout)["decisions"] == 1


def test_every_kind_is_migrated(folder, postgres, run):
    for path in folder.state.glob("*.db"):
        path.unlink()
    history = write_history(folder.state)
    edit(folder.config, "banks:", "time_zone: Asia/Kolkata\ngateway: {address: 'localhost:9000'}\nbanks:")
    for node in ("gateway", "ICICI", "SBI"):
        target = postgres.create_database()
        assert run("migrate", node, "--to", target.url, "--password-file", str(target.password_file)).code == 0
    config = load_config(folder.config)

    async def check():
        async with await database_at(config.database("gateway")).open_gateway() as store:
            assert await store.windows() == history.windows
            assert await store.totals() == replace_fields(history.totals, day_ends_at_us=66_600_000_000)
            assert [each.transaction for each in await store.due_decisions(2**62, BANKS, 9)] == [history.open]
            assert (await store.load_followups([history.paid.key]))[history.paid.key].amount_minor == 100
        for bank in ("ICICI", "SBI"):
            async with await database_at(config.database(bank)).open_bank(bank) as store:
                assert await store.read_accounts("", 9) == history.accounts[bank]

    asyncio.run(check())
    postgres.sql("UPDATE account SET status = 1", target)
    with pytest.raises(TamperDetected, match="alice is not frozen"):
        asyncio.run(check())


def test_without_a_section_the_settings_are_shown_and_required(folder, database, migrate, run):
    assert f'  database: "{database.url}"\n' in migrate("gateway").stderr
    assert f"gives gateway no `database`, but its data is in {database}" in run("up").stderr
    assert not folder.database("gateway").exists()


def test_an_empty_database_does_not_replace_a_file_until_that_is_migrated(folder, database, migrate, run):
    edit(folder.config, "  HDFC:\n", f"  HDFC:\n    database: {database.url}\n")
    assert "`cluster migrate HDFC --to URL`" in run("up").stderr
    assert migrate("HDFC").code == 0
    assert load_config(folder.config).database("HDFC") == database


def test_a_database_with_data_is_refused(folder, migrate):
    migrate("HDFC")
    (folder.state / "HDFC.db.migrated").rename(folder.database("HDFC"))
    assert "is not empty" in migrate("HDFC").stderr


def test_a_copy_that_fails_the_audit_changes_nothing(folder, database, migrate, monkeypatch):
    monkeypatch.setattr(
        "nodes.storage.copy.copy_node",
        lambda records, staged, _: copy_node(replace_fields(records, accounts=[]), staged),
    )
    assert "HDFC was not moved" in migrate("HDFC").stderr
    assert (folder.config.read_text(), folder.database("HDFC").exists()) == (CONFIG, True)
    assert not database_at(database).exists()


def test_a_migration_that_was_killed_before_it_updated_cluster_yaml_is_repeated(folder, database, migrate):
    migrate("HDFC")
    folder.config.write_text(CONFIG)
    assert migrate("HDFC").code == 0
    assert load_config(folder.config).database("HDFC") == database


@pytest.mark.parametrize("node", ["gateway", "HDFC"])
def test_a_migration_needs_no_file_of_a_remote_bank(folder, migrate, node):
    edit(folder.config, "'localhost:9002'", "'localhost:9002', runs: elsewhere")
    folder.database("ICICI").unlink()
    assert "--recover --backup" in migrate("ICICI").stderr
    assert migrate(node).code == 0


def test_a_password_in_the_url_is_refused_and_not_shown(folder, run):
    code, stdout, stderr = run("migrate", "HDFC", "--to", "postgresql://node:hunter2@localhost/db")
    assert (code, "hunter2" in stdout + stderr) == (2, False)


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


def test_a_restore_in_a_new_folder_leaves_the_original_database_alone(folder, migrate, run):
    migrate("HDFC")
    assert run("backup", "saved").code == 0
    run("init", "rehearsal")
    run("keys", "save", keys := str(folder.root / "keys"))
    assert (
        "still contains the data of HDFC"
        in run(
            "restore",
            "--yes",
            "../saved",
            "--keys",
            keys,
            "--uncertain-access=keep",
            folder=folder.root / "rehearsal",
        ).stderr
    )
    assert not (folder.root / "rehearsal/certs").exists()


def test_a_server_that_was_added_to_a_running_cluster_needs_a_restart(folder, run, monkeypatch):
    folder.config.write_text(CONFIG + "postgres: {address: 'localhost:9004'}\n")
    for module in ("recovery.migrate", "supervisor.postgres"):
        monkeypatch.setattr(f"orchestrator.{module}.is_responding", lambda _: True)
    monkeypatch.setattr("orchestrator.recovery.migrate.fetch_nodes", lambda _: [])
    refused = run("migrate", "HDFC", "--to", "supervised")
    assert (refused.code, "`cluster down`" in refused.stderr) == (1, True)
