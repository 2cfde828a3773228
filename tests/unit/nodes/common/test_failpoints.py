"""Failpoints fire only when enabled, once, at the given hit, and before their trigger expires."""

import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import apsw
import pytest

from nodes.common.failpoints import (
    FailpointError,
    Trigger,
    arm_failpoint,
    disarm_failpoint,
    enable_failpoints,
    failpoint,
    fired_at_s,
)
from tests.support.failpoints import held_at
from tests.support.timing import wait_until

TRIGGER = Trigger(number="1", point="a.point", action="raise", hit=1, until_s=2**40)


@pytest.fixture
def path(tmp_path):
    path = tmp_path / "crash" / "HDFC.trigger"
    enable_failpoints(path)
    yield path
    enable_failpoints(None)


def hits_until_fired(point: str, times: int) -> int:
    """Reach a point up to this many times; return the hit at which it fired, or 0."""
    for number in range(1, times + 1):
        try:
            failpoint(point)
        except FailpointError:
            return number
    return 0


def test_the_environment_cannot_enable_failpoints(path, monkeypatch):
    enable_failpoints(None)
    arm_failpoint(path, TRIGGER)
    for name in ("FAILPOINTS", "CLUSTER_FAILPOINTS", "PROFILE", "CLUSTER_PROFILE"):
        monkeypatch.setenv(name, str(path))
    assert hits_until_fired("a.point", 3) == 0
    assert fired_at_s(path) is None


def test_a_trigger_fires_once_and_only_at_its_point(path):
    arm_failpoint(path, TRIGGER)
    assert hits_until_fired("another.point", 3) == 0
    assert hits_until_fired("a.point", 3) == 1
    assert hits_until_fired("a.point", 3) == 0
    assert not path.exists()


_REACHES = """
import sys
from pathlib import Path
from nodes.common.failpoints import enable_failpoints, failpoint
enable_failpoints(Path(sys.argv[1]))
failpoint("a.point")
print("alive")
"""


def reach_in_subprocess(path: Path) -> tuple[int, bytes]:
    """Let another process reach the point; return its exit code, and what it printed afterwards."""
    process = subprocess.run([sys.executable, "-c", _REACHES, str(path)], check=False, stdout=subprocess.PIPE)
    return process.returncode, process.stdout


def test_the_kill_action_ends_the_process_at_once_and_consumes_the_trigger(path):
    arm_failpoint(path, replace(TRIGGER, action="kill"))
    assert reach_in_subprocess(path) == (-signal.SIGKILL, b"")
    assert not path.exists()
    assert fired_at_s(path) is not None


def test_kill_twice_kills_two_processes_and_no_third(path):
    arm_failpoint(path, replace(TRIGGER, action="kill-twice"))
    for is_last, code in ((False, -signal.SIGKILL), (True, -signal.SIGKILL), (True, 0)):
        assert reach_in_subprocess(path)[0] == code
        assert (fired_at_s(path) is not None) is is_last, "it counts as fired after the second kill"


def test_a_trigger_fires_at_the_given_hit(path):
    arm_failpoint(path, replace(TRIGGER, hit=3))
    assert hits_until_fired("a.point", 9) == 3


def test_hits_are_counted_separately_for_each_trigger(path):
    arm_failpoint(path, replace(TRIGGER, hit=3))
    assert hits_until_fired("a.point", 2) == 0
    arm_failpoint(path, replace(TRIGGER, number="2", hit=3))
    assert hits_until_fired("a.point", 9) == 3


def test_an_expired_trigger_does_not_fire(path):
    arm_failpoint(path, replace(TRIGGER, until_s=time.time() - 1))
    assert hits_until_fired("a.point", 3) == 0


def test_a_disarmed_trigger_does_not_fire(path):
    arm_failpoint(path, TRIGGER)
    disarm_failpoint(path)
    assert hits_until_fired("a.point", 3) == 0


def test_the_firing_time_is_known_until_the_next_trigger_is_armed(path):
    assert fired_at_s(path) is None
    arm_failpoint(path, TRIGGER)
    assert fired_at_s(path) is None
    before = time.time()
    hits_until_fired("a.point", 1)
    assert before - 1 <= fired_at_s(path) <= time.time() + 1
    arm_failpoint(path, TRIGGER)
    assert fired_at_s(path) is None


@pytest.mark.parametrize(
    ("action", "error"),
    [("full", apsw.FullError), ("io-error", apsw.IOError), ("commit-then-error", apsw.IOError)],
)
def test_a_failpoint_can_raise_disk_errors(path, action, error):
    enable_failpoints(path, full=apsw.FullError, io_error=apsw.IOError)
    arm_failpoint(path, replace(TRIGGER, action=action))
    with pytest.raises(error, match=r"at a\.point"):
        failpoint("a.point")


def test_a_failpoint_can_delay_the_process(path):
    arm_failpoint(path, replace(TRIGGER, action="sleep", sleep_s=0.05))
    started = time.monotonic()
    failpoint("a.point")
    assert time.monotonic() - started >= 0.05


COMMITTER = """
import pathlib, sys
from nodes.storage.sqlite.failpoint_vfs import enable_storage_failpoints
from nodes.common.failpoints import Trigger, arm_failpoint
from nodes.storage.sqlite.database import open_database
trigger, database, point = pathlib.Path(sys.argv[1]), pathlib.Path(sys.argv[2]), sys.argv[3]
enable_storage_failpoints(trigger)
connection = open_database(database, "bank")
connection.execute("CREATE TABLE kept (number INTEGER) STRICT")
connection.execute("INSERT INTO kept VALUES (1)")
arm_failpoint(trigger, Trigger("1", point, "kill", 1, 2**40))
if "commit" in point:
    connection.execute("INSERT INTO kept VALUES (2)")
connection.close()
"""


@pytest.mark.parametrize(
    ("point", "kept"),
    [
        ("store.commit.before-fsync", (1, 2)),  # either, because only the process was killed and not the machine
        ("store.commit.after-fsync", (2,)),
        ("store.checkpoint.half-written", (1,)),
        ("store.checkpoint.before-fsync", (1,)),
        ("store.checkpoint.after-fsync", (1,)),
    ],
)
@pytest.mark.slow
def test_a_database_is_intact_after_a_kill_inside_a_commit(tmp_path, point, kept):
    database = tmp_path / "database.db"
    command = [sys.executable, "-c", COMMITTER, str(tmp_path / "HDFC.trigger"), str(database), point]
    assert subprocess.run(command, check=False, cwd=Path(__file__).parents[4]).returncode == -signal.SIGKILL
    connection = apsw.Connection(str(database))
    assert connection.pragma("integrity_check") == "ok"
    assert connection.execute("SELECT count(*) FROM kept").get in kept
    connection.close()


def test_a_database_behind_a_symlink_opens_with_failpoints_enabled(tmp_path):
    (tmp_path / "disk").mkdir()
    (tmp_path / "state").symlink_to("disk")
    database = tmp_path / "state" / "database.db"
    command = [sys.executable, "-c", COMMITTER, str(tmp_path / "HDFC.trigger"), str(database), "none"]
    subprocess.run(command, check=True, cwd=Path(__file__).parents[4])
    assert (tmp_path / "disk" / "database.db").stat().st_size


def test_a_hold_blocks_until_it_is_disarmed(path):
    def is_armed_after_the_point():
        failpoint("a.point")
        return path.exists()

    with ThreadPoolExecutor() as threads, held_at(path, "a.point") as is_held:
        passing = threads.submit(is_armed_after_the_point)
        wait_until(is_held, "the failpoint")
        assert not passing.done()
    assert not passing.result()
