"""Crash points: they strike only a process that was told to obey, once, at the given hit, and in time."""

import signal
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

import apsw
import pytest

from nodes.common.failpoints import CrashPointReached, Order, failpoint, give_order, obey, struck_at_s, take_back

ORDER = Order(number="1", point="a.point", action="raise", hit=1, until_s=2**40)


@pytest.fixture
def path(tmp_path):
    path = tmp_path / "crash" / "HDFC.order"
    obey(path)
    yield path
    obey(None)


def count_until_struck(point: str, times: int) -> int:
    """Reach a point up to this many times; return at which time it struck, or 0 if it never did."""
    for number in range(1, times + 1):
        try:
            failpoint(point)
        except CrashPointReached:
            return number
    return 0


def test_a_process_that_was_not_told_to_obey_cannot_be_struck(path, monkeypatch):
    obey(None)
    give_order(path, ORDER)
    for name in ("CRASH_POINTS", "CLUSTER_CRASH_POINTS", "PROFILE", "CLUSTER_PROFILE"):
        monkeypatch.setenv(name, str(path))
    assert count_until_struck("a.point", 3) == 0
    assert struck_at_s(path) is None


def test_an_order_strikes_once_and_only_at_its_point(path):
    give_order(path, ORDER)
    assert count_until_struck("another.point", 3) == 0
    assert count_until_struck("a.point", 3) == 1
    assert count_until_struck("a.point", 3) == 0
    assert not path.exists()


_REACHES = """
import sys
from pathlib import Path
from nodes.common.failpoints import obey, failpoint
obey(Path(sys.argv[1]))
failpoint("a.point")
print("alive")
"""


def run_into_it(path: Path) -> tuple[int, bytes]:
    """Let another process reach the point; return its exit code, and what it printed afterwards."""
    ended = subprocess.run([sys.executable, "-c", _REACHES, str(path)], check=False, stdout=subprocess.PIPE)
    return ended.returncode, ended.stdout


def test_a_killed_process_ends_at_once_and_its_order_is_gone(path):
    give_order(path, replace(ORDER, action="kill"))
    assert run_into_it(path) == (-signal.SIGKILL, b"")
    assert not path.exists()
    assert struck_at_s(path) is not None


def test_an_order_to_kill_twice_strikes_two_processes_and_no_third(path):
    give_order(path, replace(ORDER, action="kill-twice"))
    for is_last, code in ((False, -signal.SIGKILL), (True, -signal.SIGKILL), (True, 0)):
        assert run_into_it(path)[0] == code
        assert (struck_at_s(path) is not None) is is_last, "it has struck once the second is dead"


def test_an_order_strikes_at_the_hit_that_it_names(path):
    give_order(path, replace(ORDER, hit=3))
    assert count_until_struck("a.point", 9) == 3


def test_hits_are_counted_separately_for_each_order(path):
    give_order(path, replace(ORDER, hit=3))
    assert count_until_struck("a.point", 2) == 0
    give_order(path, replace(ORDER, number="2", hit=3))
    assert count_until_struck("a.point", 9) == 3


def test_an_expired_order_strikes_nobody(path):
    give_order(path, replace(ORDER, until_s=time.time() - 1))
    assert count_until_struck("a.point", 3) == 0


def test_a_withdrawn_order_strikes_nobody(path):
    give_order(path, ORDER)
    take_back(path)
    assert count_until_struck("a.point", 3) == 0


def test_the_time_of_a_strike_is_known_until_the_next_order(path):
    assert struck_at_s(path) is None
    give_order(path, ORDER)
    assert struck_at_s(path) is None
    before = time.time()
    count_until_struck("a.point", 1)
    assert before - 1 <= struck_at_s(path) <= time.time() + 1
    give_order(path, ORDER)
    assert struck_at_s(path) is None


def test_of_two_processes_that_obey_one_file_only_one_is_struck(path):
    give_order(path, ORDER)
    claimed = path.with_suffix(".struck")
    path.rename(claimed)  # as the other process does between our look and our claim
    assert count_until_struck("a.point", 1) == 0


@pytest.mark.parametrize(
    ("action", "error"),
    [("full", apsw.FullError), ("io-error", apsw.IOError), ("commit-then-error", apsw.IOError)],
)
def test_a_crash_point_can_raise_the_errors_of_a_disk(path, action, error):
    give_order(path, replace(ORDER, action=action))
    with pytest.raises(error, match=r"at a\.point"):
        failpoint("a.point")


def test_a_crash_point_can_delay_a_process(path):
    give_order(path, replace(ORDER, action="sleep", sleep_s=0.05))
    began = time.monotonic()
    failpoint("a.point")
    assert time.monotonic() - began >= 0.05


def test_a_crash_point_takes_less_than_2_us_in_a_process_that_does_not_obey():
    count = 100_000
    began = time.process_time()
    for _ in range(count):
        failpoint("a.point")
    assert (time.process_time() - began) / count < 2e-6


COMMITTER = """
import pathlib, sys
from nodes.storage.sqlite.failpoint_vfs import enable_storage_failpoints
from nodes.common.failpoints import Order, give_order
from nodes.storage.sqlite.database import open_database
order, books, point = pathlib.Path(sys.argv[1]), pathlib.Path(sys.argv[2]), sys.argv[3]
enable_storage_failpoints(order)
connection = open_database(books, "CREATE TABLE kept (number INTEGER) STRICT", 1)
connection.execute("INSERT INTO kept VALUES (1)")
give_order(order, Order("1", point, "kill", 1, 2**40))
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
def test_books_are_whole_after_a_process_dies_inside_a_commit(tmp_path, point, kept):
    books = tmp_path / "books.db"
    command = [sys.executable, "-c", COMMITTER, str(tmp_path / "HDFC.order"), str(books), point]
    assert subprocess.run(command, check=False, cwd=Path(__file__).parents[3]).returncode == -signal.SIGKILL
    connection = apsw.Connection(str(books))
    assert connection.pragma("integrity_check") == "ok"
    assert connection.execute("SELECT count(*) FROM kept").get in kept
    connection.close()


def test_books_behind_a_symlink_can_be_opened_in_a_test_cluster(tmp_path):
    (tmp_path / "disk").mkdir()
    (tmp_path / "state").symlink_to("disk")
    books = tmp_path / "state" / "books.db"
    command = [sys.executable, "-c", COMMITTER, str(tmp_path / "HDFC.order"), str(books), "none"]
    subprocess.run(command, check=True, cwd=Path(__file__).parents[3])
    assert (tmp_path / "disk" / "books.db").stat().st_size
