import asyncio
import os
from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace

import pytest

from nodes.common.tasks import cancel_all
from nodes.control.codes import ReasonCode
from nodes.control.node_status import Health, NodeSpec
from nodes.web.staff.monitor import History, Monitor, ObservedFault, Sample
from orchestrator.supervisor.confinement import StatusPipe
from orchestrator.supervisor.control_server import serve_control_socket
from orchestrator.supervisor.events import EventRecorder
from tests.support.timing import until


def process(name, state="RUNNING", **health):
    node = name.partition("-")[0]
    spec = NodeSpec(name, "gateway" if node == "gateway" else "bank", "localhost:1", [], replica_of=node)
    is_up = state == "RUNNING"
    return Health(**{"is_responding": is_up, "is_ready": is_up, **health}).describe(spec, state)


def gateway(at, name="gateway", fast=0, slow=0, **counters):
    """``fast`` payments have taken 1 to 2 ms, and ``slow`` ones 1 to 2 s."""
    defaults = {"epoch": 1, "committed": 0, "durations": [0, fast, *[0] * 8, slow, 0, 0]}
    defaults |= {"balance_check": "OK", "balance_check_failed": False}
    defaults |= {"balance_check_age_ms": 0, "balance_check_error": ""}
    return process(name, counters=defaults | counters, checked_at=at)


def observe(*reports):
    """Let the reports arrive at 0 s, 1 s and so on."""
    history = History()
    for now, nodes in enumerate(reports):
        history.observe(nodes, now)
    return history


def test_a_sample_covers_only_the_time_between_two_health_checks():
    history = observe([gateway(0, committed=500, slow=500)], [gateway(0.5, committed=600, fast=98, slow=502)])
    assert list(history.samples) == [Sample(1, 200, 1.5, 1500)]


@pytest.mark.parametrize("successor", ["gateway-1", "gateway-2"])
def test_the_histogram_starts_anew_after_a_restart_or_a_failover(successor):
    history = observe(
        [gateway(0, "gateway-1", committed=500, fast=5, slow=495)],
        [process("gateway-1", "BACKOFF")],
        [gateway(2, successor, epoch=2, committed=510, fast=10)],
    )
    assert list(history.samples) == [Sample(1, 0), Sample(2, 5, 1.5, 2.0)]


def test_a_pause_a_kill_and_the_restart_are_one_fault_and_the_first_start_is_none():
    states = (
        process("SBI", "STARTING"),
        process("SBI"),
        process("SBI", reason_code=ReasonCode.PAUSED),
        process("SBI", "BACKOFF"),
        process("SBI", is_ready=False),
        process("SBI"),
    )
    history = observe(*([gateway(now), bank] for now, bank in enumerate(states)))
    assert list(history.faults) == [ObservedFault("SBI down", {"SBI"}, 2, 5)]


@pytest.mark.parametrize(("state", "is_only_unresponsive"), [("RUNNING", True), ("BACKOFF", False)])
def test_a_missed_health_check_is_a_lesser_fault_until_the_process_is_down(state, is_only_unresponsive):
    banks = process("SBI"), process("SBI", is_ready=False, is_responding=False), process("SBI", state)
    [fault] = observe(*([gateway(now), bank] for now, bank in enumerate(banks))).faults
    assert fault.is_only_unresponsive is is_only_unresponsive


@pytest.mark.parametrize(
    ("reports", "verdict"),
    [
        ([[gateway(0)]], "balanced"),
        ([[gateway(0, balance_check="")]], "unchecked"),
        ([[gateway(0, balance_check_failed=True)], [process("gateway", "BACKOFF")]], "failed"),
        ([[gateway(0)], [process("gateway", "BACKOFF")]], "stale"),
        ([[gateway(0, balance_check_error="SBI is unavailable")]], "stale"),
        ([[gateway(0, balance_check_age_ms=60_000)]], "stale"),
        ([[gateway(0, unchecked_banks=["SBI"])]], "partial"),
        ([[gateway(0), process("SBI")], [gateway(0), process("SBI", "BACKOFF")]], "before-fault"),
        ([[gateway(0)], [process("gateway", "BACKOFF")], [gateway(2, epoch=2)]], "balanced"),
    ],
)
def test_the_ledgers_are_said_to_add_up_only_after_a_recent_check(reports, verdict):
    assert observe(*reports).judge_ledgers(3) == verdict


async def test_the_monitor_follows_the_supervisors_status_and_events_without_polling(tmp_path, monkeypatch):
    monkeypatch.setattr("nodes.web.staff.monitor._SUPERVISOR_TIMEOUT_S", 3600)
    socket, recorder, handlers = tmp_path / "control.sock", EventRecorder(tmp_path / "events"), []

    async def handle(request):
        handlers.append(asyncio.current_task())
        if request["do"] == "watch":
            yield {"nodes": [gateway(0).to_json()]}
            await asyncio.Event().wait()
        async for event in recorder.read(request["count"], follow=request["follow"]):
            yield event

    monitor = Monitor(SimpleNamespace(control_socket=socket, status_fd=None), None)
    with closing(recorder), closing(await serve_control_socket(socket, handle)):
        recorder.write("HDFC", "started", "")
        running = asyncio.create_task(monitor.run())
        await until(lambda: monitor.is_supervised and monitor.events)
        recorder.write("HDFC", "ready", "")
        await until(lambda: [event.event for event in monitor.events] == ["started", "ready"])
        await cancel_all(running)
        await asyncio.wait(handlers)
    assert ([node.name for node in monitor.nodes], len(handlers)) == (["gateway"], 2)


async def test_a_confined_monitor_gets_every_event_but_no_output_through_a_pipe_that_it_reads_late(tmp_path):
    nodes = [replace(gateway(0), last_lines=["a secret"])]
    (tmp_path / "supervisor.stderr").write_text("another secret\n")
    with closing(EventRecorder(tmp_path / "supervisor.log")) as recorder:
        recorder.write("HDFC", "terminated", "x" * 200_000)  # more than the pipe holds
        with closing(StatusPipe(tmp_path)) as pipe:
            pipe.send(lambda: nodes)
            pipe.events.append(recorder.write("HDFC", "ready", ""))
            pipe.send(lambda: pytest.fail("reports must not pile up"))
            monitor = Monitor(SimpleNamespace(status_fd=os.dup(pipe.read_fd)), None)
            running = asyncio.create_task(monitor.run())
            await until(lambda: monitor.is_supervised)
            pipe.send(lambda: nodes)
            await until(lambda: len(monitor.timeline) == 2)
            await cancel_all(running)
    assert [event.event for event in monitor.events] == ["terminated", "ready"]
    assert [(node.name, node.last_lines) for node in monitor.nodes] == [("gateway", [])]
