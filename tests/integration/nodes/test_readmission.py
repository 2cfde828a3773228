"""Real processes: a bank is rebuilt and readmitted, and its former self comes back."""

import asyncio

import pytest

from interbank import ClientError, Unavailable
from interbank.deadlines import deadlines
from interbank.v1 import payment_pb2 as pb
from interbank.v1.operator_pb2 import ReadmitBankRequest
from nodes.bank.roll_forward import roll_forward
from nodes.bank_history.reader import BankHistory
from nodes.storage import database_at
from orchestrator.config.ports import reserve_port
from tests.support.logs import read_lines
from tests.support.running_nodes import RunningNodes
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.ci]


async def rebuild(nodes, name):
    async with (
        await database_at(nodes.location("gateway")).open_gateway() as gateway,
        await database_at(nodes.location(name)).open_bank("SBI") as ledger,
    ):
        await roll_forward(ledger, BankHistory(gateway, "SBI"), False)


def start_refused(nodes, name):
    nodes.addresses[name] = address = f"localhost:{reserve_port()}"
    nodes.spawn(name)
    wait_until(
        lambda: any(bank.address == address for bank in nodes.status("gateway").gateway.banks), "the registration"
    )
    wait_until(lambda: nodes.status("gateway").gateway.diverged_banks == ["SBI"], "the refusal")


def readmit(nodes):
    with nodes.admin() as admin:
        return admin.call(ReadmitBankRequest(bank="SBI", actor="eve", reason="lost disk"), deadlines.slow_call_s)


def pay(nodes, payee):
    with nodes.client("alice") as alice:
        assert alice.pay(payee, 500).outcome == pb.OUTCOME_COMMITTED


def test_only_the_rebuilt_ledger_is_readmitted_and_the_former_process_cannot_displace_it(tmp_path):
    with RunningNodes(tmp_path) as nodes:
        nodes.start()
        pay(nodes, "charlie@SBI")
        nodes.kill("SBI")
        nodes.kill("gateway")
        asyncio.run(rebuild(nodes, "SBI-rebuilt"))
        nodes.start("gateway")
        pay(nodes, "bob@HDFC")
        with pytest.raises(Unavailable):
            readmit(nodes)

        start_refused(nodes, "SBI-empty")
        with pytest.raises(ClientError, match=r"ICICI 0\.00 instead of -5\.00 INR"):
            readmit(nodes)
        nodes.kill("SBI-empty")

        start_refused(nodes, "SBI-rebuilt")
        assert [readmit(nodes).was_refused for _ in range(2)] == [True, False]
        nodes.kill("gateway")
        nodes.start("gateway")
        nodes.wait_ready("SBI-rebuilt")

        nodes.spawn("SBI")
        wait_until(
            lambda: any(line.get("code") == "PERMISSION_DENIED" for line in read_lines(tmp_path / "SBI.log")),
            "the refusal of the former process",
        )
        assert not nodes.status("gateway").gateway.diverged_banks
        pay(nodes, "charlie@SBI")
        nodes.addresses["SBI"] = nodes.addresses["SBI-rebuilt"]
        report = nodes.audit()
        assert (list(report.findings), [recovery.node for recovery in report.recoveries]) == ([], ["SBI"])
