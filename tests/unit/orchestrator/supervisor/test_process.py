"""Spawning, signalling and reaping, with small real processes."""

import asyncio
import os
import signal
import subprocess
import sys

import psutil
import pytest

from orchestrator.supervisor.process import OUTPUT_MAX_BYTES, ChildProcess, HelperProcess, trim_output
from tests.support.processes import is_alive, open_descriptors
from tests.support.timing import until, wait_until

pytestmark = pytest.mark.cluster

SLEEP = ["sh", "-c", "exec sleep 600"]


@pytest.fixture
def output(tmp_path):
    return tmp_path / "node.stderr"


@pytest.fixture
def spawn(output):
    return lambda command: ChildProcess(command, output=output)


def python(code):
    return [sys.executable, "-S", "-c", code]


async def exit_code(process):
    exited = asyncio.get_running_loop().create_future()
    process.watch(exited.set_result)
    return await exited


async def test_the_exit_code_is_reported_and_no_zombie_or_descriptor_remains(spawn):
    descriptors = open_descriptors()
    process = spawn(python("raise SystemExit(78)"))
    assert await exit_code(process) == 78
    assert (psutil.pid_exists(process.pid), process.usage()) == (False, (None, None))
    assert open_descriptors() <= descriptors


async def test_a_paused_process_can_be_terminated(spawn):
    process = spawn(SLEEP)
    process.send_signal(signal.SIGSTOP)
    wait_until(lambda: psutil.Process(process.pid).status() == psutil.STATUS_STOPPED, "it is paused")
    assert process.usage().rss_bytes > 0
    process.terminate()
    assert await exit_code(process) == -signal.SIGTERM


@pytest.mark.parametrize("is_paused", [False, True], ids=["blocked", "paused"])
async def test_an_aborted_node_records_its_stack_even_during_its_imports(spawn, output, is_paused):
    program = (
        "import runpy, sys, time\n"
        "def hang(event, arguments):\n"
        "    if event == 'import' and arguments[0] == 'nodes.bank.main':\n"
        "        print('hanging', flush=True), time.sleep(600)\n"
        "sys.addaudithook(hang), runpy.run_module('nodes.bank')"
    )
    process = spawn([sys.executable, "-c", program])
    await until(output.read_text)
    if is_paused:
        process.send_signal(signal.SIGSTOP)
    process.abort()
    wait_until(lambda: not is_alive(process.pid), "it dies without SIGKILL, which needs the event loop")
    await exit_code(process)
    assert "line 4 in hang" in output.read_text()


async def test_an_aborted_process_that_does_not_die_is_killed(spawn, output):
    process = spawn(["sh", "-c", "trap '' USR1; echo ignoring; sleep 600"])
    await until(output.read_text)
    process.abort()
    assert await exit_code(process) == -signal.SIGKILL


async def test_a_reaped_process_is_never_signalled(spawn, monkeypatch):
    process = spawn(["true"])
    await exit_code(process)
    monkeypatch.setattr(os, "killpg", lambda *_: pytest.fail("its pid may have been reused"))
    process.send_signal(signal.SIGKILL)
    process.terminate()


async def test_the_process_group_ends_with_its_leader(spawn):
    process = spawn(["sh", "-c", "sleep 600 & echo $!"])
    assert await exit_code(process) == 0
    grandchild = int(process.last_lines(1)[0])
    wait_until(lambda: not is_alive(grandchild), "the grandchild has exited")


async def test_a_child_inherits_only_its_two_pipes_and_no_password(spawn, monkeypatch):
    monkeypatch.setenv("CLUSTER_PASSWORD", "alice123")
    with open(os.devnull) as secret:  # noqa: ASYNC230, PTH123
        os.set_inheritable(secret.fileno(), True)
        process = spawn(
            python("import os; print(*os.listdir('/proc/self/fd')); print(os.getenv('CLUSTER_PASSWORD'))")
        )
    await exit_code(process)
    descriptors, password = process.last_lines(2)
    # One descriptor is that of the listing itself.
    assert (len(descriptors.split()), password) == (6, "None")


async def test_a_child_cannot_reach_the_lifeline_of_another(spawn, output):
    lifeline = "import os, sys; fd = int(sys.argv[2]); "
    victim = spawn(python(f"{lifeline} print(flush=True); os.read(fd, 1)"))
    await until(output.read_text)
    assert await exit_code(spawn(python(f"{lifeline} open(f'/dev/fd/{{fd}}', 'w').write('x')"))) == 0
    victim.terminate()
    assert await exit_code(victim) == -signal.SIGTERM


def test_a_child_reads_the_end_of_its_lifeline_when_its_parent_dies(output):
    child = python("import os, sys; print(os.read(int(sys.argv[2]), 1))")
    parent = (
        "import os, pathlib; from orchestrator.supervisor.process import ChildProcess;"
        f"ChildProcess({child}, output=pathlib.Path({str(output)!r})); os._exit(0)"
    )
    subprocess.run([sys.executable, "-c", parent], check=True)
    wait_until(lambda: output.read_text() == "b''\n", "the end of the lifeline")


def test_a_spawn_does_not_recreate_a_cluster_folder_that_was_moved(tmp_path):
    descriptors = open_descriptors()
    with pytest.raises(FileNotFoundError):
        ChildProcess(["true"], output=tmp_path / "moved/logs/HDFC.stderr")
    assert not (tmp_path / "moved").exists()
    assert open_descriptors() <= descriptors


async def test_the_last_lines_are_those_of_this_run(spawn, output):
    output.write_text("of an earlier run\n")
    process = spawn(["sh", "-c", "seq 3"])
    await exit_code(process)
    assert (process.last_lines(2), process.last_lines(9)) == (["2", "3"], ["1", "2", "3"])
    assert output.read_text().startswith("of an earlier run")


async def test_a_crash_loop_cannot_fill_the_disk(spawn, output):
    for _ in range(6):
        await exit_code(spawn(python(f"print('\\n' * {OUTPUT_MAX_BYTES // 2})")))
        assert output.stat().st_size < 2 * OUTPUT_MAX_BYTES


def test_a_trimmed_file_keeps_its_last_lines_and_its_writer(output):
    with output.open("ab", buffering=0) as writer:
        writer.write(b"a whole line\n" * OUTPUT_MAX_BYTES + b"before\n")
        trim_output(output)
        writer.write(b"after\n")
    lines = output.read_bytes().splitlines()
    assert (lines[0], lines[-2:]) == (b"a whole line", [b"before", b"after"])
    assert output.stat().st_size < OUTPUT_MAX_BYTES / 2


async def run_helper(command, logs, initial_messages=()):
    """Run a helper until it has exited twice, and return its messages and the reasons for its exits."""
    messages, exits = [], []
    helper = HelperProcess("proxy", command, logs, lambda: initial_messages)
    task = asyncio.create_task(helper.run(messages.append, lambda *event: exits.append(event[2])))
    await until(lambda: len(exits) >= 2)
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    return messages, exits


async def test_each_run_of_a_helper_receives_the_current_state_however_large(tmp_path):
    state = {"text": "x" * 500_000}
    messages, _ = await run_helper(["head", "-n", "1"], tmp_path / "logs", [state])
    assert messages[:2] == [state, state]


@pytest.mark.parametrize(
    ("command", "reason"), [(["echo", "no JSON"], "invalid output"), (["/nowhere"], "cannot be started")]
)
async def test_a_helper_that_fails_is_restarted(tmp_path, command, reason):
    _, exits = await run_helper(command, tmp_path)
    assert all(text.startswith(reason) for text in exits)
