"""A seed determines a schedule, and the nemesis injects each step or records why it could not."""

import json
import resource
import subprocess
import time
from dataclasses import replace
from types import SimpleNamespace

import psutil
import pytest

from nodes.common.errors import CommandError
from orchestrator.lab.chaos import nemesis
from orchestrator.lab.chaos.nemesis import KINDS, LINK_KINDS, NODE_KINDS, FaultStep, Nemesis, Schedule
from orchestrator.lab.harness.workload import History
from tests.support.described import node
from tests.support.timing import wait_until

BANKS = ("HDFC", "SBI")


def draw(seed, for_s=60, kinds=KINDS):
    return Schedule.draw(seed, for_s, BANKS, kinds, every_s=2)


def test_a_seed_determines_the_schedule():
    assert draw(7) == draw(7)
    assert len({draw(seed).steps for seed in range(50)}) == 50


def test_every_kind_occurs_before_any_is_repeated_and_all_end_in_time():
    for steps in (draw(seed).steps for seed in range(20)):
        assert sorted(step.kind for step in steps[: len(KINDS)]) == sorted(KINDS)
        assert all(0 < step.at_s <= step.at_s + step.lasts_s <= 60.01 for step in steps)
        assert all(bool(step.target) == (step.kind in (*NODE_KINDS, *LINK_KINDS)) for step in steps)


def test_only_the_requested_kinds_are_drawn_and_even_the_shortest_run_has_a_fault():
    assert {step.kind for step in draw(1, kinds=("kill", "cut")).steps} == {"kill", "cut"}
    assert len(draw(1, for_s=3).steps) == 1


def test_a_schedule_survives_json_with_its_steps_in_the_order_of_their_times():
    schedule = replace(draw(3), awaits_recovery=True)
    assert Schedule.from_json(replace(schedule, steps=schedule.steps[::-1]).to_json()) == schedule


@pytest.mark.parametrize(
    ("step", "message"),
    [
        ({"kind": "burn"}, "there is no kind of fault 'burn'"),
        (
            {"kind": "kill", "target": "AXIS"},
            "step kill AXIS: the target must be one of .'gateway', 'HDFC', 'SBI'",
        ),
        ({"kind": "kill"}, "the target must be"),
        ({"kind": "cut", "target": "HDFC->SBI"}, "the target must be"),
        ({"kind": "cut", "target": None}, "the target must be"),
        ({"kind": "kill", "target": "HDFC", "at_s": -1}, "must not be negative"),
        ({"kind": "kill", "target": "HDFC", "color": "red"}, "this is not a valid fault schedule"),
        ({"kind": "kill", "target": "HDFC", "at_s": "1"}, "this is not a valid fault schedule"),
    ],
)
def test_an_impossible_step_is_rejected(step, message):
    with pytest.raises(CommandError, match=message):
        Schedule.from_json(json.dumps({"seed": 1, "for_s": 10, "banks": BANKS, "steps": [{"at_s": 1.0, **step}]}))


@pytest.mark.parametrize("text", ["", "{}", "[]", "null", '{"seed": "x"}', b"\xff"])
def test_an_invalid_schedule_is_rejected(text):
    with pytest.raises(CommandError, match="this is not a valid fault schedule"):
        Schedule.from_json(text)


class FakeCluster:
    """Records the requests to its supervisor. SBI is down, and a lease lasts until the nemesis drops it."""

    folder = SimpleNamespace(control_socket=None)
    config = SimpleNamespace(members=[])

    def __init__(self):
        self.requests = []
        self.pid = 1
        self.error = None
        self.grants_leases = True

    def nodes(self):
        return {"gateway": node(pid=self.pid), "HDFC": node(pid=self.pid), "SBI": node(pid=None)}

    def leader(self, node):
        return node

    def control(self, action, node):
        if self.error:
            raise self.error
        self.requests.append((action, node))

    def stream_command(self, _socket, request, **_):
        self.requests.append(request)
        while self.grants_leases:
            yield {}
            time.sleep(0.001)

    def run(self, *steps, log=lambda _: None):
        kill_client = lambda number: self.control("kill-client", number)  # noqa: E731
        return Nemesis(self, History().now_s, kill_client).run(Schedule(1, 0.0, BANKS, steps), log)


@pytest.fixture
def cluster(monkeypatch):
    cluster = FakeCluster()
    monkeypatch.setattr(nemesis, "stream_command", cluster.stream_command)
    return cluster


def test_every_step_is_injected_and_none_before_its_time(cluster):
    steps = FaultStep(0.01, "restart", "SBI"), FaultStep(0.02, "kill-all"), FaultStep(0.05, "kill-client")
    events = cluster.run(*steps)
    assert set(cluster.requests) == {("restart", "SBI"), ("kill", "gateway"), ("kill", "HDFC"), ("kill-client", 5)}
    assert [event.step for event in events if event.started_s >= event.step.at_s and not event.error] == list(
        steps
    )
    assert [event.killed_s is not None for event in events] == [False, True, False]


@pytest.mark.parametrize(
    ("step", "expected"),
    [
        (FaultStep(0.0, "pause", "HDFC", 3600), {"do": "pause", "node": "HDFC", "for_s": 3600}),
        (
            FaultStep(0.0, "drop", "gateway->SBI", 3600),
            {"do": "inject", "for_s": 3600},
        ),
    ],
)
def test_a_lasting_fault_is_leased_and_released_at_the_end_of_the_run(cluster, step, expected):
    [event] = cluster.run(step)
    assert not event.error
    assert expected.items() <= cluster.requests[0].items()


@pytest.mark.parametrize(
    ("state", "step", "error"),
    [
        ({"error": CommandError("HDFC is not running")}, ("kill", "HDFC"), "HDFC is not running"),
        ({"error": OSError()}, ("kill", "HDFC"), "OSError"),
        ({"grants_leases": False}, ("cut", "HDFC->gateway"), "the supervisor exited before it injected the fault"),
        ({"pid": None}, ("kill-all",), "no node is running"),
        ({}, ("disk-full", "SBI"), "SBI is not running"),
    ],
)
def test_a_step_that_cannot_be_injected_records_why(cluster, state, step, error):
    vars(cluster).update(state)
    assert [event.error for event in cluster.run(FaultStep(0.0, *step))] == [error]


def test_a_full_disk_is_healed_and_does_not_count_if_the_node_wrote_nothing(cluster):
    with subprocess.Popen(["sleep", "3600"]) as node:
        try:
            cluster.pid, process = node.pid, psutil.Process(node.pid)

            def await_limit(_):
                wait_until(lambda: process.rlimit(psutil.RLIMIT_FSIZE)[0] == 4096, "the limit")

            [event] = cluster.run(FaultStep(0.0, "disk-full", "HDFC", 3600), log=await_limit)
            assert process.rlimit(psutil.RLIMIT_FSIZE) == (resource.RLIM_INFINITY, resource.RLIM_INFINITY)
            assert event.error == "HDFC wrote nothing during the fault"
        finally:
            node.kill()
