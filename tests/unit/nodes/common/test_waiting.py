"""A wait outlasts slow work, and still ends when the work is stuck."""

import os
import subprocess
from pathlib import Path

import pytest

from interbank import Unauthenticated, Unavailable
from nodes.common import waiting
from nodes.common.platform import IS_LINUX, run_queue_delays_s, uptime_s
from nodes.common.waiting import Deadline, communicate, poll, while_shrinking
from orchestrator.config.paths import ClusterFolder
from orchestrator.lab.harness import cluster
from tests.support.described import node


class Machine:
    """A virtual clock. Process 1 is idle, and process 2 waits for a CPU during ``delayed_share`` of the time."""

    now_s = delayed_share = 0.0

    def monotonic(self):
        return self.now_s

    def sleep(self, duration_s):
        self.now_s += duration_s

    def delays_s(self, only):
        delays_s = {1: 1000.0, 2: 1000.0 + self.now_s * self.delayed_share}
        return {only: delays_s[only]} if only else delays_s

    def gives_up_after_s(self, deadline):
        assert not poll(lambda: self.now_s > 1000, deadline=deadline)
        return pytest.approx(self.now_s, rel=0.05)


@pytest.fixture
def machine(monkeypatch):
    machine = Machine()
    monkeypatch.setattr(waiting, "time", machine)
    monkeypatch.setattr(cluster, "time", machine)
    monkeypatch.setattr(waiting, "run_queue_delays_s", machine.delays_s)
    return machine


@pytest.fixture
def handle(tmp_path):
    return cluster.ClusterHandle(ClusterFolder(tmp_path))


def test_poll_returns_the_first_satisfying_result_or_the_last(machine):
    assert poll(iter([0, 0, 7, 8]).__next__) == 7
    assert poll(lambda: ["finding"], lambda findings: not findings) == ["finding"]


def test_probes_begin_quickly_and_back_off(machine):
    times_s = []
    poll(lambda: times_s.append(machine.now_s))
    assert times_s[1] <= 0.02
    assert times_s[-1] - times_s[-2] >= 0.2


@pytest.mark.parametrize(
    ("delayed_share", "pid", "expected_s"), [(0, None, 60), (0.75, None, 240), (0.75, 1, 60), (1, None, 600)]
)
def test_time_spent_waiting_for_a_cpu_does_not_count_up_to_a_limit(machine, delayed_share, pid, expected_s):
    machine.delayed_share = delayed_share
    assert machine.gives_up_after_s(Deadline(pid=pid)) == expected_s


@pytest.mark.parametrize(
    ("backlog", "expected_s"),
    [
        pytest.param(lambda now_s: max(100 - now_s, 1), 160, id="shrinks and then stalls"),
        pytest.param(lambda now_s: now_s // 5 % 2, 60, id="is refilled by a load generator"),
        pytest.param(lambda now_s: 1 / now_s, 600, id="never ends"),
    ],
)
def test_only_a_new_low_of_a_backlog_is_progress(machine, backlog, expected_s):
    assert machine.gives_up_after_s(while_shrinking(lambda: backlog(machine.now_s))) == expected_s


@pytest.mark.parametrize(
    ("describe", "expected_s"),
    [
        pytest.param(lambda _: ("RUNNING", 7), 60, id="idle"),
        pytest.param(lambda now_s: ("STARTING" if now_s < 100 else "RUNNING", 7), 160, id="slow start"),
        pytest.param(lambda now_s: ("STARTING", 7 + now_s // 5), 75, id="crash loop"),
    ],
)
def test_a_starting_node_is_progress_unless_it_keeps_crashing(machine, handle, monkeypatch, describe, expected_s):
    def fetch_nodes(_):
        state, starts = describe(machine.now_s)
        return [node(state=state, starts=starts)]

    monkeypatch.setattr(cluster, "fetch_nodes", fetch_nodes)
    assert machine.gives_up_after_s(handle.deadline()) == expected_s


@pytest.mark.parametrize(("error", "expected_s"), [(Unavailable, 60), (Unauthenticated, 0)])
def test_only_a_transient_error_is_retried_until_the_deadline(machine, handle, error, expected_s):
    def call():
        raise error("no")

    with pytest.raises(error):
        handle.retry(call)
    assert machine.now_s == pytest.approx(expected_s, abs=1)


def test_a_process_is_awaited_until_it_exits_or_the_deadline_expires(monkeypatch):
    monkeypatch.setattr(waiting, "CHECK_INTERVAL_S", 0.01)
    source, sink = os.pipe()
    with subprocess.Popen(["sh", "-c", "echo a; cat; echo b"], stdin=source, stdout=subprocess.PIPE) as process:
        os.close(source)
        with os.fdopen(sink, "w"), pytest.raises(subprocess.TimeoutExpired):
            communicate(process, 0.03)
        assert communicate(process)[0] == b"a\nb\n"


@pytest.mark.skipif(not (IS_LINUX and Path("/proc/self/schedstat").exists()), reason="needs Linux's statistics")
def test_the_kernel_reports_the_delay_of_every_process_or_of_one():
    pid = os.getpid()
    assert list(run_queue_delays_s(pid)) == [pid]
    assert 0 < run_queue_delays_s()[pid] <= run_queue_delays_s(pid)[pid] < uptime_s()
