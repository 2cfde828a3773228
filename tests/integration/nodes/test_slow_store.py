"""A bank whose store takes long to commit keeps answering, and completes the commit before it exits."""

import asyncio
from contextlib import suppress

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from interbank.names import PeerKind
from nodes.bank import main as bank
from nodes.storage.sqlite.bank import SqliteBankStore
from tests.support.banks import open_bank
from tests.support.logs import read_lines
from tests.support.running_nodes import DEADLINE_S, RunningNodes
from tests.support.timing import until

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster]


async def test_status_and_health_answer_during_a_commit_and_shutdown_waits_for_it(tmp_path, monkeypatch):
    commit, waiting, allowed, stop = SqliteBankStore.commit, asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def commit_holds_slowly(store, changes, chain):
        if changes.holds:
            waiting.set()
            await allowed.wait()
        await commit(store, changes, chain)

    def has_logged(node, **fields):
        return any(fields.items() <= line.items() for line in read_lines(tmp_path / f"{node}.log"))

    def pay():
        with nodes.client() as alice:
            alice.pay("bob@HDFC", 100)

    def check_health():
        with nodes.channel("HDFC", nodes.operator_files, PeerKind.OPERATOR) as channel:
            return health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest(), DEADLINE_S).status

    monkeypatch.setattr(SqliteBankStore, "commit", commit_holds_slowly)
    with RunningNodes(tmp_path, payment_timeout_s=DEADLINE_S) as nodes:
        nodes.seed("HDFC")
        options = bank.BankOptions(**bank.main.make_context("bank", nodes.options("HDFC")).params)
        serving = asyncio.create_task(bank.Bank(options).serve(stop))
        await asyncio.to_thread(nodes.start, "gateway", "ICICI")
        await until(lambda: has_logged("gateway", event="bank_connected", bank="HDFC"))
        paying = asyncio.create_task(asyncio.to_thread(pay))
        await until(waiting.is_set)
        status = await asyncio.to_thread(nodes.status, "HDFC")
        assert (status.is_ready, status.bank.in_doubt) == (True, 0)
        assert await asyncio.to_thread(check_health) == health_pb2.HealthCheckResponse.SERVING
        await until(lambda: nodes.status("ICICI").bank.in_doubt)
        assert nodes.status("gateway").gateway.in_flight == 1, "no vote is sent before the commit"

        stop.set()
        await until(lambda: has_logged("HDFC", event="stopping"))
        allowed.set()
        await serving
    with suppress(grpc.RpcError):  # The bank may have stopped before it could vote.
        await paying
    restarted = await open_bank(tmp_path)
    *_, newest = await restarted.store.read_entries(0, 100)
    assert restarted.participant.in_doubt() or newest.payment_id, "it is held, or its outcome is recorded"
    await restarted.store.close()
