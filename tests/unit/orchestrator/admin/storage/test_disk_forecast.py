"""`cluster doctor` and `cluster status` estimate when each disk will be full."""

import pytest

from nodes.recovery.manifest import open_backup
from orchestrator.admin.doctor import run_checks
from orchestrator.admin.storage import disk_forecast
from orchestrator.admin.storage.backup_history import BackupSummary
from orchestrator.admin.storage.disk_forecast import forecast_disks, measure_daily_growth
from orchestrator.config.cluster_yaml import load_config
from orchestrator.pki.hmac_keys import require_backup_key
from orchestrator.supervisor.jobs.shipments import ShipmentRecord, write_shipments
from tests.support.backups import CONFIG, back_up
from tests.support.backups import folder as folder

DAY_US, NAME = 86_400 * 10**6, "2001-01-01T00-00-00Z"


def grow(folder, settings="{}"):
    """Take one backup that has grown by 100 bytes a day, and return its size."""
    folder.config.write_text(f"{CONFIG}backups: {settings}\n")
    back_up(folder, NAME)
    at_us, timeline, _, size = BackupSummary.of(open_backup(folder.backups / NAME, require_backup_key(folder)))
    folder.backup_history.write_text(str([[at_us - 10 * DAY_US, timeline, 0, size - 1000]]))
    return size


def diagnose(folder):
    return [result for result in run_checks(folder) if result.check == "growth"]


@pytest.mark.parametrize(
    ("days", "timeline", "size", "growth"),
    [
        (2, 1, 800, 100),
        (2, 1, 1000, 0),
        (0.1, 1, 800, None),
        (-2, 1, 800, None),
        (2, 0, 800, None),
        (2, 1, 1001, None),
    ],
)
def test_the_growth_comes_only_from_an_earlier_day_of_the_same_history(days, timeline, size, growth):
    other = BackupSummary(-days * DAY_US, timeline, 0, size)
    assert measure_daily_growth(BackupSummary(0, 1, 0, 1000), [other]) == growth


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "kept"), [("{}", 5), ("{offsite: b2:a}", 2), ("{offsite: b2:a, keep: 9}", 9)]
)
def test_every_copy_needs_room_and_grows_even_before_it_is_taken(folder, monkeypatch, settings, kept):
    size, free = grow(folder, settings), 10**9
    write_shipments(folder, ShipmentRecord(setting="b2:a", backup_names=[NAME]))
    monkeypatch.setattr("orchestrator.admin.storage.recovery_risks.has_restic", lambda: True)
    rehearsal = 2.37 if "offsite" in settings else 1.25
    monkeypatch.setattr(disk_forecast, "_measure_disk", lambda path: (hash(path), free))
    days = {disk.uses[0]: disk.days_left for disk in forecast_disks(load_config(folder.config))}
    assert days == {
        "databases": free / 100,
        "logs": free / 12,
        "commit log": free / 12,
        "backups": (free - kept * size) / (100 * (kept + 1)),
        "rehearsals": (free - int(rehearsal * size)) / (100 * rehearsal),
        "audits": (free - 2 * size) / 200,
    }


@pytest.mark.slow
@pytest.mark.ci
def test_doctor_adds_up_a_shared_disk_and_warns_when_the_date_is_near(folder, monkeypatch):
    assert "cannot estimate" in diagnose(folder)[0].detail
    size = grow(folder)
    for days, status in (10**9, "ok"), (61, "ok"), (59, "warn"), (-1, "warn"):
        monkeypatch.setattr(
            disk_forecast, "_measure_disk", lambda _, days=days: (0, int(8.25 * size) + 1049 * days)
        )
        assert [result.status for result in diagnose(folder)] == [status]
    folder.backup_history.unlink()
    lack, unknown = diagnose(folder)
    assert lack.status == "warn"
    assert "cannot estimate" in unknown.detail
