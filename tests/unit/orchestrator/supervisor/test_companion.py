"""A program beside the supervisor is heard however long its lines are, and restarted whatever it says."""

import asyncio
import sys
from types import SimpleNamespace

from orchestrator.supervisor import daemon as supervisor
from orchestrator.supervisor.companion import Companion
from orchestrator.supervisor.processes import OUTPUT_MAX_BYTES
from orchestrator.supervisor.watcher import Watcher

TALKS = "import json, time; print(json.dumps({'said': 'x' * 500_000}), flush=True); time.sleep(60)"
REPEATS = "import sys; print(sys.stdin.readline(), end='', flush=True)"
BABBLES = "print('no JSON', flush=True)"


async def run(program, folder, until):
    """Run a companion until the queue ``until`` has an item; return that."""
    heard = asyncio.Queue()
    ends = asyncio.Queue()
    # Its folder does not exist: somebody may have moved it away.
    companion = Companion("talker", [sys.executable, "-c", program], folder / "logs" / "talker", greet=list)
    running = asyncio.create_task(companion.run(heard.put_nowait, lambda *said: ends.put_nowait(said[2])))
    try:
        return await asyncio.wait_for({"heard": heard, "ends": ends}[until].get(), 30)
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)


async def test_a_very_long_line_is_read(tmp_path):
    assert len((await run(TALKS, tmp_path, "heard"))["said"]) == 500_000


async def test_a_companion_with_invalid_output_is_restarted(tmp_path):
    assert "sent unreadable output" in await run(BABBLES, tmp_path, "ends")


async def test_a_restarted_companion_is_told_what_the_last_one_knew(tmp_path):
    heard = asyncio.Queue()
    told = [{"watch": "HDFC"}]
    companion = Companion("repeater", [sys.executable, "-c", REPEATS], tmp_path / "repeater", greet=lambda: told)

    def disturb(*_):
        companion.send({"watch": "ICICI"})
        companion.kill()

    running = asyncio.create_task(companion.run(heard.put_nowait, disturb))
    for _ in range(2):
        assert await asyncio.wait_for(heard.get(), 30) == {"watch": "HDFC"}
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)


def test_the_probers_output_cannot_fill_the_disk(tmp_path):
    """It prints a line for each failed handshake: several a second while a node's certificate is not trusted."""
    printed = tmp_path / "prober.stderr"
    printed.write_bytes(b"Handshake failed\n" * 100_000)
    watcher = Watcher([], output=printed, hung_after_s=5.0, hear=lambda _: None, report=lambda *_: None)
    watcher.look(2.0)
    assert printed.stat().st_size <= OUTPUT_MAX_BYTES


def test_a_prober_counts_as_frozen_only_when_it_is_silent(tmp_path):
    printed = tmp_path / "prober.stderr"
    watcher = Watcher([], output=printed, hung_after_s=1.0, hear=lambda _: None, report=lambda *_: None)
    watcher.watch(SimpleNamespace(name="HDFC", role="bank", address="localhost:1", tls_name="hdfc"), "instance")
    for _ in range(10):
        watcher._take({"node": "HDFC"})
        assert not watcher.look(2.0)
    assert any(watcher.look(2.0) for _ in range(10))


async def test_a_supervisor_task_that_fails_is_reported_and_restarted(monkeypatch):
    monkeypatch.setattr(supervisor, "_BEGUN_AGAIN_AFTER_S", 0.0)
    begun, told = asyncio.Queue(), []

    async def watch():
        begun.put_nowait(None)
        raise ZeroDivisionError("no such node")

    running = asyncio.create_task(supervisor.go_on(watch, lambda *said: told.append(said[1:])))
    for _ in range(3):
        await asyncio.wait_for(begun.get(), 30)
    running.cancel()
    assert told[0][0] == "supervisor-fault"
    assert "ZeroDivisionError: no such node" in told[0][1]


async def test_a_supervisor_task_that_has_nothing_to_do_is_not_begun_again():
    async def do_nothing():
        pass

    await asyncio.wait_for(supervisor.go_on(do_nothing, lambda *_: None), 30)
