"""A real bank process rebuilds its ledger from a real gateway."""

import signal

import pytest

from interbank import Unavailable
from interbank.deadlines import deadlines
from interbank.v1.operator_pb2 import ReadmitBankRequest
from nodes.common.process import EXIT_TEMPFAIL
from tests.support.failpoints import held_at
from tests.support.running_nodes import DEADLINE_S, RunningNodes
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.ci]


def test_a_rebuild_can_be_interrupted_and_outlasts_a_restart_of_the_gateway(tmp_path):
    with RunningNodes(tmp_path) as nodes:
        del nodes.banks["SBI"]
        nodes.start("gateway", "HDFC", "ICICI")
        with nodes.client() as alice:
            alice.pay("alice@HDFC", 7)
            balance = alice.balance("HDFC")
        nodes.processes["former"] = nodes.processes["HDFC"]
        assert nodes.spawn("HDFC", "--recover").wait(DEADLINE_S) == EXIT_TEMPFAIL, "the bank is still running"
        nodes.kill("former")
        for path in tmp_path.glob("HDFC.db*"):
            path.unlink()

        with held_at(nodes.failpoint_file("HDFC"), "bank.recover.before-swap") as is_held:
            rebuild = nodes.spawn("HDFC", "--recover")
            wait_until(is_held, "the staged ledger is complete")
            rebuild.terminate()
            assert rebuild.wait(DEADLINE_S) == -signal.SIGTERM
        assert not (tmp_path / "HDFC.db").exists()

        with held_at(nodes.failpoint_file("HDFC"), "bank.recover.staged") as is_held:
            rebuild = nodes.spawn("HDFC", "--recover")
            wait_until(is_held, "the rebuild has begun")
            nodes.kill("gateway")
        nodes.start("gateway")
        assert rebuild.wait(DEADLINE_S) == 0, nodes.stderr("HDFC")

        nodes.spawn("HDFC")
        nodes.status("HDFC")
        with nodes.admin() as admin:
            wait_until(lambda: try_to_readmit(admin), "HDFC is readmitted")
        nodes.wait_ready("ICICI")
        with nodes.client() as alice:
            assert alice.balance("HDFC") == balance
        assert not nodes.audit().findings_and_warnings


def try_to_readmit(admin):
    try:
        return admin.call(ReadmitBankRequest(bank="HDFC", actor="eve", reason="lost disk"), deadlines.slow_call_s)
    except Unavailable:
        return None
