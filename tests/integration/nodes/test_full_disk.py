"""A node whose disk is full ends in order to be restarted, and serves once there is room."""

import time

import pytest

from nodes.common.failpoints import Trigger, arm_failpoint
from nodes.common.process import EXIT_TEMPFAIL
from tests.support.running_nodes import DEADLINE_S, RunningNodes

pytestmark = pytest.mark.cluster


@pytest.fixture
def nodes(tmp_path):
    with RunningNodes(tmp_path) as nodes:
        yield nodes


def spawn_where_it_gets_full(nodes, name, point):
    path = nodes.folder / "orders" / name
    arm_failpoint(path, Trigger("1", point, "full", hit=1, until_s=time.time() + 60))
    return nodes.spawn(name, "--failpoints", str(path))


@pytest.mark.parametrize(
    ("name", "at_its_start", "in_flight"),
    [
        ("gateway", "gateway.start.before-new-epoch", "gateway.decision.before-commit"),
        ("HDFC", "bank.start.before-provisioning", "bank.hold.before-commit"),
    ],
)
def test_a_full_disk_ends_a_node_at_once_with_a_clear_message_at_startup_and_later(
    nodes, name, at_its_start, in_flight
):
    assert spawn_where_it_gets_full(nodes, name, at_its_start).wait(DEADLINE_S) == EXIT_TEMPFAIL
    said = f"error: database or disk is full, at {at_its_start}\n"
    assert nodes.stderr(name) == said
    others = {"gateway", "HDFC", "ICICI"} - {name}
    for other in others:
        nodes.spawn(other)
    filling = spawn_where_it_gets_full(nodes, name, in_flight)
    for each in (name, *others):
        nodes.wait_ready(each)
    with nodes.client() as caller:
        request = caller.request("bob@ICICI", 1, payer="alice@HDFC")
        paying = caller.stub.Pay.future(request, timeout=DEADLINE_S, metadata=caller.metadata)
        assert filling.wait(DEADLINE_S) == EXIT_TEMPFAIL
        paying.cancel()
    assert nodes.stderr(name).startswith(f"{said}fatal: FullError: ")
    nodes.start(name)
