"""A node refuses a database that was tampered with, and writes back one that is removed under it."""

from uuid import uuid4

import grpc
import pytest

from interbank.v1 import payment_pb2
from nodes.common.process import EXIT_CRASHED, EXIT_RECOVER
from nodes.storage.errors import CorruptDatabase
from tests.support.databases import alter, damage, page_extent
from tests.support.in_process_cluster import InProcessCluster
from tests.support.running_nodes import DEADLINE_S, RunningNodes
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster]


@pytest.mark.parametrize(
    ("name", "statement", "message"),
    [
        (
            "HDFC",
            "UPDATE account SET posted = posted + 5 WHERE name = 'bob'",
            "account bob has posted / held",
        ),
        ("HDFC", "UPDATE account SET is_external = 1 WHERE name = 'bob'", "account bob is marked as external"),
        ("gateway", "UPDATE counters SET committed = 1", "counters"),
    ],
)
def test_a_node_refuses_to_serve_a_tampered_database(tmp_path, name, statement, message):
    with RunningNodes(tmp_path) as nodes:
        InProcessCluster(tmp_path).stop()
        nodes.seed(name)
        alter(tmp_path / f"{name}.db", statement)
        assert nodes.spawn(name).wait(DEADLINE_S) == EXIT_RECOVER
        assert message in nodes.stderr(name)
        assert len(nodes.stderr(name).splitlines()) == 1


def test_a_node_whose_database_was_removed_writes_it_back_and_exits(tmp_path):
    with RunningNodes(tmp_path) as nodes:
        nodes.start("gateway", "HDFC", "ICICI")
        with nodes.client() as alice:
            assert alice.pay("bob@HDFC", 100).outcome == payment_pb2.OUTCOME_COMMITTED
        (tmp_path / "HDFC.db").rename(tmp_path / "elsewhere")
        assert nodes.processes["HDFC"].wait(DEADLINE_S) == EXIT_CRASHED
        assert "HDFC.db" in nodes.stderr("HDFC")
        nodes.start("HDFC")
        with nodes.client() as alice:
            assert alice.pay("bob@HDFC", 100).outcome == payment_pb2.OUTCOME_COMMITTED


def test_a_flipped_bit_fails_the_audit_and_stops_the_gateway_instead_of_changing_an_answer(tmp_path):
    path, payment_id = tmp_path / "gateway.db", uuid4()
    with RunningNodes(tmp_path) as nodes:
        nodes.start("gateway", "HDFC", "ICICI", "SBI")
        with nodes.client() as alice:
            alice.pay("bob@HDFC", 100, payment_id=str(payment_id))
        nodes.kill("gateway")
        start, _ = page_extent(path, "decision_by_payment")
        nodes.start("gateway")
        with nodes.client() as alice:
            assert not nodes.audit().findings
            damage(path, start + 2000)
            with pytest.raises(CorruptDatabase, match=r"gateway\.db"):
                nodes.audit()
            wait_until(lambda: "gateway.db is corrupt" in str(nodes.status("gateway").coded_warnings), "a warning")
            with pytest.raises(grpc.RpcError) as raised:
                alice.pay("bob@HDFC", 100, payment_id=str(payment_id))
        assert raised.value.code() == grpc.StatusCode.UNAVAILABLE
        assert nodes.processes["gateway"].wait(DEADLINE_S) == EXIT_RECOVER
        assert "gateway.db is corrupt" in nodes.stderr("gateway")
        assert nodes.spawn("gateway").wait(DEADLINE_S) == EXIT_RECOVER
