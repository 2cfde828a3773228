"""A managed node applies the restart policy to its own process, and trusts no other. No process is started."""

import asyncio
import errno
import os
import signal
import time
from datetime import datetime

import pytest

from nodes.common.platform import SchedulerTimes
from nodes.control.node_status import NodeSpec
from orchestrator.supervisor import node as node_module
from orchestrator.supervisor.activity import CpuReading
from orchestrator.supervisor.node import ManagedNode, RemoteNode
from orchestrator.supervisor.plan import Plan
from orchestrator.supervisor.process import ProcessUsage
from orchestrator.supervisor.restart_policy import RestartPolicy
from tests.support.timing import until

SPEC = NodeSpec("HDFC", "bank", "localhost:1", ["node"])
POLICY = RestartPolicy(backoff_s=0.001, max_backoff_s=0.001, start_limit=3)


class FakeProcess:
    pid, cpu_s, is_sleeping, exit_reason = 7, 0.0, True, ""
    scheduled = SchedulerTimes()

    def __init__(self):
        self.signals = []
        self.send_signal = self.signals.append

    def watch(self, on_exit):
        self.exit = on_exit

    def terminate(self):
        self.signals.append(signal.SIGTERM)

    def abort(self):
        self.signals.append(signal.SIGKILL)

    def read_cpu(self):
        return CpuReading(self.cpu_s, self.is_sleeping, self.scheduled)

    def last_lines(self, count):
        return []

    def usage(self):
        return ProcessUsage()


class Rig:
    """A managed node with fake processes. This object is also its health monitor."""

    def __init__(self, monkeypatch, root):
        self.processes, self.spawn_errors, self.events = [], [], []
        self.instance = None
        self.skipped_s = 0.0
        monkeypatch.setattr(node_module, "ChildProcess", self._spawn)
        monkeypatch.setattr(node_module, "_now_s", lambda: asyncio.get_running_loop().time() + self.skipped_s)
        plan = Plan(str(root), [SPEC], POLICY, [], [])
        self.node = ManagedNode(SPEC, plan, self, lambda _, event, *__: self.events.append(event))

    def _spawn(self, command, **_):
        if self.spawn_errors:
            raise self.spawn_errors.pop()
        self.processes.append(FakeProcess())
        return self.processes[-1]

    def watch(self, spec, instance):
        self.instance = instance

    def unwatch(self, name):
        self.instance = None

    def respond(self, responder=None, *, is_ready=True):
        health = {"is_ready": is_ready, "version": "0.1.0"}
        self.node.on_health_check(
            {"instance": self.instance, "responder": responder or self.instance, "health": health}
        )

    def time_out(self, for_s, *, cpu_share=0.0, instance=None):
        """Fail a health check now, and another one ``for_s`` later."""
        result = {"instance": instance or self.instance, "error": "timed out", "waited_s": 0.0}
        self.node.on_health_check(result)
        self.skipped_s += for_s
        self.processes[-1].cpu_s += cpu_share * for_s
        self.node.on_health_check(result)

    async def crash(self, code=1):
        """End the process, and wait for the next."""
        count = len(self.processes)
        self.processes[-1].exit(code)
        await until(lambda: len(self.processes) > count)


@pytest.fixture
async def rig(monkeypatch, tmp_path):
    rig = Rig(monkeypatch, tmp_path)
    rig.node.start()
    rig.respond()
    yield rig
    rig.node.stop()


async def test_failed_checks_of_a_dead_process_do_not_count_against_its_successor(rig):
    former = rig.instance
    await rig.crash()
    rig.time_out(100, instance=former)
    assert rig.processes[1].signals == []
    rig.time_out(100)
    assert rig.processes[1].signals == [signal.SIGKILL]


@pytest.mark.parametrize(
    ("waited_s", "main_thread_s", "is_killed"), [(4, 0.01, False), (4, 0, True), (0.1, 0.01, True)]
)
async def test_a_node_that_waits_for_a_cpu_is_not_hung_unless_its_main_thread_never_wakes(
    rig, waited_s, main_thread_s, is_killed
):
    rig.time_out(0)
    rig.processes[0].scheduled = SchedulerTimes(waited_s, main_thread_s)
    rig.skipped_s += POLICY.hung_after_s + 1
    rig.time_out(0)
    assert rig.processes[0].signals == [signal.SIGKILL] * is_killed


async def test_a_response_from_another_process_is_not_trusted(rig):
    rig.respond("another instance")
    assert rig.node.describe().reason_code == "wrong_process"
    assert not rig.node.is_ready


@pytest.mark.parametrize(
    ("result", "code"),
    [
        ({"health": {"is_ready": True}}, ""),
        ({"health": {"is_ready": False}}, "not_ready"),
        ({"error": "any text", "waited_s": 0.0}, "no_response"),
        ({"error": "any text", "is_certificate_error": True}, "certificate_error"),
    ],
)
async def test_each_result_of_a_health_check_has_its_reason_code(rig, result, code):
    rig.node.on_health_check({"instance": rig.instance, "responder": rig.instance, **result})
    assert rig.node.describe().reason_code == code


async def test_each_change_of_readiness_is_recorded_once(rig):
    rig.time_out(1)
    rig.respond()
    rig.respond()
    assert rig.events == ["started", "running", "ready", "not-ready", "ready"]
    assert rig.node.describe().version == "0.1.0"


async def test_a_busy_node_has_longer_to_respond(rig):
    rig.time_out(30, cpu_share=0.1)
    assert rig.processes[0].signals == []
    rig.time_out(31, cpu_share=0.1)
    assert rig.processes[0].signals == [signal.SIGKILL]


async def test_a_slow_node_stays_ready_but_is_killed_as_soon_as_any_other_if_it_hangs(rig):
    overdue = {"instance": rig.instance, "responder": rig.instance, "health": {}, "is_overdue": True}
    rig.node.on_health_check(overdue | {"waited_s": 1.0})
    assert (rig.node.is_ready, rig.processes[0].signals) == (True, [])
    rig.skipped_s += POLICY.hung_after_s - 1.0
    rig.node.on_health_check(overdue | {"waited_s": 1.0})
    assert rig.processes[0].signals == [signal.SIGKILL]


async def test_a_hung_node_is_killed_once_and_cannot_become_ready_while_it_dies(rig):
    rig.time_out(100)
    rig.time_out(1)
    rig.respond()
    assert (rig.node.is_ready, rig.processes[0].signals) == (False, [signal.SIGKILL])


async def test_cpu_use_is_measured_from_the_latest_response(rig):
    rig.time_out(1)
    rig.skipped_s += 1000
    rig.respond()
    rig.time_out(6, cpu_share=0.1)
    assert rig.processes[0].signals == []


async def test_a_slow_start_is_not_measured_against_the_cpu_time_of_the_last_process(rig):
    rig.processes[0].cpu_s = 1000.0
    rig.time_out(0)
    await rig.crash()
    rig.time_out(60, cpu_share=1.0)
    assert rig.processes[1].signals == []


def seconds_until_killed(rig, cpu_share, *, is_sleeping, within_s=5000):
    rig.processes[-1].is_sleeping = is_sleeping
    for elapsed_s in range(5, within_s, 5):
        rig.time_out(5, cpu_share=cpu_share)
        if rig.processes[-1].signals:
            return elapsed_s
    return None


@pytest.mark.parametrize(
    ("cpu_share", "is_sleeping", "expected_s"),
    [(0.01, False, 3600), (0.04, False, 3600), (1.0, False, 360), (0.01, True, 30), (0.0, False, 30)],
    ids=["1 % of a core", "4 % of a core", "endless loop", "hung", "frozen"],
)
async def test_a_node_is_left_to_start_while_it_makes_progress(rig, cpu_share, is_sleeping, expected_s):
    await rig.crash()
    assert seconds_until_killed(rig, cpu_share, is_sleeping=is_sleeping) == pytest.approx(expected_s, abs=5)


async def test_a_node_that_hangs_late_in_a_slow_start_is_killed(rig):
    await rig.crash()
    assert seconds_until_killed(rig, 0.02, is_sleeping=False, within_s=600) is None
    assert seconds_until_killed(rig, 0.01, is_sleeping=True) <= 30


async def test_a_running_node_that_waits_for_the_cpu_is_busy(rig):
    assert seconds_until_killed(rig, 0.01, is_sleeping=False) == 60


async def test_a_start_counts_as_progress_unless_it_follows_a_crash(monkeypatch, tmp_path):
    rig = Rig(monkeypatch, tmp_path)
    rig.node.start()
    for expected in True, False:
        rig.time_out(0.01, cpu_share=1.0)
        assert rig.node.describe().is_progressing == expected
        await rig.crash()


@pytest.mark.parametrize(
    ("was_ready", "cpu_share", "expected"), [(False, 0.8, True), (False, 0.1, False), (True, 0.8, False)]
)
async def test_a_node_that_responds_while_it_builds_an_index_makes_progress(
    monkeypatch, tmp_path, was_ready, cpu_share, expected
):
    rig = Rig(monkeypatch, tmp_path)
    rig.node.start()
    rig.respond(is_ready=was_ready)
    for _ in range(3):
        rig.respond(is_ready=False)
        rig.skipped_s += 10
        rig.processes[-1].cpu_s += 10 * cpu_share
        rig.node.sample()
    assert rig.node.describe().is_progressing == expected


async def test_only_the_injected_kill_is_attributed_to_chaos(rig):
    rig.node.kill()
    await rig.crash(-9)
    assert rig.node.describe().reason_code == "killed_by_chaos"
    rig.processes[1].exit(-9)
    assert (rig.node.describe().reason_code, rig.instance) == ("killed", None)


async def test_a_lack_of_memory_or_disk_never_makes_a_node_fatal(rig):
    numbers = errno.ENOMEM, errno.EAGAIN, errno.ENOSPC, errno.EIO, errno.EROFS
    rig.spawn_errors = [OSError(number, os.strerror(number)) for number in numbers]
    await rig.crash()
    assert (rig.spawn_errors, rig.node.describe().restarts) == ([], 6)


async def test_a_held_node_can_count_as_hung_only_after_it_is_resumed(rig):
    assert not rig.node.resume()
    rig.node.pause(is_held=True)
    rig.time_out(100)
    assert rig.node.resume()
    rig.time_out(100)
    assert rig.processes[0].signals == [signal.SIGSTOP, signal.SIGCONT, signal.SIGKILL]


async def test_a_stopping_node_is_not_ready(rig):
    rig.node.stop()
    assert (rig.node.is_ready, rig.processes[0].signals) == (False, [signal.SIGTERM])


async def test_the_start_time_follows_a_change_of_the_clock(rig, monkeypatch):
    """Otherwise a node that started while the clock was ahead would look new, and its holds never stuck."""
    now_s = time.time() - 6 * 3600
    monkeypatch.setattr(time, "time", lambda: now_s)
    assert datetime.fromisoformat(rig.node.describe().started_at).timestamp() == pytest.approx(now_s, abs=600)


def test_a_remote_node_is_recorded_only_when_its_readiness_changes():
    events = []
    node = RemoteNode(SPEC, None, lambda _, event, *__: events.append(event))
    passed, failed = {"health": {"is_ready": True}}, {"error": "timed out"}
    for result in (passed, passed, failed, failed, passed):
        node.on_health_check(result)
    assert events == ["ready", "not-ready", "ready"]
