"""Few backups stay locally, but only while a real restic repository has the others."""

import json
import shutil
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import patch

import pytest
from click.testing import CliRunner

from nodes.common.errors import CommandError
from nodes.recovery.options import RecoveryOptions
from nodes.storage.commit_log_process import DirectCaller
from orchestrator.backup import ship
from orchestrator.backup.recover_cluster import recover_cluster
from orchestrator.backup.restic import Restic
from orchestrator.backup.retention import prune
from orchestrator.backup.take import NAME_FORMAT
from orchestrator.cli.backup import backup
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import ClusterFolder
from orchestrator.pki.offsite_keys import PASSWORD, ensure_offsite_keys
from orchestrator.supervisor.shipments import read_shipments, write_shipments
from tests.support.backups import CONFIG, back_up, saved_keys
from tests.support.backups import folder as folder
from tests.support.commit_logs import Logged
from tests.support.recovery import log_location
from tests.support.restic_keys import cheapen_key
from tests.support.tools import require_programs

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
DAY_S = 86_400


@pytest.fixture
def segmented(folder, monkeypatch):
    """Give the cluster a log in which every commit has its own segment."""
    monkeypatch.setattr("nodes.storage.commit_log.SEGMENT_BYTES", 1)
    monkeypatch.setattr("nodes.telemetry.archives.Archiver._run", lambda _: None)
    monkeypatch.setattr("orchestrator.backup.retention.ProcessCaller", lambda *args, **_: DirectCaller(*args))
    cluster = Logged(folder.state)
    cluster.location = log_location(folder.root)
    return cluster


@pytest.fixture(autouse=True)
def _cheapen_new_repositories(folder, monkeypatch):
    def run(restic, command, *arguments, real=Restic.run, **options):
        output = real(restic, command, *arguments, **options)
        if command == "init":
            cheapen_key(Path(restic.address), (folder.offsite_keys / PASSWORD).read_bytes().strip())
        return output

    monkeypatch.setattr(Restic, "run", run)


def configure(folder, repository="../vault"):
    require_programs("restic")
    folder.config.write_text(f"{CONFIG}backups: {{offsite: {folder.root / repository}}}\n")
    ensure_offsite_keys(load_config(folder.config))
    return saved_keys(folder)


def live(folder, cluster, *days, keep=None):
    """Make one payment and one backup on each of these days of January 1970, and return the days that are kept."""
    for day in days:
        with cluster.running() as nodes:
            nodes.now_us = (day - 1) * DAY_S * 10**6 + 60 * 10**6
            nodes.pay(1)
        back_up(folder, name := datetime(1970, 1, day, 3, tzinfo=UTC).strftime(NAME_FORMAT))
        assert not prune(load_config(folder.config), folder.backups / name, keep).problems
    return sorted(int(path.name[8:10]) for path in folder.backups.iterdir())


def send(folder, day, *, thins=False):
    config = load_config(folder.config)
    write_shipments(folder, replace(read_shipments(folder), pruned_s=float(thins)))
    with patch.object(ship, "time") as clock:
        clock.time.return_value = (day - 0.5) * DAY_S
        ship.ship(config, folder.backups, config.commit_log_root, init=False, take_over=False)


def recover(folder, day=None, **options):
    to_us = day and int((day - 0.5) * DAY_S * 10**6)
    return recover_cluster(folder, RecoveryOptions(actor="eve", reason="test", to_us=to_us, **options))


def test_a_plain_backup_keeps_five_without_a_repository(folder, segmented):
    folder.config.write_text(f"{CONFIG}backups: {{}}\n")
    assert live(folder, segmented, *range(1, 7)) == [2, 3, 4, 5, 6]
    done = CliRunner().invoke(backup, [f"--file={folder.config}", "-ojson"])
    assert len(json.loads(done.stdout)["deleted_backups"]) == 1


def test_two_backups_stay_and_the_repository_still_goes_back_ten_days(folder, segmented, tmp_path):
    keys = configure(folder)
    for day in range(1, 17):
        assert live(folder, segmented, day) == [*range(1, day + 1)][-2:]
        send(folder, day, thins=day == 16)
        if day == 3:
            early = shutil.copytree(max(folder.backups.iterdir()), tmp_path / "early")
    total = recover(folder, dry_run=True).decisions
    with pytest.raises(CommandError, match="go-back-beyond-the-local-backups"):
        recover(folder, 6, backup=folder.backups)

    (tmp_path / "new").mkdir()
    for place, options in (ClusterFolder(tmp_path / "new"), {"keys": keys}), (folder, {}):
        result = recover(place, 6, **options)
        assert (result.decisions, result.backup[-20:-10]) == (total - 10, "1970-01-06")
    assert recover(folder).decisions == total  # This undoes the step.

    shutil.rmtree(folder.state)
    assert recover(folder, backup=early).decisions == total  # The log reaches back by 14 backups.


def test_a_backup_goes_early_only_after_it_was_shipped_and_never_against_an_explicit_number(folder, segmented):
    configure(folder)
    live(folder, segmented, 1, 2)
    send(folder, 2)
    assert live(folder, segmented, 3, keep=3) == [1, 2, 3]
    assert live(folder, segmented, 4, 5) == [3, 4, 5]
    assert live(folder, segmented, 6, 7, 8) == [4, 5, 6, 7, 8]
    send(folder, 8)
    assert live(folder, segmented, 9) == [8, 9]


def test_nothing_goes_early_after_a_step_back_and_a_discarded_backup_is_passed_over(folder, segmented):
    configure(folder)
    live(folder, segmented, 1, 2, 3)
    send(folder, 3)
    expected = recover(folder, 1).decisions
    live(folder, segmented, 4)
    send(folder, 4)
    assert live(folder, segmented, 5) == [1, 2, 3, 4, 5]
    for path in sorted(folder.backups.iterdir())[:3]:
        shutil.rmtree(path)
    assert recover(folder, 2).decisions == expected


def test_no_backup_counts_as_shipped_to_a_doubtful_changed_or_lost_repository(folder, segmented, tmp_path):
    def count():
        return len(ship.list_shipped_backups(load_config(folder.config)))

    configure(folder)
    live(folder, segmented, 1)
    send(folder, 1)
    record = read_shipments(folder)
    for doubt in {"prune_error": "lost"}, {"unsaved_keys_s": 1.0}, {"backup_names": []}, {"repository": "other"}:
        write_shipments(folder, replace(record, **doubt))
        assert count() == 0
    write_shipments(folder, record)
    configure(folder, "../other")
    assert count() == 0
    configure(folder)
    assert count() == 1
    for snapshot in tmp_path.glob("vault/snapshots/*"):
        snapshot.unlink()
    assert count() == 0
    shutil.rmtree(tmp_path / "vault")
    assert count() == 0
