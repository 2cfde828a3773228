"""The nemesis follows the schedule, and reports each step that it could not do."""

import resource
import subprocess
import threading
import time
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from orchestrator.chaos.run import nemesis
from orchestrator.chaos.run.nemesis import Nemesis
from orchestrator.chaos.run.schedule import Schedule, Step
from orchestrator.output.errors import CommandError
from orchestrator.supervisor.control import SupervisorNotRunning
from tests.support.watching import wait_until

BANKS = ("HDFC", "SBI")


class Supervisor:
    """Answers as the real one would. ``asked`` has the requests that it got."""

    def __init__(self, pid=None):
        self.asked = []
        self.failure = None
        self.is_mute = False
        self.pid = pid
        self.held_s = 0.2
        self.has_let_go = threading.Event()

    def fetch_nodes(self, _):
        return [{"name": name, "pid": None if name == "SBI" else self.pid} for name in ("gateway", *BANKS)]

    def ask(self, _, request, **__):
        self.asked.append(request)
        if self.failure is not None:
            raise self.failure
        return {}

    def follow(self, path, request, **__):
        yield from () if self.is_mute else self._hold(self.ask(path, request))

    def _hold(self, answer):
        ends_s = time.monotonic() + self.held_s
        try:
            while time.monotonic() < ends_s:
                yield answer
                time.sleep(0.01)
        finally:
            self.has_let_go.set()


@pytest.fixture
def supervisor(monkeypatch):
    supervisor = Supervisor()
    monkeypatch.setattr(nemesis, "ask", supervisor.ask)
    monkeypatch.setattr(nemesis, "fetch_nodes", supervisor.fetch_nodes)
    monkeypatch.setattr(nemesis, "follow", supervisor.follow)
    return supervisor


def make(*steps, for_s=0.3, kill_one=lambda _: None):
    began_s = time.monotonic()
    cluster = SimpleNamespace(folder=SimpleNamespace(control_socket=Path("/nowhere")))
    couriers = SimpleNamespace(kill_one=kill_one)
    return Nemesis(Schedule(1, for_s, BANKS, steps), cluster, couriers, lambda: time.monotonic() - began_s)


def do(step):
    """Do one step to its end."""
    one = make()
    deed = one.begin(step)
    for thread in one._running:
        thread.join()
    return deed


def test_every_step_is_done_and_none_before_its_time(supervisor):
    killed = []
    steps = Step(0.05, "kill", "HDFC"), Step(0.1, "restart", "SBI"), Step(0.2, "kill-client")
    nemesis = make(*steps, kill_one=killed.append)
    nemesis.run(lambda _: None)
    assert [deed.step for deed in nemesis.deeds] == list(steps)
    assert {request["do"] for request in supervisor.asked} == {"kill", "restart"}
    assert killed == [20]
    assert all(deed.began_s >= deed.step.at_s and not deed.failure for deed in nemesis.deeds)
    assert nemesis.deeds[0].struck_s >= nemesis.deeds[0].began_s


@pytest.mark.parametrize(
    ("failure", "said"),
    [
        (CommandError("HDFC is not running"), "HDFC is not running"),
        (SupervisorNotRunning("no supervisor"), "no supervisor"),
        (OSError(), "OSError"),
        (RuntimeError("what nobody has foreseen"), "what nobody has foreseen"),
    ],
)
@pytest.mark.parametrize("kind", ["kill", "pause"])
def test_a_step_that_cannot_be_done_says_why(supervisor, kind, failure, said):
    supervisor.failure = failure
    assert do(Step(0.0, kind, "HDFC", 0.1)).failure == said


def test_a_fault_that_never_began_does_not_count(supervisor):
    supervisor.is_mute = True
    said = "the supervisor ended before it began to inject"
    assert do(Step(0.0, "cut", "HDFC->gateway", 0.1)).failure == said


@pytest.mark.parametrize(
    ("kind", "target"), [("pause", "HDFC"), ("cut", "HDFC->gateway"), ("drop", "gateway->SBI")]
)
def test_a_lasting_fault_is_held_until_the_supervisor_ends_it(supervisor, kind, target):
    deed = do(Step(0.0, kind, target, supervisor.held_s))
    assert not deed.failure
    assert deed.ended_s - deed.began_s >= supervisor.held_s
    [asked] = supervisor.asked
    wanted = {"do": "pause", "node": "HDFC", "for_s": supervisor.held_s}
    if kind != "pause":
        source, target = target.split("->")
        wanted = {"do": "inject", "kind": kind, "source": source, "target": target, "left_s": supervisor.held_s}
    assert wanted.items() <= asked.items()


def test_heal_ends_every_lasting_fault_and_waits_for_it(supervisor):
    supervisor.held_s = 3600.0
    ended = threading.Event()
    nemesis = make(kill_one=lambda _: time.sleep(0.3) or ended.set())
    nemesis.begin(Step(0.0, "cut", "HDFC->gateway", 3600.0))
    nemesis.begin(Step(0.0, "kill-client"))
    wait_until(lambda: supervisor.asked, "the fault is injected")
    nemesis.heal()
    assert supervisor.has_let_go.is_set()
    assert ended.is_set()


def test_kill_all_kills_every_running_node(supervisor):
    supervisor.pid = 1
    do(Step(0.0, "kill-all"))
    assert supervisor.asked == [{"do": "kill", "node": "gateway"}, {"do": "kill", "node": "HDFC"}]
    supervisor.pid = None
    assert do(Step(0.0, "kill-all")).failure == "no node runs at the moment"


def test_disk_full_limits_a_running_node_until_it_is_healed(supervisor):
    with subprocess.Popen(["sleep", "3600"]) as node:
        supervisor.pid = node.pid
        process = psutil.Process(node.pid)
        nemesis = make()
        try:
            deed = nemesis.begin(Step(0.0, "disk-full", "HDFC", 3600.0))
            wait_until(lambda: process.rlimit(psutil.RLIMIT_FSIZE)[0] == 4096, "no room")
            nemesis.heal()
            assert process.rlimit(psutil.RLIMIT_FSIZE) == (resource.RLIM_INFINITY, resource.RLIM_INFINITY)
            assert deed.failure == "HDFC keeps running: it wrote nothing during the fault", "so nothing was broken"
        finally:
            node.kill()
    assert do(Step(0.0, "disk-full", "SBI", 0.1)).failure == "SBI is down at the moment"
