"""A cluster ships to a real restic repository, from which the saved keys alone bring it back."""

import json
import os
import shutil
import subprocess
from dataclasses import replace
from datetime import UTC, datetime

import psutil
import pytest

from interbank import Client, NotFound, Unauthenticated
from nodes.common.errors import CommandError
from nodes.common.lock import LockHeld, file_lock
from nodes.common.waiting import poll
from orchestrator.backup import restic, ship, thinning
from orchestrator.config.cluster_yaml import load_config
from orchestrator.supervisor.jobs.checks import read_result
from orchestrator.supervisor.jobs.shipments import read_shipments, write_shipments
from tests.support.load import Load
from tests.support.repositories import find_pack, flip
from tests.support.repositories import other_disk as other_disk
from tests.support.repositories import path_in_memory as path_in_memory
from tests.support.running_cluster import RunningCluster, call, with_setting
from tests.support.timing import wait_until
from tests.support.tools import require_programs

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(600)]


class Site(RunningCluster):
    """A cluster whose backups, commit log and key file are all in other directories of ``root``."""

    def __init__(self, root, other_disk):
        require_programs("restic")
        super().__init__(root / "cluster", has_sbi=False)
        self.root, self.repository, self.keys = root, other_disk / "repository", str(root / "keys")
        path = self.folder / "cluster.yaml"
        text = with_setting(path.read_text(), "gateway", f"commit_log: {root}/disk/log")
        path.write_text(f"{text}\nbackups: {{directory: {root}/disk/backups, offsite: {self.repository}}}\n")
        self.config = load_config(path)

    def start(self):
        self.run("up")
        wait_until((self.folder / "state/backup.job.json").exists, "the first backup has been taken")

    def lose_machine(self):
        self.run("down")
        shutil.rmtree(self.root / "disk")
        shutil.rmtree(self.folder)
        self.folder.mkdir()

    def codes(self):
        return {code for _, code in self.warnings()}

    def pay(self):
        with self.client("alice") as alice:
            return alice.pay("alice@ICICI", "bob@HDFC", "1", "INR").transaction_id

    def committed(self):
        with self.client("alice") as alice:
            return {payment.transaction_id for payment in alice.history() if payment.outcome == "committed"}

    def ship(self, *, init=False):
        """Ship in this process, so that a test can change the limits."""
        config = self.config
        return ship.ship(config, config.backup_directory, config.commit_log_root, init=init, take_over=False)

    def open_repository(self):
        return restic.Restic(self.config.folder.offsite_keys, self.root / "cache")

    def snapshots(self, tag):
        return [snapshot for snapshot in self.open_repository().list_snapshots() if tag in snapshot.tags]


@pytest.fixture
def tmp_path(path_in_memory):
    return path_in_memory


@pytest.fixture
def site(tmp_path, other_disk):
    with Site(tmp_path, other_disk) as site:
        site.start()
        yield site


@pytest.fixture
def stopped(site):
    """Return a cluster that has a backup and a commit log, and whose supervisor ships nothing."""
    site.run("down")
    shutil.rmtree(site.repository, ignore_errors=True)  # A slow start lasts until the first shipment.
    site.config.folder.shipments.unlink(missing_ok=True)
    return site


def damage_and_repair(site):
    """Show that the supervisor rehearses from the repository and checks it, and that its warnings end."""
    folder = site.config.folder
    site.run("keys", "save", site.keys)
    site.run("ship")
    while not (rehearsal := read_result(folder.rehearsal_result)).ended_s:
        assert "shipment_failed" not in site.codes()
        poll(lambda: read_result(folder.rehearsal_result).ended_s)
    assert not rehearsal.warning

    # Only reading the data reveals a flipped bit.
    [backup] = site.config.backup_directory.glob("*Z")
    flip(damaged := find_pack(site.open_repository(), (backup / "users.json").read_bytes()))
    with file_lock(folder.shipment_lock, timeout_s=60):
        write_shipments(folder, replace(read_shipments(folder), pruned_s=1.0))
    assert backup.name in site.run("recover", "--rehearse", expect=1).stderr
    (folder.offsite_keys / "environment").write_text("TOKEN=new\n")
    while (record := read_shipments(folder)).pruned_s == 1:  # The supervisor ships a minute after its start.
        assert "shipment_failed" not in site.codes()
        poll(lambda: read_shipments(folder) != record)
    expected = {"repository_check_failed", "rehearsal_failed", "saved_keys_outdated"}
    wait_until(lambda: site.codes() == expected, "the daily check has failed")

    flip(damaged)
    site.run("ship", "--check")
    site.run("keys", "save", site.keys)
    site.run("recover", "--rehearse")
    wait_until(lambda: not site.warnings(), "the warnings end")


def misconfigure(site):
    """Show that a cluster without an off-site copy starts and pays, but warns."""
    folder = site.config.folder
    site.run("down")
    folder.config.write_text(folder.config.read_text().replace(str(site.repository), "s3.example.org/campus"))
    site.run("up")
    wait_until(lambda: "offsite_missing" in site.codes(), "the address causes a warning")
    site.pay()
    site.run("ship", expect=1)
    assert not (site.folder / "s3.example.org").exists()
    folder.config.write_text(
        folder.config.read_text().partition("\nbackups:")[0].replace("allow_demo_passwords: true", "alerts: {}")
    )
    wait_until(lambda: "backups_unscheduled" in site.codes(), "the missing section causes a warning")


def test_the_saved_keys_bring_back_every_payment_up_to_the_last_shipment(site, tmp_path):
    paid = []

    def pay(load):
        paid.append(alice.pay("alice@ICICI", "bob@HDFC", "0.01", "INR").transaction_id)
        load.has_paid()

    def use_key():
        with Client(f"localhost:{site.gateway_port}", tmp_path / "certs", "shell", api_key=key.secret) as client:
            client.balances()

    damage_and_repair(site)
    status = site.report("status")
    assert status["nodes"][0]["shipment_age_s"] is not None
    assert "shipment" in status["summary"]

    path = site.config.folder.config
    path.write_text(applied := path.read_text().replace("  HDFC:\n", "  HDFC:\n    net_debit_cap: 900\n"))
    site.run("apply", "--add-only")

    shutil.copytree(site.folder / "certs", tmp_path / "certs")
    with site.client("alice") as alice:
        key = alice.create_api_key("till", "read", password="alice123")
        use_key()
        alice.revoke_api_key(key.key.id)
        with Load(pay, begins_with=20) as load:
            shipped = set(paid)
            site.run("ship")
        assert not load.failures
    site.lose_machine()

    recover = "recover", "--keys", site.keys, "--accept-loss"
    (tmp_path / "disk").touch()  # A rehearsal must not even read the original's paths.
    assert site.report(*recover, "--rehearse")["decisions"] >= len(shipped)
    assert not [*site.folder.iterdir()]
    (tmp_path / "disk").unlink()
    site.run(*recover)
    assert path.read_text() == applied
    assert not [*site.folder.glob("backups/**/*.key")]
    site.start()
    assert shipped <= site.committed()
    with pytest.raises(Unauthenticated):
        use_key()
    site.run("audit")
    assert site.report("ship")["are_keys_saved"]
    misconfigure(site)


def test_a_history_that_went_back_in_time_wins_and_displaces_no_snapshot_of_the_old_one(site):
    site.run("keys", "save", site.keys)
    kept = site.pay()
    moment = datetime.now(UTC).isoformat()
    discarded = site.pay()
    site.run("ship")
    site.lose_machine()
    site.run("recover", "--keys", site.keys, "--to", moment, "--accept-loss")
    before = {site.snapshots(tag)[-1] for tag in ("log", "backup")}
    site.start()
    later = site.pay()
    site.run("down")
    write_shipments(site.config.folder, replace(read_shipments(site.config.folder), pruned_s=1.0))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(thinning, "_RECENT", dict.fromkeys(thinning._RECENT, thinning._Recent(-1, 0)))
        site.ship()
    assert before < set(site.open_repository().list_snapshots())

    site.lose_machine()
    site.run("recover", "--keys", site.keys, "--accept-loss")
    site.run("up")
    assert {kept, later} <= site.committed()
    with site.client("alice") as alice, pytest.raises(NotFound):
        alice.payment(discarded)


def test_a_recovered_copy_ships_only_when_it_is_told_to_take_over(stopped, tmp_path):
    stopped.run("keys", "save", stopped.keys)
    stopped.run("ship")
    (copy := tmp_path / "copy").mkdir()
    (copy / "cluster.yaml").write_text(stopped.config.folder.config.read_text().replace("/disk/", "/spare/"))
    assert call(copy, "recover", "--keys", stopped.keys, "--accept-loss").returncode == 0
    before = stopped.open_repository().list_snapshots()
    assert "--take-over" in call(copy, "ship").stderr
    assert stopped.open_repository().list_snapshots() == before
    assert call(copy, "ship", "--take-over").returncode == 0
    assert "--take-over" in stopped.run("ship", expect=1).stderr


def test_an_idle_cluster_makes_no_snapshot_but_notices_that_the_repository_is_gone(stopped):
    stopped.ship()
    stopped.ship()
    assert [len(stopped.snapshots(tag)) for tag in ("log", "backup")] == [1, 1]
    shutil.rmtree(stopped.repository)
    with pytest.raises(CommandError, match="--init"):
        stopped.ship()
    assert not stopped.repository.exists()
    stopped.ship(init=True)
    assert [len(stopped.snapshots(tag)) for tag in ("log", "backup")] == [1, 1]


def test_each_failure_is_one_error_and_a_missing_backup_disk_is_none(stopped, tmp_path, monkeypatch):
    folder = stopped.config.folder
    shutil.rmtree(stopped.config.backup_directory)
    assert not stopped.ship().has_backup
    assert stopped.snapshots("log")
    monkeypatch.setattr(ship, "_LOCK_TIMEOUT_S", 0.0)
    with file_lock(folder.shipment_lock), pytest.raises(LockHeld):
        stopped.ship()
    assert "restic is not installed" in call(stopped.folder, "ship", PATH=str(tmp_path)).stderr
    shutil.rmtree(stopped.config.commit_log_root)
    with pytest.raises(CommandError, match="no commit log"):
        stopped.ship()
    (folder.offsite_keys / "password").write_text("another")
    with pytest.raises(CommandError, match="rejects the password"):
        stopped.ship()


def test_a_snapshot_during_which_a_segment_was_closed_is_replaced(stopped, monkeypatch):
    run, [segment] = restic.Restic.run, stopped.config.commit_log_root.glob("gateway/*.log")

    def close_segment(self, *arguments, **options):
        output = run(self, *arguments, **options)
        if "--tag=log" in arguments and segment.exists():
            segment.rename(f"{segment}.{10**18}")
        return output

    monkeypatch.setattr(restic.Restic, "run", close_segment)
    stopped.ship()
    [snapshot] = stopped.snapshots("log")
    files = stopped.open_repository().run("ls", "--json", snapshot.id)
    assert f"{segment.name}.{10**18}" in files
    assert "/gateway/head" in files
    assert "/gateway/owner" not in files


def test_the_lock_of_a_killed_restic_does_not_prevent_pruning(stopped):
    stopped.ship()
    keys, locks = stopped.config.folder.offsite_keys, stopped.repository / "locks"
    command = ["restic", "--no-cache", "-r", stopped.repository, "-p", keys / "password", "backup", "--stdin"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as process:
        wait_until(lambda: [*locks.glob("?" * 64)], "restic holds a lock")
        process.kill()
    write_shipments(stopped.config.folder, replace(read_shipments(stopped.config.folder), pruned_s=1.0))
    assert stopped.ship().pruned_s > 1
    assert not [*locks.iterdir()]


def test_a_server_that_hangs_is_given_up_together_with_its_ssh(tmp_path, monkeypatch):
    require_programs("restic")
    (tmp_path / "ssh").write_text(f'#!/bin/sh\nprintf "%s\\n" $$ "$@" > "{tmp_path}/called"\nexec sleep 600\n')
    (tmp_path / "ssh").chmod(0o755)
    (keys := tmp_path / "the keys").mkdir()
    for name, text in ("repository.json", json.dumps({"": "sftp:me@vault:a"})), ("password", "a"), ("ssh_key", ""):
        (keys / name).write_text(text)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")

    def has_called_ssh():
        with pytest.raises(CommandError, match="does not respond"):
            restic.Restic(keys, tmp_path / "cache").run("snapshots", timeout_s=3)
        return (tmp_path / "called").exists() and "sftp" in (tmp_path / "called").read_text()

    def has_exited():
        try:
            return psutil.Process(int(pid)).status() == psutil.STATUS_ZOMBIE
        except psutil.NoSuchProcess:
            return True

    wait_until(has_called_ssh, "restic has started ssh")
    pid, *arguments = (tmp_path / "called").read_text().splitlines()
    assert {"me@vault", str(keys / "ssh_key")} <= set(arguments)
    wait_until(has_exited, "ssh has been killed")
