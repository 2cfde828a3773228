"""One command recovers whatever was lost, from a backup and the commit log, and can always be repeated."""

import json
import os
import re
import shutil
from pathlib import Path
from unittest.mock import patch

import pytest
from click.testing import CliRunner

from interbank import Outbox, PaymentOrder, new_payment_id
from interbank.blocking import run_without_loop
from nodes.common.errors import CommandError
from nodes.common.lock import cluster_lock, file_lock
from nodes.core.users.banks import Bank
from nodes.core.users.changes import remove
from nodes.core.users.registry import StoredPassword
from nodes.core.users.registry_log import RegistryChange
from nodes.core.users.user_plan import plan_additions
from nodes.gateway.logs.commit_log import CommitLog
from nodes.security.trust_record import encode_trust_record
from nodes.storage.errors import SchemaVersionError
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.registry_change import store_registry_change
from nodes.storage.registry_tables import RegistryWrites
from nodes.storage.sqlite import SqliteDatabase, file_check
from orchestrator.backup.keys import find_keys
from orchestrator.backup.recover_cluster import rehearse
from orchestrator.cli.backups.backup import backup
from orchestrator.cli.backups.recover import recover
from orchestrator.cli.main import cluster
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import init_folder
from orchestrator.config.users import read_users
from orchestrator.pki.authority import load_trusted
from orchestrator.pki.revocation import known_revocations, record_trust, resolve_identity
from tests.support.databases import alter
from tests.support.in_process_cluster import BANKS, InProcessCluster
from tests.support.recovery import log_location, logging_commits, open_store
from tests.support.recovery_site import NODES, Site, flip
from tests.support.recovery_site import original as original
from tests.support.recovery_site import site as site
from tests.support.registry import seed_registry
from tests.support.running_cluster import with_setting

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("has_backup", [True, False], ids=["a backup", "no backup"])
@pytest.mark.parametrize(
    "faults",
    [
        dict.fromkeys(NODES, "lost"),
        dict.fromkeys(NODES, "late"),
        {"gateway": "early", "HDFC": "late", "ICICI": "lost"},
        {"gateway": "flipped", "SBI": "early"},
        {"HDFC": "flipped"},
    ],
    ids=str,
)
def test_exactly_the_affected_databases_are_recovered_and_the_old_ones_kept(site, faults, has_backup):
    site.suffer(**faults)
    site.lose(*[] if has_backup else ["backups"])
    before = site.files()
    with patch.object(file_check, "_checking", wraps=file_check._checking) as read_whole:
        result = site.recover()
    assert (result.recovered, result.losses) == (list(faults), [])
    assert result.is_full_audit is read_whole.called is not has_backup
    after = {str(path): content for path, content in site.files().items()}
    for node in {*faults, *BANKS}:
        step, path = result.databases[node], site.paths[node]
        assert step.state == {"lost": "missing", "flipped": "damaged", None: "current"}.get(
            faults.get(node), "stale"
        )
        assert after.get(step.previous if step.source else str(path)) == before.get(path)
    assert site.contents() == site.before
    assert site.recover().recovered == []


@pytest.mark.parametrize("is_started", [True, False])
def test_further_disasters_are_recovered_exactly_from_the_same_backup(site, is_started):
    for lost in (NODES, ["gateway", "SBI"], ["HDFC"], ["gateway"]):
        before = site.contents()
        site.suffer(**dict.fromkeys(lost, "lost"))
        result = site.recover()
        assert (result.recovered, result.losses, result.is_full_audit) == (lost, [], False)
        assert site.contents() == before
        if is_started:
            site.pay()
    assert len(site.nodes.audit().recoveries) == 8
    site.back_up("second")


@pytest.mark.parametrize("point", ["log", *NODES])
def test_an_interrupted_recovery_can_be_repeated(site, point):
    site.suffer(gateway="late", HDFC="lost", ICICI="early", SBI="late")
    swap = SqliteDatabase.replace_with

    def swap_or_die(database, staged):
        if database.path.stem == point:
            raise KeyboardInterrupt
        return swap(database, staged)

    dying = patch.object(SqliteDatabase, "replace_with", swap_or_die)
    if point == "log":
        dying = patch.object(CommitLog, "lead", side_effect=KeyboardInterrupt)
    with dying, pytest.raises(KeyboardInterrupt):
        site.recover()
    order, result = [*NODES], site.recover()
    assert result.recovered == order[1 if point == "log" else order.index(point) :]
    assert site.contents() == site.before


@pytest.mark.parametrize("node", ["gateway", "HDFC"])
@pytest.mark.parametrize("is_old", [True, False], ids=["an old copy", "current"])
def test_an_altered_record_that_only_a_full_audit_finds_is_repaired(site, monkeypatch, node, is_old):
    monkeypatch.setattr("nodes.storage.verify._ENTRIES_MAX", 1)
    if is_old:
        site.suffer(**{node: "late"}), site.lose("backups")
    change = "decision SET memo = 'forged'" if node == "gateway" else "journal SET at_us = 7"
    alter(site.paths[node], f"UPDATE {change} WHERE sequence = 3")
    assert site.recover().recovered == [node]
    assert site.contents() == site.before


def test_a_password_that_was_planted_in_a_stale_database_is_not_recovered(site):
    site.suffer(gateway="late")
    with open_store(site.paths["gateway"]) as store:
        passwords = run_without_loop(store.registry.read_passwords(0, 9))
        run_without_loop(
            store.commit(GatewayChanges(registry=RegistryWrites(passwords={"bob": StoredPassword("mine")})))
        )
    site.recover()
    with open_store(site.paths["gateway"]) as store:
        assert run_without_loop(store.registry.read_passwords(0, 9)) == passwords


@pytest.mark.parametrize("name", ["backup.json", "state/gateway.db", "state/SBI.db"])
def test_a_damaged_backup_is_skipped_but_fails_a_rehearsal(site, name):
    flip((second := site.back_up("second")) / name)
    site.lose("state")
    site.assert_refused("second", run=rehearse, backup=second)
    assert site.recover().backup == str(second.with_name("first"))
    assert site.contents() == site.before


def test_deleted_segments_are_a_gap_only_for_a_backup_that_does_not_cover_them(site, monkeypatch):
    monkeypatch.setattr("nodes.storage.commit_log.SEGMENT_BYTES", 1)
    monkeypatch.setattr("nodes.telemetry.archives.Archiver._compress", lambda *_: None)
    site.pay(), site.back_up("second"), site.pay()
    before = site.contents()
    min(site.root.glob("commit-log/gateway/*.log.*")).unlink()
    site.lose("state")
    site.assert_refused("before the gap end at transaction 4", backup=site.root / "backups" / "first")
    site.recover()
    assert site.contents() == before


@pytest.fixture
def pruned(site, tmp_path, monkeypatch):
    """Back up to another disk until the log is pruned, and return that disk and the cluster's contents."""
    monkeypatch.setattr("nodes.storage.commit_log.SEGMENT_BYTES", 1)
    monkeypatch.setattr("nodes.telemetry.archives.Archiver._compress", lambda *_: None)
    site.lose("backups"), site.pay(), site.pay()
    arguments = [f"--file={site.folder.config}", "-ojson"]
    done = CliRunner().invoke(backup, [*arguments, f"--into={tmp_path / 'disk'}", "--keep=1"])
    assert json.loads(done.stdout)["deleted_segments"]
    CliRunner().invoke(backup, [*arguments, str(tmp_path / "stick" / "once")], catch_exceptions=False)
    shutil.rmtree(tmp_path / "stick")
    site.pay()
    return tmp_path / "disk", site.contents()


@pytest.mark.parametrize("lost", [["gateway"], NODES])
def test_a_plain_recovery_finds_the_backups_wherever_the_cluster_has_written_them(site, pruned, lost):
    site.lose("state") if lost == NODES else site.suffer(gateway="lost")
    result = site.recover()
    assert (Path(result.backup).parent, site.contents()) == pruned


@pytest.mark.parametrize("has_record", [True, False], ids=["a record of the backups", "only a pruned log"])
def test_no_recovery_loses_all_users_while_a_backup_may_exist(site, pruned, has_record):
    disk, before = pruned
    site.suffer(gateway="lost"), disk.rename(unmounted := disk.with_name("unmounted"))
    if not has_record:
        site.folder.backup_place.unlink(), site.folder.backup_directories.unlink()
    site.assert_refused("--backup", accept_loss=True)
    site.recover(backup=unmounted)
    assert site.contents() == before


@pytest.mark.parametrize("lost", [["gateway"], ["gateway", "HDFC"], NODES], ids=str)
def test_an_unstarted_recovery_is_replaced_when_a_better_backup_turns_up(site, tmp_path, monkeypatch, lost):
    monkeypatch.setattr("nodes.storage.commit_log.SEGMENT_BYTES", 1)
    monkeypatch.setattr("nodes.telemetry.archives.Archiver._compress", lambda *_: None)
    site.pay(), site.back_up("second").rename(better := tmp_path / "second"), site.pay()
    before = site.contents()
    min(site.root.glob("commit-log/gateway/*.log.*")).unlink()
    site.suffer(**dict.fromkeys(lost, "lost"))
    assert site.recover(accept_loss=True).losses
    assert site.recover().recovered == []
    assert site.recover(backup=better).losses == []
    assert (site.contents(), list(site.folder.logs.glob("dropped-*"))) == (before, [])
    site.pay(), site.suffer(gateway="lost")
    assert site.recover(backup=better).losses == []


def test_a_pruned_log_that_arrives_on_a_new_machine_after_the_recovery_is_never_ignored(site, pruned, tmp_path):
    (disk, before), new = pruned, Site(tmp_path / "new")
    new.root.mkdir()
    new.recover(backup=disk, keys=site.root / "keys", accept_loss=True)
    shutil.copytree(site.root / "commit-log", new.root / "commit-log", dirs_exist_ok=True)
    disk.rename(unmounted := disk.with_name("unmounted"))
    new.assert_refused("--backup", accept_loss=True)
    unmounted.rename(disk)
    assert new.recover().losses == []
    with new.running():
        pass
    assert new.contents() == before


def test_a_recovery_from_a_backup_alone_warns_first_and_a_repetition_reports_the_same(site, tmp_path):
    def run(site, *options):
        done = CliRunner().invoke(recover, [f"--file={site.folder.config}", *options])
        varying = r"The previous data .*\n|.* s (so far|left)\n|dropped-\S+|, [\d,]+ days ago|"
        ignored = re.compile(varying + re.escape(str(site.root)))
        return ignored.sub("", done.stdout), ignored.sub("", done.stderr)

    site.suffer(gateway="lost", HDFC="lost"), site.lose("commit-log")
    uninterrupted = Site(shutil.copytree(site.root, tmp_path / "other"))
    report, plan = run(uninterrupted, "--accept-loss")
    assert "passkey" in plan
    assert all(line in plan or re.match(r"Recovered |/logs/|Next: ", line) for line in report.splitlines())
    with site.killed_before("HDFC"):
        site.recover(accept_loss=True)
    assert run(site, "--yes")[0] == report


@pytest.mark.parametrize("node", ["gateway", "HDFC"])
def test_a_database_of_another_cluster_is_neither_used_nor_replaced(site, node, monkeypatch):
    monkeypatch.setattr("tests.support.in_process_cluster.COMMIT_LOG_KEY", bytes(32))
    other = InProcessCluster(site.root / "other")
    with logging_commits(other.gateway.store, log_location(site.root / "other")):
        other.pay(), other.stop()
    site.suffer(**{node: "other"})
    site.assert_refused("another cluster", accept_loss=True)


def test_a_payment_that_was_in_flight_during_the_backup_is_posted_once(site):
    with site.running() as nodes:
        nodes.pay(7, missed_by="HDFC")
    site.back_up("second"), site.pay()
    before = site.contents()
    site.lose("state")
    assert not site.recover().is_full_audit
    assert site.contents()["HDFC"]["bob"] == before["HDFC"]["bob"] + 7


def test_a_bank_that_joined_after_the_backup_starts_from_an_empty_ledger(site):
    config = site.folder.config
    config.write_text(config.read_text().replace("\nbanks:\n", "\nbanks:\n  AXIS:\n    address: localhost:7999\n"))
    assert site.recover().recovered == []
    with site.running() as nodes:
        run_without_loop(seed_registry(nodes.gateway.store, [], map(Bank, ["AXIS", *BANKS]), nodes.gateway.chain))
    site.lose("state")
    result = site.recover()
    assert (result.databases["AXIS"].source, result.is_full_audit) == ("empty", False)


def test_a_payment_that_was_waiting_in_the_backups_outbox_is_not_sent(site):
    Outbox(site.folder.outbox).save("alice", PaymentOrder(new_payment_id(), "alice@HDFC", "bob@SBI", 100, "INR"))
    site.back_up("second"), site.folder.outbox.unlink()
    assert site.recover().recovered == ["outbox"]
    assert Outbox(site.folder.outbox).all_items() == []


def move_to_new_machine(site, tmp_path):
    shutil.copytree(site.root / "commit-log", tmp_path / "new" / "commit-log")
    return Site(tmp_path / "new"), {"backup": site.root / "backups", "keys": site.root / "keys"}


def test_the_backups_users_file_does_not_bring_back_a_removed_user_on_a_new_machine(site, tmp_path):
    with site.running() as nodes:
        store, change = nodes.gateway.store, RegistryChange(0, "eve", "cluster apply", 9)
        bob = remove(run_without_loop(store.registry.load_users(["bob"]))["bob"])
        run_without_loop(store_registry_change(store, nodes.gateway.chain, change, [bob]))
    new, options = move_to_new_machine(site, tmp_path)
    assert new.recover(**options).decisions == 8
    assert not new.folder.restoring.exists()
    [entry] = [user for user in read_users(load_config(new.folder.config)) if user.name == "bob"]
    with new.running() as nodes:
        bob = run_without_loop(nodes.gateway.store.registry.load_users(["bob"]))["bob"]
    assert not plan_additions(bob, entry, "eve").is_enabled
    assert new.contents() == site.before


def test_the_backups_configuration_must_list_the_banks_that_joined_later(site, tmp_path):
    with site.running() as nodes:
        run_without_loop(seed_registry(nodes.gateway.store, [], map(Bank, ["AXIS", *BANKS]), nodes.gateway.chain))
    new, options = move_to_new_machine(site, tmp_path)
    with pytest.raises(CommandError, match="add the bank AXIS"):
        new.recover(**options, accept_loss=True)


def test_a_rehearsal_touches_nothing_of_a_running_cluster_and_fails_if_data_would_be_lost(site):
    with site.running(), file_lock(site.folder.supervisor_lock):
        site.assert_refused("the cluster is up")
        with cluster_lock(site.folder.state):
            before, result = site.files(), site.recover(rehearse, keys=site.root / "keys")
        assert site.files() == before
    assert (result.decisions, result.is_full_audit) == (8, True)
    flip(next(site.root.glob("commit-log/gateway/*.log")))
    site.assert_refused("--accept-loss", run=rehearse)


def test_the_command_prints_its_plan_and_its_result_and_a_dry_run_changes_nothing(site):
    def run(*options):
        return CliRunner().invoke(recover, [f"--file={site.folder.config}", *options], catch_exceptions=False)

    site.lose("state")
    before = site.files()
    assert [
        run(*bad).exit_code for bad in (["--to=soon"], ["--reason=two\nlines"], ["--reason=x", "--by=a b"])
    ] == [2] * 3
    assert run("gateway", "--reason=lost").exit_code == 2
    assert "HDFC: missing" in run("--dry-run").stderr
    with pytest.raises(CommandError, match="--yes"):
        run()
    assert site.files() == before
    assert json.loads(run("--yes", "-ojson").stdout)["recovered"] == [*NODES]


def test_a_new_directory_does_not_write_to_a_commit_log_until_its_owner_is_released(site, tmp_path):
    config, new, lines = site.folder.config, Site(tmp_path / "new"), []
    config.write_text(with_setting(config.read_text(), "gateway", f"commit_log: {site.root}/commit-log"))
    (owner := site.root / "commit-log/gateway/owner").write_text(f"{site.root}\n")
    second, keys = site.back_up("second"), site.root / "keys"
    new.root.mkdir()
    before = site.files()
    with pytest.raises(CommandError, match=str(owner)):
        new.recover(backup=second, keys=keys, announce=lines.append)
    assert site.files() == before
    assert any("certificate" in line for line in lines), "the notes about the installed keys are not lost"
    owner.unlink()
    assert new.recover(backup=second, keys=keys).decisions == 8


def test_a_database_of_an_unsupported_release_is_not_taken_as_damaged(site):
    alter(site.paths["HDFC"], "PRAGMA user_version = 5")
    before = site.files()
    with pytest.raises(SchemaVersionError):
        site.recover()
    assert site.files() == before


def test_deleted_or_outdated_revocations_are_noticed_even_on_a_share_without_chmod(site):
    folder, config = site.folder, load_config(site.folder.config)
    path, revoked = log_location(site.root).folder / "revocations", {resolve_identity(config, "shell"): 1}
    with file_lock(folder.supervisor_lock):
        record_trust(config)
    outdated = path.read_bytes()
    record = encode_trust_record(find_keys(folder, None).commit_log, folder.ca_certificate.read_bytes(), revoked)
    with site.running():
        site.log.trust_record = lambda: record
        with (
            patch("os.fchmod", side_effect=PermissionError),
            patch("asyncio.sleep", side_effect=EOFError),
            pytest.raises(EOFError),
        ):
            run_without_loop(site.log.run(None))
    assert path.read_bytes() == record
    site.lose("state", "logs"), path.unlink()
    site.assert_refused("--accept-loss")
    path.write_bytes(outdated)
    assert site.recover(accept_loss=True).losses
    site.assert_refused("--accept-loss")
    path.write_bytes(record)
    with (
        patch("orchestrator.backup.keys.write_revocations", side_effect=PermissionError),
        pytest.raises(PermissionError),
    ):
        site.recover()
    assert (site.recover().notes, known_revocations(folder)) == ([], revoked)


@pytest.mark.parametrize(("edited_at_s", "is_new"), [(1, False), (3, True)], ids=["old copies", "new edits"])
def test_only_a_newer_file_drops_the_second_approver_and_none_revives_a_user(site, edited_at_s, is_new):
    config, applied = load_config(site.folder.config), (0, "eve", "cluster apply", 2_000_000)
    with site.running() as nodes:
        store, chain = nodes.gateway.store, nodes.gateway.chain
        bob = remove(run_without_loop(store.registry.load_users(["bob"]))["bob"])
        run_without_loop(store_registry_change(store, chain, RegistryChange(*applied), [bob]))
        settings = RegistryChange(*applied, banks=tuple(map(Bank, BANKS)), currency="INR", second_approver=True)
        run_without_loop(store_registry_change(store, chain, settings))
    site.lose("state")
    site.folder.config.write_text(site.folder.config.read_text() + "second_approver: false\n")
    for path in (config.users, site.folder.config):
        os.utime(path, (edited_at_s, edited_at_s))
    if not is_new:
        site.assert_refused("second_approver")
        site.folder.config.touch()
    site.recover()
    [entry] = [user for user in read_users(config) if user.name == "bob"]
    with open_store(site.paths["gateway"]) as store:
        bob = run_without_loop(store.registry.load_users(["bob"]))["bob"]
    assert not plan_additions(bob, entry, "eve").is_enabled


@pytest.mark.parametrize("source", ["backup", "log", "own copy", "ledgers"])
def test_the_recovered_spending_counts_until_midnight_in_the_clusters_time_zone(site, source):
    site.folder.config.write_text(site.folder.config.read_text() + "time_zone: Asia/Kolkata\n")
    site.lose("backups", *["commit-log"] if source == "ledgers" else [])
    if source == "backup":
        site.back_up("second")
    site.suffer(gateway="late" if source == "own copy" else "lost")
    site.recover(accept_loss=True)
    with open_store(site.paths["gateway"]) as store:
        totals = run_without_loop(store.totals())
    assert (totals.spent, totals.day_ends_at_us) == ({"alice": 32}, 18.5 * 3600 * 1e6)


def test_the_finished_payments_of_the_outbox_return_but_not_in_a_dry_run(site):
    outbox, order = Outbox(site.folder.outbox), PaymentOrder(new_payment_id(), "alice@HDFC", "bob@SBI", 1, "INR")
    outbox.save("alice", order)
    cancelled = outbox.cancel("alice", order.payment_id)
    site.back_up("second"), site.folder.outbox.unlink()
    assert (site.recover(dry_run=True).recovered, site.folder.outbox.exists()) == (["outbox"], False)
    site.recover()
    assert [(item.request, item.state) for item in Outbox(site.folder.outbox).all_items()] == [
        (order, cancelled.state)
    ]


def test_an_old_cluster_yaml_does_not_bring_back_a_login_provider(site):
    config = site.folder.config
    config.write_text(config.read_text() + "staff_oidc: {issuer: 'https://old.example', client_id: pay}\n")
    os.utime(config, (-1, -1))
    site.lose("state")
    site.assert_refused("https://old.example")


def test_a_damaged_database_of_the_api_and_a_damaged_outbox_are_replaced(site):
    Outbox(site.folder.outbox).save("alice", PaymentOrder(new_payment_id(), "alice@HDFC", "bob@SBI", 1, "INR"))
    site.back_up("second")
    site.folder.outbox.write_text("garbage" * 1000)
    assert site.recover().recovered == ["outbox"]
    assert Outbox(site.folder.outbox).all_items() == []


def test_keys_from_before_a_new_ca_authenticate_everything_but_do_not_bring_back_the_old_ca(site, tmp_path):
    [replaced] = load_trusted(site.folder)
    assert CliRunner().invoke(cluster, ["certs", "rotate", "--ca", f"--file={site.folder.config}"]).exit_code == 0
    new, options = move_to_new_machine(site, tmp_path)
    result = new.recover(**options)
    assert (result.decisions, result.is_full_audit) == (8, False)
    assert replaced not in load_trusted(new.folder)


@pytest.mark.parametrize("machine", ["the same", "an empty one", "a new checkout"])
def test_times_are_read_and_shown_in_the_zone_of_the_recovered_cluster(site, run, tmp_path, machine):
    site.folder.config.write_text(site.folder.config.read_text() + "time_zone: Europe/Berlin\n")
    site.lose("backups")
    site.back_up("second")
    new, options = move_to_new_machine(site, tmp_path)
    if machine == "a new checkout":
        init_folder(new.root)

    def go_back(time):
        arguments = [f"--{name}={path}" for name, path in options.items()]
        return run(
            "recover", *arguments, "--to", time, "--yes", folder=(site if machine == "the same" else new).root
        )

    assert "'2026-10-25 02:30:00+02:00' or '2026-10-25 02:30:00+01:00'" in go_back("2026-10-25 02:30").stderr
    late = go_back("2027-01-03 00:00:50").stderr
    assert re.search(r"ends at 1970-01-01 01:\S+\+01:00, and not after 2027-01-03 00:00:50\+01:00", late), late
