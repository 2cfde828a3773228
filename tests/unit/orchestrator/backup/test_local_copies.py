"""Few backups stay locally, but only while a real restic repository has the others."""

import json
import shutil
from dataclasses import replace

import pytest
from click.testing import CliRunner

from nodes.common.errors import CommandError
from orchestrator.backup import ship
from orchestrator.backup.retention import prune
from orchestrator.cli.backups.backup import backup
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import ClusterFolder
from orchestrator.supervisor.jobs.shipments import read_shipments, write_shipments
from tests.support.backups import CONFIG, back_up
from tests.support.backups import folder as folder
from tests.support.repositories import configure, live, recover, send
from tests.support.repositories import quick_repositories as quick_repositories
from tests.support.repositories import segmented as segmented

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600), pytest.mark.usefixtures("quick_repositories")]


def test_a_plain_backup_keeps_five_without_a_repository(folder, segmented):
    folder.config.write_text(f"{CONFIG}backups: {{}}\n")
    assert live(folder, segmented, *range(1, 7)) == [2, 3, 4, 5, 6]
    done = CliRunner().invoke(backup, [f"--file={folder.config}", "-ojson"])
    assert len(json.loads(done.stdout)["deleted_backups"]) == 1


@pytest.mark.exhaustive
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


@pytest.mark.ci
def test_a_repository_on_the_disk_of_the_databases_displaces_no_local_backup(folder, segmented):
    configure(folder, "disk/repository")
    live(folder, segmented, 1, 2, 3)
    send(folder, 3)
    assert live(folder, segmented, 4) == [1, 2, 3, 4]


@pytest.mark.ci
def test_the_scheduled_backups_displace_downloaded_ones_and_the_log_that_those_needed(folder, segmented, tmp_path):
    live(folder, segmented, 1, 2)
    folder.config.write_text(f"{CONFIG}backups: {{directory: {tmp_path}/second, keep: 2}}\n")
    for _ in range(2):
        with segmented.running() as nodes:
            nodes.pay(1)
        done = json.loads(CliRunner().invoke(backup, [f"--file={folder.config}", "-ojson"]).stdout)
        assert len(done["deleted_backups"]) == 1
    assert done["deleted_segments"]
    assert not [*folder.backups.iterdir()]

    with segmented.running() as nodes:
        nodes.pay(1)
    back_up(folder, name := "../elsewhere/1970-01-09T03-00-00Z")
    assert not prune(load_config(folder.config), folder.backups / name, 1).segments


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
