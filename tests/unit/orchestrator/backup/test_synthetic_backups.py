"""A backup that is built on the previous one equals a backup from scratch, and does not depend on any other."""

import json
import shutil
import signal
from contextlib import closing
from unittest.mock import patch

import apsw
import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from interbank.blocking import run_without_loop
from nodes.common.clock import clock
from nodes.common.errors import CommandError
from nodes.common.location import MANIFEST
from nodes.core.follow_ons import refund_of
from nodes.core.history.hash_chain import HashChain
from nodes.core.ledger import LedgerChanges
from nodes.core.users.registry import StoredPassword
from nodes.storage import database_at
from nodes.storage.gateway_changes import GatewayChanges, RowChange
from nodes.storage.registry_tables import RegistryWrites
from nodes.storage.sqlite.bank import SqliteBankStore
from orchestrator.admin.money.audit import audit_stopped
from orchestrator.backup import take as backup_module
from orchestrator.cli.backups.backup import backup as backup_command
from orchestrator.cli.money.ledger import audit as audit_command
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import ClusterFolder
from orchestrator.supervisor.lifecycle.preflight import require_databases
from tests.support.backups import (
    CONFIG,
    at_gateway,
    back_up,
    declare_users,
    flip_a_byte,
    pay,
    read_files,
    read_rows,
    restore_and_audit,
    restore_backup,
    save_as,
)
from tests.support.backups import folder as folder
from tests.support.checkout import charge, grant
from tests.support.databases import alter
from tests.support.every_kind import assert_behaves_like, close, new_id, payment, settle, write_history
from tests.support.in_process_cluster import BANKS, OPENING_MINOR, InProcessCluster
from tests.support.recovery import rebuild_bank

pytestmark = pytest.mark.slow


@pytest.fixture
def backups(folder):
    """Return two backups. The second has one more payment, and is built on the first."""
    monday = save_as(folder, "monday")
    pay(folder)
    return monday, save_as(folder, "tuesday", since="monday")


def test_a_series_of_backups_ends_with_the_rows_of_a_backup_from_scratch(folder):
    def set_passwords(**hashes):
        passwords = {user: StoredPassword(text) for user, text in hashes.items()}
        at_gateway(
            folder, lambda store: store.commit(GatewayChanges(registry=RegistryWrites(passwords=passwords)))
        )

    cluster = InProcessCluster(folder.state)
    cluster.submit(paid := payment(100))
    granted = grant(cluster)
    cluster.pay(missed_by="HDFC")
    window = close(cluster)
    cluster.stop()
    set_passwords(alice="stolen", bob="old")
    save_as(folder, "0")
    steps = [
        lambda cluster: cluster.submit(refund_of(paid, new_id(), 60)),
        lambda _: None,
        lambda cluster: settle(cluster, window),
        lambda cluster: (cluster.submit(charge(cluster, granted, 60), missed_by="ICICI"), close(cluster)),
    ]
    for number, step in enumerate(steps, 1):
        step(cluster := InProcessCluster(folder.state))
        cluster.stop()
        if number == 2:
            set_passwords(bob="new")
            at_gateway(
                folder, lambda store: store.commit(GatewayChanges(rows=[RowChange("password", deleted=["alice"])]))
            )
        last = save_as(folder, str(number), since=str(number - 1))
    rows = read_rows(last)
    assert rows == read_rows(save_as(folder, "full"))
    assert [row[:2] for row in rows["gateway", "password"]] == [("bob", "new")]


def test_a_history_of_every_kind_appended_to_a_backup_behaves_like_the_original(folder):
    for path in folder.state.glob("*.db"):
        path.unlink()
    InProcessCluster(folder.state).stop()
    save_as(folder, "empty")
    history = write_history(folder.state)
    declare_users(folder)
    backup = save_as(folder, "history", since="empty")
    pay(folder)
    restore_backup(folder, backup)
    assert_behaves_like(history, folder.state)


def test_an_erased_password_hash_is_not_left_in_the_free_pages_of_the_next_backup(folder):
    passwords = {f"user{number}": StoredPassword(f"erased hash {number}" * 5) for number in range(300)}
    at_gateway(folder, lambda store: store.commit(GatewayChanges(registry=RegistryWrites(passwords=passwords))))
    assert b"erased hash" in (save_as(folder, "monday") / "state/gateway.db").read_bytes()
    at_gateway(folder, lambda store: store.commit(GatewayChanges(rows=[RowChange("password", is_cleared=True)])))
    assert b"erased hash" not in (save_as(folder, "tuesday", since="monday") / "state/gateway.db").read_bytes()


def test_a_backup_is_restored_without_its_predecessor(folder, backups, tmp_path):
    shutil.rmtree(backups[0])
    assert restore_and_audit(folder, backups[1].rename(tmp_path / "moved")) == 2


def test_an_ordinary_backup_does_not_read_the_old_records(folder, backups):
    alter(folder.database("gateway"), "UPDATE decision SET amount_minor = 1 WHERE sequence = 1")
    with pytest.raises(CommandError, match="were altered"):
        save_as(folder, "wednesday")
    assert restore_and_audit(folder, save_as(folder, "wednesday", since="tuesday")) == 2


@pytest.mark.parametrize(("settings", "full_days"), [("backups: {}", [0, 7, 14]), ("", [0])])
def test_scheduled_backups_read_all_records_once_a_week(folder, monkeypatch, settings, full_days):
    folder.config.write_text(f"{folder.config.read_text()}\n{settings}")
    start_us, results = clock.wall_us(), {}
    for day in 0, 6, 7, 13, 14:
        monkeypatch.setattr(clock, "wall_us", lambda day=day: start_us + day * 86_400_000_000)
        results[day] = back_up(folder, f"day-{day}")
    assert [day for day, result in results.items() if not result.report.is_incremental] == full_days
    assert [day for day, result in results.items() if result.previous is None] == [0]


@pytest.mark.parametrize("name", ["state/HDFC.db", "backup-checkpoint.json", MANIFEST])
@pytest.mark.parametrize("damage", [flip_a_byte, lambda path: path.unlink()], ids=["changed", "missing"])
def test_a_damaged_previous_backup_is_reported_and_not_inherited(folder, damage, name):
    damage(save_as(folder, "monday") / name)
    result = back_up(folder, "tuesday")
    assert (result.previous, list(result.warnings)) == (None, ["previous_backup_unusable"])
    assert restore_and_audit(folder, folder.root / "backups/tuesday") == 1


def test_a_backup_after_a_restore_reads_everything_and_says_why(folder, backups):
    restore_backup(folder, backups[0])
    pay(folder)
    assert list(back_up(folder, "wednesday").warnings) == ["previous_backup_unusable", "history_replaced"]
    assert restore_and_audit(folder, save_as(folder, "thursday", since="wednesday")) == 2


def test_a_backup_after_the_recovery_of_a_bank_raises_no_alarm(folder, backups):
    folder.database("HDFC").unlink()
    paths = {node: folder.database(node) for node in ("gateway", *BANKS)}
    rebuild_bank(paths, "HDFC", dict.fromkeys(("alice", "bob"), OPENING_MINOR))
    assert list(back_up(folder, "wednesday").warnings) == ["previous_backup_unusable", "history_replaced"]


def add_bank(folder):
    folder.config.write_text(f"{CONFIG}  AXIS:\n    address: localhost:7009\n")
    run_without_loop(run_without_loop(database_at(folder.database("AXIS")).open_bank("AXIS")).close())


def test_a_backup_includes_a_bank_that_the_previous_backup_lacks(folder, backups):
    add_bank(folder)
    assert list(back_up(folder, "wednesday").warnings) == ["previous_backup_unusable"]
    assert (folder.root / "backups/wednesday/state/AXIS.db").exists()


@pytest.mark.parametrize("cover", ["none", "a new bank", "a damaged backup", "--from-scratch", "--full-audit"])
def test_reading_everything_does_not_hide_a_rewritten_history(folder, backups, cover):
    shutil.copytree(backups[0] / "state", folder.state, dirs_exist_ok=True)
    pay(folder)
    if cover == "a new bank":
        add_bank(folder)
    elif cover == "a damaged backup":
        flip_a_byte(backups[1] / "state/gateway.db")
    options = [cover] if cover.startswith("--") else []
    done = CliRunner().invoke(backup_command, [f"--file={folder.config}", "-o", "json", *options])
    assert "history_rewritten" in [warning["code"] for warning in json.loads(done.stdout)["coded_warnings"]]
    assert done.exit_code == 8


def test_retention_never_deletes_the_last_backup_of_a_lost_history(folder, backups):
    last = backups[1].rename(backups[1].with_name("2001-01-01T00-00-00Z"))
    shutil.copytree(backups[0] / "state", folder.state, dirs_exist_ok=True)
    back_up(folder, "2002-01-01T00-00-00Z")
    assert CliRunner().invoke(backup_command, [f"--file={folder.config}", "--keep=1"]).exit_code == 0
    assert list(last.parent.glob("200*")) == [last]


def test_a_bank_that_repeats_an_old_abort_cannot_produce_a_backup_that_fails_to_restore(folder):
    def report_abort_again(times):
        alter(folder.database("HDFC"), "DROP INDEX IF EXISTS journal_by_transaction")
        with database_at(folder.database("HDFC")).read_bank("HDFC") as ledger:
            *_, [*_, abort] = ledger.entries()
            chain = HashChain(ledger.chain.newest())
        repeats = [replace(abort, sequence=abort.sequence + 1 + number) for number in range(times)]
        chain.append(repeats, 1)
        with closing(apsw.Connection(str(folder.database("HDFC")))) as connection:
            run_without_loop(
                SqliteBankStore(connection).commit(LedgerChanges(entries=repeats), chain.take_changes())
            )

    cluster = InProcessCluster(folder.state)
    cluster.pay(10**6)
    cluster.stop()
    save_as(folder, "monday")
    honest = folder.database("HDFC").read_bytes()
    # A running bank does not show its schema.
    with patch("nodes.storage.sqlite.reader.check_schema", return_value=[]):
        report_abort_again(2)
        with pytest.raises(CommandError, match="recorded more than one outcome for it in epoch"):
            save_as(folder, "tuesday", since="monday")
        folder.database("HDFC").write_bytes(honest)
        report_abort_again(1)
        with pytest.raises(CommandError, match=r"no backup was made.*HDFC"):
            save_as(folder, "tuesday", since="monday")


def test_an_interrupted_backup_leaves_the_other_backups_as_they_were(folder, backups, monkeypatch):
    pay(folder)
    before = read_files(folder.root / "backups")
    monkeypatch.setattr(backup_module, "write_manifest", lambda *_, **__: signal.raise_signal(signal.SIGTERM))
    with pytest.raises(KeyboardInterrupt):
        back_up(folder, "wednesday")
    assert read_files(folder.root / "backups") == before


def test_an_altered_new_record_stops_a_backup(folder, backups):
    pay(folder)
    alter(folder.database("gateway"), "UPDATE decision SET amount_minor = 1 WHERE sequence = 3")
    with pytest.raises(CommandError, match=r"no backup was made.*records 3 to 3 were altered"):
        back_up(folder, "wednesday")
    assert sorted(backups[0].parent.iterdir()) == list(backups)


def test_a_backup_stays_valid_when_an_auditor_reads_it(folder, backups):
    """The audit reads the backup's files, and not the servers that its settings name."""
    saved = ClusterFolder(backups[1])
    saved.config.write_text(f"gateway:\n  database: postgresql://node@localhost:1/live\n{CONFIG}")
    assert audit_stopped(load_config(saved.config), {}, saved.outbox).findings == []
    saved.config.write_text(CONFIG)
    assert restore_and_audit(folder, saved.root) == 2


def test_a_cluster_does_not_start_in_a_backup(folder):
    with pytest.raises(CommandError, match="is a backup"):
        require_databases(load_config(save_as(folder, "monday") / "cluster.yaml"))


def test_the_previous_backup_may_be_in_another_directory(folder, backups, tmp_path):
    for number, (previous, used) in enumerate([(backups[0], backups[0]), (backups[0].parent, backups[1])]):
        options = [str(tmp_path / str(number)), f"--previous={previous}", f"--file={folder.config}", "-o", "json"]
        assert json.loads(CliRunner().invoke(backup_command, options).stdout)["previous"] == str(used)
    assert list(back_up(folder, "wednesday", previous=tmp_path / "typo").warnings) == ["previous_backup_unusable"]


def test_the_checkpoint_of_an_audit_advances_only_while_audits_pass(folder, monkeypatch):
    def audit():
        return CliRunner().invoke(audit_command, ["--files", "--checkpoint", "audited.json"])

    monkeypatch.chdir(folder.root)
    assert audit().stdout.endswith("| full audit | all records agree\n")
    pay(folder)
    assert audit().stdout.endswith(
        "| 2 decisions, 10 entries | 0 in doubt | incremental audit of 1 decision and 2 entries"
        " | all new records agree\n"
    )
    pay(folder)
    alter(folder.database("gateway"), "UPDATE decision SET memo = 'altered' WHERE sequence = 3")
    assert [audit().exit_code, audit().exit_code] == [8, 8]
    checkpoint = folder.root / "audited.json"
    checkpoint.write_text(checkpoint.read_text().replace('"bob":1200', '"bob":1201'))
    assert "audited.json was changed after it was written" in str(audit().exception)


def test_a_manifest_is_not_taken_for_a_checkpoint(folder, monkeypatch):
    monkeypatch.chdir(folder.root)
    result = CliRunner().invoke(
        audit_command, ["--files", "--checkpoint", str(save_as(folder, "monday") / MANIFEST)]
    )
    assert "backup.json is not a valid audit checkpoint" in str(result.exception)
