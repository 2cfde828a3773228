"""Spawning, watching and reaping, with small real processes."""

import asyncio
import os
import sys
from types import SimpleNamespace

import psutil
import pytest

from orchestrator.supervisor.processes import OUTPUT_MAX_BYTES, Lifeline, spawn, trim_output
from tests.support.watching import count_open, is_alive, wait_until

pytestmark = pytest.mark.cluster

DEADLINE_S = 10.0
SLEEP = ["sleep", "600"]


@pytest.fixture
def lifeline():
    lifeline = Lifeline()
    yield lifeline
    lifeline.close()


@pytest.fixture
def output(tmp_path):
    return tmp_path / "node.stderr"


@pytest.fixture
def start(output, lifeline):
    return lambda command: spawn(command, output=output, lifeline_fd=lifeline.read_fd)


def python(code):
    return [sys.executable, "-S", "-c", code]


async def end_of(process):
    ended = asyncio.get_running_loop().create_future()
    process.watch(ended.set_result)
    return await asyncio.wait_for(ended, DEADLINE_S)


async def test_the_exit_code_is_reported_and_no_zombie_or_descriptor_stays(start):
    descriptors = count_open()
    process = start(python("raise SystemExit(78)"))
    assert await end_of(process) == 78
    assert not psutil.pid_exists(process.pid)
    assert count_open() == descriptors


async def test_a_frozen_process_can_be_killed(start):
    process = start(SLEEP)
    process.pause()
    process.kill()
    assert await end_of(process) == -9


async def test_a_frozen_process_can_end_when_asked_to(start):
    process = start(SLEEP)
    process.pause()
    # If two signals are pending when a process runs, it takes the lower number first.
    wait_until(lambda: psutil.Process(process.pid).status() == psutil.STATUS_STOPPED, "it is frozen")
    process.terminate()
    assert await end_of(process) == -15


async def test_a_reaped_process_is_never_signalled(start, monkeypatch):
    process = start(["true"])
    await end_of(process)
    # As if another process had got its pid.
    monkeypatch.setattr(os, "killpg", lambda *_: pytest.fail("a stranger was signalled"))
    process.kill()
    process.terminate()
    process.pause()
    process.resume()


async def test_the_group_ends_with_its_leader(start):
    code = "import subprocess as s; print(s.Popen(['sleep', '600']).pid, flush=True)"
    process = start(python(code))
    assert await end_of(process) == 0
    grandchild = int(process.last_lines(1)[0])
    wait_until(lambda: not is_alive(grandchild), "the grandchild has ended")


async def test_a_child_sees_the_end_of_its_lifeline(output):
    lifeline = Lifeline()
    code = f"import os; os.read({lifeline.read_fd}, 1); raise SystemExit(7)"
    process = spawn(python(code), output=output, lifeline_fd=lifeline.read_fd)
    lifeline.close()
    assert await end_of(process) == 7


async def test_a_child_inherits_no_other_descriptors(start, lifeline):
    secret_fd = os.open("/dev/null", os.O_RDONLY)
    os.set_inheritable(secret_fd, True)
    code = "import os; print(sorted(map(int, os.listdir('/proc/self/fd'))))"
    process = start(python(code))
    os.close(secret_fd)
    await end_of(process)
    # The fifth is that of the listing itself.
    held = set(map(int, process.last_lines(1)[0].strip("[]").split(",")))
    assert {0, 1, 2, lifeline.read_fd} <= held
    assert len(held) == 5


async def test_the_operators_password_is_not_passed_to_a_child(start, output, monkeypatch):
    monkeypatch.setenv("CLUSTER_PASSWORD", "alice123")
    process = start(["env"])
    await end_of(process)
    assert "alice123" not in output.read_text()


def test_a_program_that_cannot_be_started_is_named(start):
    with pytest.raises(FileNotFoundError, match="no-such-program"):
        start(["no-such-program"])


def test_a_spawn_does_not_recreate_a_folder_that_was_moved_away(lifeline, tmp_path):
    moved = tmp_path / "cluster"
    with pytest.raises(FileNotFoundError):
        spawn([sys.executable], output=moved / "logs" / "HDFC.stderr", lifeline_fd=lifeline.read_fd)
    assert not moved.exists()


async def test_the_last_lines_are_those_of_this_start(start, output):
    output.write_text("of an earlier start\n")
    process = start(python("print(1); print(2); print(3)"))
    await end_of(process)
    assert process.last_lines(2) == ["2", "3"]
    assert process.last_lines(9) == ["1", "2", "3"]
    assert output.read_text().startswith("of an earlier start")


async def test_a_crash_loop_cannot_fill_the_disk(start, output):
    for _ in range(6):
        shout = python(f"print('x' * 99 + '\\n' * ({OUTPUT_MAX_BYTES} // 2))")
        await end_of(start(shout))
        assert output.stat().st_size < 2 * OUTPUT_MAX_BYTES


def test_a_trimmed_file_keeps_its_end_and_its_writer(tmp_path):
    path = tmp_path / "node.stderr"
    with path.open("ab", buffering=0) as writer:
        for number in range(OUTPUT_MAX_BYTES // 10):
            writer.write(b"line %8d\n" % number)
        trim_output(path)
        writer.write(b"and on\n")
    lines = path.read_bytes().splitlines()
    assert lines[-2:] == [b"line %8d" % (OUTPUT_MAX_BYTES // 10 - 1), b"and on"]
    assert lines[0].startswith(b"line ")
    assert path.stat().st_size < OUTPUT_MAX_BYTES / 2


async def test_usage_is_measured(start):
    process = start(SLEEP)
    assert process.usage().rss_bytes > 0
    process.kill()
    await end_of(process)
    assert process.usage() == (0.0, 0)


async def test_a_full_disk_is_named_if_a_child_could_print_nothing(start, output, monkeypatch):
    process = start(python("raise SystemExit(1)"))
    assert await end_of(process) == 1
    assert process.last_lines(10) == []
    monkeypatch.setattr("orchestrator.supervisor.processes.shutil.disk_usage", lambda _: SimpleNamespace(free=0))
    [line] = process.last_lines(10)
    assert f"the disk of {output.parent} is full" in line
