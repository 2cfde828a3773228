"""A keeper applies the policy to its process, and believes no other. No process is started here."""

import asyncio
import errno
import os
import time
from dataclasses import replace
from datetime import datetime

import pytest

from orchestrator.supervisor import keeper as keeper_module
from orchestrator.supervisor.keeper import Keeper
from orchestrator.supervisor.plan import Launch
from orchestrator.supervisor.processes import Usage
from orchestrator.supervisor.restart_policy import Limits, State

# One missed answer is enough here.
LIMITS = Limits(backoff_s=0.01, max_backoff_s=0.01, give_up_starts=100, hung_after_s=0.0, start_within_s=0.0)


class Process:
    """A fake process that records what is done to it."""

    pid = 7
    create_time_s = 1.0

    def __init__(self):
        self.done = []
        self.works_s = 0.0

    def watch(self, on_end):
        self.end = on_end

    def last_lines(self, count):
        return []

    def usage(self):
        return Usage(0.0, 0)

    def worked_s(self):
        return self.works_s

    def kill(self):
        self.done.append("kill")

    def terminate(self):
        self.done.append("terminate")

    def pause(self):
        self.done.append("pause")

    def resume(self):
        self.done.append("resume")


class Kept:
    """A keeper of a node that runs as fake processes.

    ``asked`` has the instances that are probed, ``told`` the events that are reported.
    """

    def __init__(self, monkeypatch, folder):
        self.processes = []
        self.failures = []
        self.asked = []
        self.told = []
        self.has_started = asyncio.Event()
        monkeypatch.setattr(keeper_module, "spawn", self._spawn)
        launch = Launch(
            name="HDFC",
            role="bank",
            address="localhost:1",
            tls_name="hdfc",
            command=("node",),
            output=str(folder / "output"),
            certificate_ends_at="",
        )
        self.keeper = Keeper(launch, LIMITS, lifeline_fd=-1, watcher=self, report=self._hear)

    def _hear(self, node, event, text):
        self.told.append(event)

    def _spawn(self, command, **_):
        if self.failures:
            raise self.failures.pop()
        self.processes.append(Process())
        self.has_started.set()
        return self.processes[-1]

    def watch(self, launch, instance):
        self.asked.append(instance)

    def forget(self, node):
        self.asked.clear()

    def answer(self):
        self.keeper.hear({"node": "HDFC", "instance": self.asked[-1], "is_ready": True, "version": "0.1.0"})

    def be_silent(self, instance):
        about = {"waited_s": 1.0, "asked_for": instance}
        self.keeper.hear({"node": "HDFC", "error": "no answer", **about})

    async def start_again(self):
        self.has_started.clear()
        await asyncio.wait_for(self.has_started.wait(), 60)


@pytest.fixture
async def kept(monkeypatch, tmp_path):
    kept = Kept(monkeypatch, tmp_path)
    kept.keeper.start()
    yield kept
    kept.keeper.stop()


async def test_the_silence_of_a_dead_process_does_not_count_against_its_successor(kept):
    [former] = kept.asked
    kept.processes[0].end(1)
    await kept.start_again()
    kept.be_silent(former)
    assert kept.processes[1].done == []
    kept.be_silent(kept.asked[-1])
    assert kept.processes[1].done == ["kill"]


async def test_an_answer_from_another_process_is_not_believed(kept):
    kept.keeper.hear({"node": "HDFC", "instance": "another", "is_ready": True})
    assert "another process answers" in kept.keeper.describe()["reason"]
    assert not kept.keeper.is_serving


async def test_a_silent_node_is_reported_before_it_is_ready_again(kept):
    kept.answer()
    kept.be_silent(kept.asked[-1])
    kept.answer()
    assert kept.told[-3:] == ["ready", "not-ready", "ready"]


async def test_a_busy_node_that_does_not_answer_is_given_longer(kept, monkeypatch):
    monkeypatch.setattr(kept.keeper, "_limits", Limits(hung_after_s=5.0))
    kept.answer()
    now_s = asyncio.get_running_loop().time()
    for silent_s in (0, 6, 30):
        monkeypatch.setattr(keeper_module, "_now_s", lambda: now_s + silent_s)  # noqa: B023
        kept.processes[0].works_s = 0.1 * silent_s
        kept.be_silent(kept.asked[-1])
    assert kept.processes[0].done == []
    monkeypatch.setattr(keeper_module, "_now_s", lambda: now_s + 100)
    kept.be_silent(kept.asked[-1])
    assert kept.processes[0].done == ["kill"]


async def test_cpu_time_is_counted_from_the_start_of_the_last_silence(kept, monkeypatch):
    monkeypatch.setattr(kept.keeper, "_limits", Limits(hung_after_s=5.0))
    began_s = asyncio.get_running_loop().time()
    for after_s, works_s in ((0, 0.0), (1000, 0.0), (1006, 1.0)):
        if after_s < 1006:
            kept.answer()
        monkeypatch.setattr(keeper_module, "_now_s", lambda: began_s + after_s)  # noqa: B023
        kept.processes[0].works_s = works_s
        kept.be_silent(kept.asked[-1])
    assert kept.processes[0].done == []


async def test_a_slow_start_is_not_cut_short_by_the_silence_of_the_last_process(kept, monkeypatch):
    kept.processes[0].works_s = 1000.0
    kept.be_silent(kept.asked[-1])
    kept.processes[0].end(1)
    await kept.start_again()
    monkeypatch.setattr(kept.keeper, "_limits", Limits(start_within_s=30.0))
    began_s = asyncio.get_running_loop().time()
    for after_s in (0, 31, 60):
        monkeypatch.setattr(keeper_module, "_now_s", lambda: began_s + after_s)  # noqa: B023
        kept.processes[1].works_s = float(after_s)
        kept.be_silent(kept.asked[-1])
    assert kept.processes[1].done == []


async def test_a_later_kill_is_not_blamed_on_chaos(kept):
    kept.answer()
    kept.keeper.kill()
    kept.processes[0].end(-9)
    assert kept.keeper.describe()["reason"] == "killed by chaos"
    await kept.start_again()
    kept.processes[1].end(-9)
    assert kept.keeper.describe()["reason"] == "killed by signal 9"


async def test_a_node_that_cannot_be_spawned_is_retried(kept):
    kept.processes[0].end(1)
    kept.failures = [OSError(12, "Cannot allocate memory")]
    await kept.start_again()
    assert kept.failures == []
    assert (kept.keeper.life.state, kept.keeper.life.restarts) == (State.STARTING, 2)


async def test_a_node_that_lacks_memory_or_disk_to_start_is_never_given_up(kept, monkeypatch):
    monkeypatch.setattr(kept.keeper, "_limits", replace(LIMITS, give_up_starts=3))
    wanting = errno.ENOMEM, errno.EAGAIN, errno.ENOSPC, errno.EIO, errno.EROFS
    kept.failures = [OSError(number, os.strerror(number)) for number in wanting * 2]
    kept.processes[0].end(-9)
    await kept.start_again()
    assert kept.failures == []


async def test_the_version_of_a_node_is_shown(kept):
    kept.answer()
    assert kept.keeper.describe()["version"] == "0.1.0"


async def test_a_node_that_has_ended_is_no_longer_probed(kept):
    kept.processes[0].end(1)
    assert kept.asked == []


async def test_a_resumed_node_can_be_taken_for_hung_again(kept):
    kept.answer()
    kept.keeper.pause(is_held=True)
    kept.be_silent(kept.asked[-1])
    kept.keeper.resume()
    kept.be_silent(kept.asked[-1])
    assert kept.processes[0].done == ["pause", "resume", "kill"]


async def test_a_node_that_was_not_frozen_is_not_reported_as_resumed(kept):
    kept.answer()
    told = list(kept.told)
    assert not kept.keeper.resume()
    assert (kept.processes[0].done, kept.told) == ([], told)


async def test_a_stopping_node_does_not_serve(kept):
    kept.answer()
    assert kept.keeper.is_serving
    kept.keeper.stop()
    assert not kept.keeper.is_serving
    assert kept.processes[0].done == ["terminate"]


async def test_the_start_time_follows_the_present_clock(kept, monkeypatch):
    """Otherwise, a node that started while the clock was ahead seems new until then, and its holds never stuck."""
    now_s = time.time() - 6 * 3600
    monkeypatch.setattr(keeper_module.time, "time", lambda: now_s)
    assert abs(datetime.fromisoformat(kept.keeper.describe()["started_at"]).timestamp() - now_s) < 60
