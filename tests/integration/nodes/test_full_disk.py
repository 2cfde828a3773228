"""A node whose disk is full exits so that it is restarted, and serves again once there is space."""

import time

import pytest

from nodes.common.failpoints import Trigger, arm_failpoint
from nodes.common.process import EXIT_TEMPFAIL
from tests.support.running_nodes import DEADLINE_S, RunningNodes

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


@pytest.fixture
def nodes(tmp_path):
    with RunningNodes(tmp_path) as nodes:
        yield nodes


def spawn_with_full_disk(nodes, name, point):
    path = nodes.folder / "failpoints" / name
    arm_failpoint(path, Trigger("1", point, "full", hit=1, until_s=time.time() + 60))
    return nodes.spawn(name, "--failpoints", str(path))


@pytest.mark.parametrize(
    ("name", "at_startup", "in_flight"),
    [
        ("gateway", "gateway.start.before-new-epoch", "gateway.decision.before-commit"),
        ("HDFC", "bank.start.before-provisioning", "bank.hold.before-commit"),
    ],
)
def test_a_full_disk_makes_a_node_exit_with_a_clear_message_at_startup_and_later(
    nodes, name, at_startup, in_flight
):
    assert spawn_with_full_disk(nodes, name, at_startup).wait(DEADLINE_S) == EXIT_TEMPFAIL
    message = f"error: database or disk is full, at {at_startup}\n"
    assert nodes.stderr(name) == message
    others = {"gateway", "HDFC", "ICICI"} - {name}
    for other in others:
        nodes.spawn(other)
    failing = spawn_with_full_disk(nodes, name, in_flight)
    for each in (name, *others):
        nodes.wait_ready(each)
    with nodes.client() as caller:
        request = caller.request("bob@ICICI", 1, payer="alice@HDFC")
        paying = caller.stub.Pay.future(request, timeout=DEADLINE_S, metadata=caller.metadata)
        assert failing.wait(DEADLINE_S) == EXIT_TEMPFAIL
        paying.cancel()
    assert nodes.stderr(name).startswith(f"{message}fatal: FullError: ")
    nodes.start(name)
