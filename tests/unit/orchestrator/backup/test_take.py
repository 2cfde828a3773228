"""A backup is complete or absent. A restore loses no file."""

import os
import shutil
import signal
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from nodes.common.errors import CommandError, ConfigError
from nodes.common.location import MANIFEST
from nodes.common.lock import file_lock
from nodes.core.mandates import revocation_of, termination_of
from nodes.core.models import Contradiction, Reason
from nodes.recovery.manifest import write_manifest
from nodes.storage.gateway_changes import GatewayChanges
from orchestrator.backup import take as backup_module
from orchestrator.backup.take import take_backup
from orchestrator.cli.backups.recover import restore
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import ClusterFolder
from tests.support.backups import CONFIG, at_gateway, declare_users, pay, restore_backup, save, saved_keys
from tests.support.backups import folder as folder
from tests.support.backups import run_banks as run_banks
from tests.support.checkout import (
    assert_checkout_behaves_like,
    charge,
    grant,
    reason_of,
    write_checkout_history,
)
from tests.support.databases import alter
from tests.support.every_kind import assert_behaves_like, write_history
from tests.support.in_process_cluster import InProcessCluster

pytestmark = pytest.mark.slow


def test_a_restore_replaces_only_the_databases_and_keeps_the_old_ones(folder):
    backup, report = save(folder)
    pay(folder)
    folder.ca_key.write_text("the key of now")
    newest = folder.database("gateway").read_bytes()
    restored = restore_backup(folder, backup)
    assert (restored.decisions, report.decisions) == (1, 1)
    assert folder.ca_key.read_text() == "the key of now"
    assert Path(restored.databases["gateway"].previous).read_bytes() == newest


def test_a_restored_history_of_every_kind_behaves_like_the_original(folder):
    for path in folder.state.glob("*.db"):
        path.unlink()
    history = write_history(folder.state)
    declare_users(folder)
    backup, _ = save(folder)
    pay(folder)
    restore_backup(folder, backup)
    assert at_gateway(folder, lambda store: store.windows()) == history.windows
    assert_behaves_like(history, folder.state)


def test_a_restore_keeps_requests_and_mandates_and_repeats_a_later_revocation(folder):
    for path in folder.state.glob("*.db"):
        path.unlink()
    history = write_checkout_history(folder.state)
    declare_users(folder)
    granted = grant(cluster := InProcessCluster(folder.state))
    cluster.stop()
    backup, _ = save(folder)
    (cluster := InProcessCluster(folder.state)).submit(revocation_of(granted, "alice", 1))
    cluster.stop()
    restore_backup(folder, backup)
    cluster = InProcessCluster(folder.state)
    assert reason_of(cluster.submit(charge(cluster, granted, 1))) is Reason.MANDATE_REVOKED
    cluster.submit(termination_of(revocation_of(granted, "alice", 1), 1))
    cluster.stop()
    assert_checkout_behaves_like(history, folder.state)


def test_a_recorded_contradiction_blocks_neither_backup_nor_restore(folder):
    """The record is permanent. If it blocked backups, one false report by a stolen bank key would end them."""
    texts = "HDFC holds a transaction of epoch 9", "epoch 1"
    found = Contradiction(bytes(16), "alice", 9, *texts)
    at_gateway(folder, lambda store: store.commit(GatewayChanges(contradictions=[found])))
    backup, report = save(folder)
    assert [found.message for found in report.warnings] == ["; on record: ".join(texts)]
    assert restore_backup(folder, backup).decisions == 1


@pytest.mark.parametrize("name", ["saved", ".cluster-backup-planted.part"])
def test_a_backup_does_not_follow_a_planted_symlink(folder, tmp_path, name):
    theirs = tmp_path / "theirs"
    theirs.mkdir()
    (folder.root / name).symlink_to(theirs)
    with suppress(CommandError):
        save(folder)
    assert list(theirs.iterdir()) == []


def test_a_backup_that_would_fill_the_disk_is_refused(folder, monkeypatch):
    free = 16 * 1024**2 + folder.database("gateway").stat().st_size
    monkeypatch.setattr(backup_module.shutil, "disk_usage", lambda _: SimpleNamespace(free=free))
    with pytest.raises(CommandError, match="not enough space for a backup in"):
        save(folder)


def test_a_terminated_backup_leaves_no_partial_copy(folder, monkeypatch):
    """A crontab with `timeout` may terminate one every hour."""
    monkeypatch.setattr(backup_module, "audit_copy", lambda *_, **__: signal.raise_signal(signal.SIGTERM))
    with pytest.raises(KeyboardInterrupt):
        save(folder)
    assert not list(folder.root.glob(".*.part"))


def test_the_configuration_of_a_backup_turns_no_second_approver_off(folder):
    folder.config.write_text(f"{CONFIG}\nsecond_approver: false\n")
    backup, _ = save(folder)
    keys = saved_keys(folder)
    shutil.rmtree(folder.certs)
    folder.config.unlink()
    restore_backup(folder, backup, keys=keys)
    assert folder.config.read_text() == f"{CONFIG}\nsecond_approver: keep\n"


def test_a_new_folder_receives_the_configuration_and_keys_even_if_its_state_is_on_another_disk(folder):
    backup, _ = save(folder)
    new = ClusterFolder(folder.root.with_name("new"))
    new.root.mkdir()
    with TemporaryDirectory(dir="/dev/shm") as disk:
        new.state.symlink_to(disk)
        assert restore_backup(new, backup, keys=saved_keys(folder)).decisions == 1
        assert (new.config.read_text(), new.ca_key.read_text()) == (CONFIG, folder.ca_key.read_text())


def test_a_restore_in_a_subfolder_does_not_touch_the_cluster_above(folder, monkeypatch):
    backup, _ = save(folder)
    new = folder.root / "new"
    new.mkdir()
    monkeypatch.chdir(new)
    done = CliRunner().invoke(restore, [str(backup)])
    assert (done.exit_code, list(folder.state.glob("*before-recovery*"))) == (1, [])
    assert "there is no cluster.yaml here" in str(done.exception)
    monkeypatch.chdir(folder.root)
    assert CliRunner().invoke(restore, [str(backup), "--accept-loss"]).exit_code == 0


def test_a_backup_with_an_unknown_bank_is_not_restored(folder):
    backup, _ = save(folder)
    folder.config.write_text(CONFIG.replace("  HDFC:\n    address: localhost:7000\n", ""))
    with pytest.raises(CommandError, match="HDFC"):
        restore_backup(folder, backup)


def test_inconsistent_databases_are_neither_backed_up_nor_restored(folder):
    old, _ = save(folder)
    pay(folder)
    gateway = folder.database("gateway")
    newest = gateway.read_bytes()
    shutil.copy(gateway, old / "state")
    with pytest.raises(CommandError, match=r"gateway\.db was changed after the backup was taken"):
        restore_backup(folder, old)
    assert gateway.read_bytes() == newest
    shutil.copy(old / "state" / "HDFC.db", folder.state)
    with pytest.raises(CommandError, match="no backup was made"):
        take_backup(load_config(folder.config), folder.root / "another")
    assert not (folder.root / "another").exists()


def test_a_running_cluster_is_not_restored(folder):
    backup, _ = save(folder)
    with file_lock(folder.supervisor_lock), pytest.raises(CommandError, match="the cluster is up"):
        restore_backup(folder, backup)


def test_a_backup_has_no_bank_addresses(folder):
    """A copy that is tried elsewhere must not call the original banks."""
    at_gateway(folder, lambda store: store.save_bank("HDFC", "localhost:7000"))
    backup, _ = save(folder)
    assert at_gateway(ClusterFolder(backup), lambda store: store.banks()) == {}


@pytest.mark.parametrize(
    ("node", "statement", "finding"),
    [
        ("gateway", "UPDATE counters SET committed = 7", "file: gateway: its table counters"),
        ("HDFC", "DROP INDEX journal_by_transaction", "file: HDFC: its schema is missing"),
        ("HDFC", "UPDATE journal SET kind = 9", "chain: HDFC: records 1 to 2 were altered"),
    ],
)
def test_damage_stops_a_backup_even_if_the_copy_would_not_show_it(folder, node, statement, finding):
    alter(folder.database(node), statement)
    with pytest.raises(CommandError, match=f"no backup was made.*{finding}"):
        save(folder)
    assert not list(folder.root.glob("*saved*"))


def test_a_backup_of_a_running_cluster_has_every_bank_or_fails(folder, run_banks):
    run_banks(lambda banks: banks[:2])
    with pytest.raises(CommandError, match="the running banks are HDFC, ICICI:"):
        save(folder)


def test_a_backup_of_a_running_cluster_takes_another_snapshot_if_one_is_inconsistent(folder, run_banks):
    is_damaged = [False, True]
    run_banks(lambda banks: [*banks[:2], replace(banks[2], accounts=[])] if is_damaged.pop() else banks)
    assert not save(folder)[1].findings_and_warnings
    assert not is_damaged


@pytest.mark.parametrize("fields", [{"sequence": 1}, {"amount_minor": 2**64 - 1}, {"payment_id": b"?"}], ids=str)
def test_a_bank_whose_records_cannot_be_stored_is_named(folder, run_banks, fields):
    def forge(bank):
        return replace(
            bank, entries=lambda: ([replace(each, **fields) for each in page] for page in bank.entries())
        )

    run_banks(lambda banks: [*banks[:2], forge(banks[2])])
    assert save(folder)[1].absent["SBI"].startswith("chain: SBI: ")


def test_a_bank_on_another_host_is_read_only_while_the_cluster_runs(folder, run_banks):
    banks = CONFIG.replace("localhost:7002", "10.0.0.2:7002")
    folder.config.write_text(f"gateway:\n  address: 10.0.0.1:6999\n{banks}    runs: elsewhere\n")
    assert list(take_backup(load_config(folder.config), folder.root / "stopped").report.absent) == ["SBI"]
    run_banks(list)
    assert save(folder)[1].absent == {}


def test_a_backup_refuses_a_folder_that_is_not_empty(folder):
    backup, _ = save(folder)
    with pytest.raises(CommandError, match="already exists"):
        take_backup(load_config(folder.config), backup)


def test_a_backup_to_a_mount_point_is_refused_before_anything_is_copied(folder, monkeypatch):
    disk = folder.root / "disk"
    disk.mkdir()
    monkeypatch.setattr(Path, "is_mount", lambda path: path == disk)
    with pytest.raises(CommandError, match="choose a new directory inside it"):
        take_backup(load_config(folder.config), disk)


def test_only_its_owner_can_change_the_folder_of_all_backups(folder):
    """Otherwise others could put a forged backup in the place of one, whatever its own mode."""
    before = os.umask(0)
    try:
        take_backup(load_config(folder.config), folder.root / "backups" / "monday")
    finally:
        os.umask(before)
    assert (folder.root / "backups").stat().st_mode & 0o777 == 0o700


def test_a_users_file_outside_the_folder_is_not_saved(folder):
    (folder.root / "users.json").rename(folder.root.with_name("users.json"))
    folder.config.write_text(f"users: ../users.json\n{CONFIG}")
    save(folder)
    assert not list(folder.root.rglob("users.json"))


@pytest.mark.parametrize("users", ["cluster", "nodes/bank/__main__.py", "sitecustomize.py"])
def test_a_backup_cannot_install_a_program_as_its_users_file(folder, users):
    backup, report = save(folder)
    shutil.rmtree(folder.certs)
    folder.config.unlink()
    (backup / MANIFEST).unlink()
    (backup / "cluster.yaml").write_text(f"users: {users}\n{CONFIG}")
    (backup / users).parent.mkdir(parents=True, exist_ok=True)
    (backup / users).write_text("import theirs")
    write_manifest(backup, report, b"the forger's key", "", 0)
    newest = folder.database("gateway").read_bytes()
    with pytest.raises(ConfigError, match="not valid JSON"):
        restore_backup(folder, backup, is_unauthenticated=True)
    assert not (folder.root / users).exists()
    assert folder.database("gateway").read_bytes() == newest
