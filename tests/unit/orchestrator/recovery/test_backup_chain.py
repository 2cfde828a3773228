"""A chain of incremental backups restores what a full backup would, and a broken chain restores nothing."""

import shutil
import signal
import sqlite3
from contextlib import closing
from unittest.mock import patch

import apsw
import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from nodes.core.followups import refund_of
from nodes.core.hash_chain import HashChain
from nodes.core.ledger import LedgerChanges
from nodes.core.records import StoredPassword
from nodes.storage import database_at
from nodes.storage.gateway_changes import GatewayChanges, RowChange
from nodes.storage.registry_tables import RegistryWrites
from nodes.storage.sqlite.bank import SqliteBankStore
from orchestrator.cli.backup import backup as backup_command
from orchestrator.cli.backup import restore as restore_command
from orchestrator.cli.ledger import audit as audit_command
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import MANIFEST, ClusterFolder
from orchestrator.ops.audit import audit_stopped
from orchestrator.output.errors import CommandError
from orchestrator.recovery import backup as backup_module
from orchestrator.recovery import restore as restore_module
from orchestrator.recovery.backup import take_backup
from orchestrator.recovery.manifest import find_newest
from orchestrator.supervisor.preflight import require_databases
from tests.support.checkout import charge, grant
from tests.support.databases import alter
from tests.support.every_kind import assert_behaves_like, close, new_id, payment, settle, write_history
from tests.support.in_process_cluster import BANKS, OPENING_MINOR, InProcessCluster, complete
from tests.support.recovery import rebuild_bank
from tests.unit.orchestrator.recovery.test_backup import CONFIG, at_gateway, folder, pay, restore_backup

__all__ = ["folder"]


def save(folder, name, since=None):
    backups = folder.root / "backups"
    take_backup(load_config(folder.config), backups / name, find_newest(backups / since) if since else None)
    return backups / name


@pytest.fixture
def chain(folder):
    """Return the folders of a full backup and two incremental backups, each with one more payment."""
    monday = save(folder, "monday")
    pay(folder)
    tuesday = save(folder, "tuesday", since="monday")
    pay(folder)
    return monday, tuesday, save(folder, "wednesday", since="tuesday")


def read_files(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file() and path.suffix != ".lock"}


def restore_elsewhere(backup, root):
    """Restore a backup on a new machine, and return the rows of all tables."""
    new = ClusterFolder(root)
    root.mkdir()
    new.config.write_text(CONFIG)
    restore_backup(new, backup)
    assert audit_stopped(load_config(new.config), {}, new.outbox).findings == []
    rows = {}
    for node in ("gateway", *BANKS):
        with closing(sqlite3.connect(new.database(node))) as database:
            for (table,) in database.execute("SELECT name FROM sqlite_schema WHERE type = 'table'").fetchall():
                # These tables depend on how a database was written. The audit has checked the holds.
                if table not in ("hold_batch", "recent_commit", "search_secret"):
                    rows[node, table] = sorted(database.execute(f"SELECT * FROM {table}"), key=str)
    return rows


def test_a_restored_chain_has_the_rows_of_a_full_backup(folder, tmp_path):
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
    save(folder, "0")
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
        last = save(folder, str(number), since=str(number - 1))
    from_chain = restore_elsewhere(last, tmp_path / "from-chain")
    assert from_chain == restore_elsewhere(save(folder, "full"), tmp_path / "from-full")
    assert [row[:2] for row in from_chain["gateway", "password"]] == [("bob", "new")]


def test_a_history_of_every_kind_in_an_incremental_backup_behaves_like_the_original(folder):
    for path in folder.state.glob("*.db"):
        path.unlink()
    InProcessCluster(folder.state).stop()
    save(folder, "empty")
    history = write_history(folder.state)
    backup = save(folder, "history", since="empty")
    pay(folder)
    restore_backup(folder, backup)
    assert_behaves_like(history, folder.state)


def test_each_backup_of_a_chain_can_be_restored_without_an_audit(folder, chain, monkeypatch):
    monkeypatch.delattr(restore_module, "audit_copy")
    for count in (3, 2, 1):
        restored = restore_backup(folder, chain[count - 1])
        assert (restored.chain, restored.contents.decisions) == (list(chain[:count]), count)
        assert audit_stopped(load_config(folder.config), {}, folder.outbox).decisions == count


def test_a_chain_is_found_after_its_backups_were_moved_and_renamed(folder, chain, tmp_path):
    (tmp_path / "archive").mkdir()
    moved = [path.rename(tmp_path / "archive" / f"week-1-{path.name}") for path in chain]
    assert restore_backup(folder, moved[-1]).chain == moved


def flip_a_byte(path):
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 1
    path.write_bytes(content)


def replace_with_another_backup(folder, path):
    shutil.rmtree(path)
    save(folder, path.name, since="monday")


BREAKS = {
    "an altered record": (
        lambda _, chain: alter(chain[0] / "state/gateway.db", "UPDATE decision SET memo = 'x'"),
        "monday/state/gateway.db was changed after the backup was taken",
    ),
    "a damaged increment": (
        lambda _, chain: flip_a_byte(chain[1] / "state/HDFC.jsonl.zst"),
        "tuesday/state/HDFC.jsonl.zst was changed after the backup was taken",
    ),
    "a missing file": (lambda _, chain: (chain[1] / "state/SBI.jsonl.zst").unlink(), "SBI.jsonl.zst is missing"),
    "a missing link": (lambda _, chain: shutil.rmtree(chain[1]), "requires the previous .*tuesday is missing"),
    "another link": (lambda folder, chain: replace_with_another_backup(folder, chain[1]), "is a different backup"),
    "an edited manifest": (
        lambda _, chain: (path := chain[2] / MANIFEST).write_text(path.read_text().replace("tuesday", "monday")),
        "backup.json was changed after it was written",
    ),
    "a damaged manifest": (lambda _, chain: (chain[0] / MANIFEST).write_text("{"), "backup.json is damaged"),
    "no manifest": (lambda _, chain: (chain[2] / MANIFEST).unlink(), "is not a backup of a cluster"),
}


@pytest.mark.parametrize(("damage", "message"), BREAKS.values(), ids=BREAKS)
def test_a_broken_chain_is_refused_and_nothing_is_changed(folder, chain, damage, message):
    damage(folder, chain)
    before = read_files(folder.state)
    with pytest.raises(CommandError, match=message):
        restore_backup(folder, chain[-1])
    assert read_files(folder.state) == before


@pytest.mark.parametrize("damage", [flip_a_byte, lambda path: path.unlink()], ids=["changed", "missing"])
def test_a_new_machine_does_not_take_damaged_keys_from_a_backup(chain, tmp_path, damage):
    damage(ClusterFolder(chain[-1]).ca_key)
    with pytest.raises(CommandError, match=r"ca\.key is missing, or was changed after the backup"):
        restore_elsewhere(chain[-1], tmp_path / "new")
    assert not ClusterFolder(tmp_path / "new").has_certificates


def test_a_bank_that_repeats_an_old_abort_does_not_spoil_the_backups_of_the_other_nodes(folder):
    def report_abort_again(times):
        alter(folder.database("HDFC"), "DROP INDEX IF EXISTS journal_by_transaction")
        with database_at(folder.database("HDFC")).read_bank("HDFC") as ledger:
            *_, [*_, abort] = ledger.entries()
            chain = HashChain(ledger.chain.newest())
        repeats = [replace(abort, sequence=abort.sequence + 1 + number) for number in range(times)]
        chain.append(repeats, 1)
        with closing(apsw.Connection(str(folder.database("HDFC")))) as connection:
            complete(SqliteBankStore(connection).commit(LedgerChanges(entries=repeats), chain.take_changes()))

    cluster = InProcessCluster(folder.state)
    cluster.pay(10**6)
    cluster.stop()
    save(folder, "monday")
    honest = folder.database("HDFC").read_bytes()
    # A running bank does not show its schema.
    with patch("nodes.storage.sqlite.reader.check_schema", return_value=[]):
        report_abort_again(2)
        with pytest.raises(CommandError, match="recorded more than one outcome for it in epoch"):
            save(folder, "tuesday", since="monday")
        folder.database("HDFC").write_bytes(honest)
        report_abort_again(1)
        backup = save(folder, "tuesday", since="monday")
    result = CliRunner().invoke(
        restore_command, [str(backup), "--file", str(folder.config), "--uncertain-access=keep"]
    )
    assert "run `cluster recover HDFC --reason WHY`" in result.output
    assert result.exit_code == 1
    paths = {node: folder.database(node) for node in ("gateway", *BANKS)}
    rebuild_bank(paths, "HDFC", dict.fromkeys(("alice", "bob"), OPENING_MINOR))
    report = audit_stopped(load_config(folder.config), {}, folder.outbox)
    assert (report.findings, report.decisions) == ([], 2)


def test_an_interrupted_backup_leaves_the_chain_as_it_was(folder, chain, monkeypatch):
    pay(folder)
    before = read_files(folder.root / "backups")
    with monkeypatch.context() as patched:
        patched.setattr(backup_module, "_fsync_tree", lambda _: signal.raise_signal(signal.SIGTERM))
        with pytest.raises(KeyboardInterrupt):
            save(folder, "thursday", since="wednesday")
    assert read_files(folder.root / "backups") == before
    assert restore_backup(folder, save(folder, "thursday", since="wednesday")).contents.decisions == 4


def test_a_backup_does_not_continue_a_history_that_a_restore_has_abandoned(folder, chain):
    restore_backup(folder, chain[1])
    pay(folder)
    with pytest.raises(CommandError, match=r"does not match .*wednesday: the hash chain of .* omitting --since"):
        save(folder, "thursday", since="wednesday")
    assert restore_backup(folder, save(folder, "thursday", since="tuesday")).contents.decisions == 3


def test_a_backup_does_not_continue_one_with_other_banks(folder, chain):
    folder.config.write_text(CONFIG[: CONFIG.index("  SBI")])
    with pytest.raises(CommandError, match="the banks were HDFC, ICICI, SBI, and now they are HDFC, ICICI"):
        save(folder, "thursday", since="wednesday")


def test_an_altered_new_record_stops_an_incremental_backup(folder, chain):
    pay(folder)
    alter(folder.database("gateway"), "UPDATE decision SET amount_minor = 1 WHERE sequence = 4")
    with pytest.raises(CommandError, match=r"no backup was made.*records 4 to 4 were altered"):
        save(folder, "thursday", since="wednesday")
    assert sorted(path.name for path in chain[0].parent.iterdir()) == ["monday", "tuesday", "wednesday"]


def test_a_backup_stays_valid_when_an_auditor_reads_it(folder, chain):
    """The audit reads the backup's files, and not the servers that its settings name."""
    saved = ClusterFolder(chain[0])
    saved.config.write_text(f"gateway:\n  database: postgresql://node@localhost:1/live\n{CONFIG}")
    assert audit_stopped(load_config(saved.config), {}, saved.outbox).findings == []
    assert restore_backup(folder, chain[-1]).contents.decisions == 3


def test_a_cluster_does_not_start_in_an_incremental_backup(chain):
    with pytest.raises(CommandError, match="is an incremental backup"):
        require_databases(load_config(chain[1] / "cluster.yaml"))


def test_a_folder_of_backups_stands_for_the_newest_one(folder, chain, monkeypatch):
    monkeypatch.chdir(folder.root)
    pay(folder)
    output = CliRunner().invoke(backup_command, ["--since", "backups"], catch_exceptions=False).output
    assert f"continues {chain[-1]} to 4 transactions" in output
    assert "incremental audit of 1 decision and 2 entries: all new records agree" in output
    with pytest.raises(CommandError, match=r"no backup on which to base an incremental backup"):
        find_newest(folder.state)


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


def test_a_manifest_is_not_taken_for_a_checkpoint(folder, chain, monkeypatch):
    monkeypatch.chdir(folder.root)
    result = CliRunner().invoke(audit_command, ["--files", "--checkpoint", str(chain[0] / MANIFEST)])
    assert "backup.json is not a valid audit checkpoint" in str(result.exception)
