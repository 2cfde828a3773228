"""Which snapshots the repository keeps."""

import pytest

from orchestrator.backup.restic import BACKUP, LOG, Snapshot
from orchestrator.backup.thinning import select_expired

DAY_S = 86_400


def keep(kind, times_s, timelines=None):
    """Return the positions of the snapshots that stay."""
    snapshots = [
        Snapshot(time_s, str(serial), "host", frozenset([kind, f"serial-{serial}", f"timeline-{timeline}"]))
        for serial, (time_s, timeline) in enumerate(zip(times_s, timelines or [1] * len(times_s), strict=True))
    ]
    return sorted({*range(len(snapshots))} - {int(snapshot.id) for snapshot in select_expired(snapshots)})


def test_the_log_stays_for_two_hours_and_then_once_a_day():
    assert keep(LOG, range(0, 2 * DAY_S, 60)) == [1439, *range(2880 - 121, 2880)]


def test_backups_stay_daily_for_70_days_and_weekly_for_54_weeks():
    kept = keep(BACKUP, range(0, 700 * DAY_S, DAY_S))
    assert kept == [*range(699 - 53 * 7, 630, 7), *range(630, 700)]


@pytest.mark.parametrize("error_days", [30, 3000, -30])
@pytest.mark.parametrize("wrong", [3, 11])
def test_one_wrong_date_thins_out_nothing(error_days, wrong):
    times_s = [(100 + half / 2 + error_days * (half == wrong)) * DAY_S for half in range(12)]
    assert keep(BACKUP, times_s) == [*range(12)]


def test_a_new_timeline_displaces_no_snapshot_of_the_old_one():
    assert keep(LOG, range(0, 600 * 60, 60), [1] * 5 + [2] * 595)[:6] == [0, 1, 2, 3, 4, 479]
