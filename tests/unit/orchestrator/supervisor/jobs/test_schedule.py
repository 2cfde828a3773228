"""When the supervisor runs its scheduled jobs, and what it reports about the backups."""

import asyncio
import os
import sys
import threading
import time
from contextlib import asynccontextmanager
from datetime import datetime
from itertools import count
from types import SimpleNamespace

import pytest

from nodes.common.tasks import cancel_all
from orchestrator.admin.monitoring.status import exit_code, exit_code_of_start
from orchestrator.config.paths import ClusterFolder
from orchestrator.supervisor.jobs import backup_monitor
from orchestrator.supervisor.jobs import schedule as jobs
from orchestrator.supervisor.jobs.backup_monitor import BackupMonitor
from orchestrator.supervisor.jobs.schedule import Job, JobRecord, JobRunner
from tests.support.described import node
from tests.support.timing import until

HOUR_S, DAY_S = 3600, 86_400


@pytest.fixture(autouse=True)
def _short_delays(monkeypatch):
    monkeypatch.setattr(jobs, "_CLOCK_CHECK_INTERVAL_S", 0.01)
    monkeypatch.setattr(jobs, "_RETRY_DELAY_S", 0.01)
    monkeypatch.setattr(backup_monitor, "_SCAN_INTERVAL_S", 0.01)


@asynccontextmanager
async def running(work):
    task = asyncio.create_task(work)
    try:
        yield
    finally:
        await cancel_all(task)


@pytest.fixture
def run(tmp_path):
    """Return a function that runs a job as a new supervisor would, until it has printed some lines."""

    async def run(job, line_count=1):
        lines = []
        runner = JobRunner(job, ClusterFolder(tmp_path), lambda *event: lines.append(event[2]), 0)
        async with running(runner.run(lambda: True)):
            await until(lambda: len(lines) >= line_count)
        return lines, runner.record

    return run


def daily(script):
    return Job("backup", ["sh", "-c", script, "sh"], at="03:00")


def set_clock(monkeypatch, read):
    monkeypatch.setattr(jobs, "time", SimpleNamespace(time=read, monotonic=time.monotonic))


@pytest.mark.parametrize(
    ("done", "now", "is_due"),
    [
        ("2026-01-01T02:30+01", "2026-01-02T02:29+01", False),
        ("2026-01-01T02:30+01", "2026-01-02T02:30+01", True),
        ("2026-01-01T02:30+01", "2026-01-03T01:00+01", True),  # missed
        ("2026-01-01T15:00+01", "2026-01-02T02:30+01", True),
        ("2027-01-01T02:30+01", "2026-01-01T12:00+01", True),  # the clock was wrong
        ("2026-03-28T02:30+01", "2026-03-29T03:30+02", True),  # 02:30 does not exist
        ("2026-10-25T02:30+02", "2026-10-25T02:31+01", False),  # 02:30 occurs twice
    ],
)
def test_a_daily_job_is_due_once_a_day_in_its_time_zone(done, now, is_due):
    job = Job("backup", [], at="02:30", time_zone="Europe/Berlin")
    assert job.is_due(*(datetime.fromisoformat(text).timestamp() for text in (done, now))) == is_due


@pytest.mark.parametrize(
    ("step_s", "command", "expected"),
    [
        (DAY_S, ["echo", "HDFC: renewed"], "HDFC: renewed"),
        (-60, ["sh", "-c", "echo 'error: no CA' >&2; exit 1"], "error: no CA"),
        (DAY_S, ["/nowhere/cluster"], "the command cannot be started: [Errno 2]"),
    ],
)
async def test_renewals_follow_the_wall_clock_and_continue_after_a_failure(
    run, monkeypatch, step_s, command, expected
):
    set_clock(monkeypatch, count(0, step_s).__next__)
    lines, _ = await run(Job("certificate-renewal", command, interval_s=12 * HOUR_S), 2)
    assert all(line.startswith(expected) for line in lines)


@pytest.mark.parametrize("failure", ["kill -9 $$", "exit 1"])
async def test_a_run_that_fails_is_repeated(run, tmp_path, failure):
    lines, record = await run(daily(f"mkdir {tmp_path}/once 2>/dev/null && {failure}; echo done"), 2)
    assert (lines[1], record.error) == ("done", "")


async def test_a_killed_run_is_not_explained_by_its_last_line(run):
    _, record = await run(daily("echo working; kill -9 $$"))
    assert record.error not in ("", "working")


async def test_a_finding_of_the_audit_is_reported_and_not_repeated(run):
    _, record = await run(daily("echo 'warning: rewritten'; exit 8"))
    assert (record.error, bool(record.done_s)) == ("rewritten", True)


@pytest.mark.parametrize(
    ("now", "is_due"), [("2026-01-02T04:00Z", False), ("2026-01-31T02:59Z", False), ("2026-01-31T03:00Z", True)]
)
def test_a_monthly_job_is_due_on_the_thirtieth_night(now, is_due):
    times = (datetime.fromisoformat(text).timestamp() for text in ("2026-01-01T03:10Z", now))
    assert Job("rehearsal", [], at="03:00", days=30).is_due(*times) == is_due


async def test_a_rehearsal_waits_until_the_backup_has_succeeded(tmp_path):
    backup = daily(f"mkdir {tmp_path}/once 2>/dev/null && exit 1; echo done")
    names, both = [], (Job("rehearsal", ["echo"], at="03:00", after="backup"), backup)
    runners = {
        job.name: JobRunner(job, ClusterFolder(tmp_path), lambda *event: names.append(event[1]), 0) for job in both
    }
    async with (
        running(runners["rehearsal"].run(lambda: True, runners)),
        running(runners["backup"].run(lambda: True)),
    ):
        await until(lambda: "rehearsal" in names)
    assert names == ["backup", "backup", "rehearsal"]


async def test_a_job_runs_at_low_priority(run):
    script = "import os, time\nwhile os.nice(0) < 10: time.sleep(0.01)\nprint('low')"
    assert (await run(Job("backup", [sys.executable, "-c", script], at="03:00")))[0] == ["low"]


def codes(monitor):
    return [warning.code for warning in monitor.complete(node("gateway")).warnings]


@pytest.mark.parametrize(
    ("backup_age_h", "run_age_h", "error", "expected"),
    [
        (1, 1, "", []),
        (25, 25, "", []),
        (27, 27, "", ["backup_overdue"]),
        (None, 1, "", ["backup_missing"]),
        (25, 1, "", ["backup_missing"]),
        (25, 1, "the disk is full", ["backup_failed"]),
        (1, 2, "the disk is full", []),
        (-1000, 1, "the disk is full", ["backup_failed"]),
        (-1000, 1, "", ["backup_missing"]),
    ],
)
async def test_a_problem_with_the_backups_causes_one_warning(tmp_path, backup_age_h, run_age_h, error, expected):
    if backup_age_h:
        (tmp_path / "any").mkdir()
        (manifest := tmp_path / "any/backup.json").touch()
        os.utime(manifest, (time.time() - backup_age_h * HOUR_S,) * 2)
    run_s = time.time() - run_age_h * HOUR_S
    monitor = BackupMonitor(tmp_path, SimpleNamespace(record=JobRecord(run_s, run_s, error)))
    async with running(monitor.run()):
        await until(lambda: codes(monitor) or monitor.complete(node("gateway")).backup_age_s)
    assert codes(monitor) == expected
    nodes = [monitor.complete(node("gateway"))]
    assert (exit_code(nodes), exit_code_of_start(nodes, ())) == (16 * len(expected), 0)


async def test_a_hung_disk_causes_a_warning_until_it_responds(tmp_path, monkeypatch):
    responds = threading.Event()
    monkeypatch.setattr(backup_monitor, "_HUNG_AFTER_S", 0.1)
    monkeypatch.setattr(backup_monitor, "find_newest_backup", lambda _: responds.wait() and time.time())
    monitor = BackupMonitor(tmp_path, SimpleNamespace(record=JobRecord()))
    async with running(monitor.run()):
        await until(lambda: codes(monitor) == ["backup_missing"])
        responds.set()
        await until(lambda: not codes(monitor))
