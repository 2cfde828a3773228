"""A real bank process rebuilds its ledger from a real gateway."""

import asyncio
import signal

import pytest

from interbank import Unavailable
from interbank.names import PeerKind
from interbank.tls import load_tls
from nodes.audit.remote import download_ledger
from nodes.common.process import EXIT_TEMPFAIL
from nodes.gateway.banks.readmission import order_rebuild
from nodes.storage import database_at
from orchestrator.ops.admin_client import AdminClient
from tests.support.failpoints import held_at
from tests.support.recovery import open_store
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
        require_readmission_after_an_order(nodes)


def require_readmission_after_an_order(nodes):
    nodes.kill("gateway")
    tls = load_tls(nodes.leafs["gateway"], kind=PeerKind.GATEWAY)
    with AdminClient(nodes.addresses["HDFC"], tls, "HDFC") as bank:
        asyncio.run(download_ledger(bank, "HDFC", database_at(nodes.folder / "copy.db")))
    with open_store(nodes.location("gateway")) as store:
        asyncio.run(order_rebuild(store, "HDFC", "dave", "host lost"))
    nodes.start("gateway")
    wait_until(lambda: nodes.status("gateway").gateway.diverged_banks == ["HDFC"], "the refusal")
    nodes.kill("HDFC")
    assert nodes.spawn("HDFC", "--recover").wait(DEADLINE_S) == 0, nodes.stderr("HDFC")
    nodes.start("HDFC")
    with nodes.admin() as admin:
        assert not admin.readmit_bank("HDFC", "eve", "once more").was_refused
    report = nodes.audit()
    assert not report.findings_and_warnings
    assert [recovery.actor for recovery in report.recoveries] == ["eve", "dave", "dave"]


def try_to_readmit(admin):
    try:
        return admin.readmit_bank("HDFC", "eve", "lost disk")
    except Unavailable:
        return None
