"""kill -9 under load: clients learn their outcomes, no money is created or lost, and nothing stays in doubt."""

import asyncio
import math
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager

import grpc
import pytest

from interbank import AsyncClient, OutcomeUnknown, PaymentOrder, PaymentResult, Unavailable, new_payment_id
from interbank.names import PeerKind
from interbank.tls import load_tls
from interbank.v1 import payment_pb2 as pb
from nodes.common.waiting import Deadline
from tests.support.running_nodes import BANKS, DEADLINE_S, RunningNodes
from tests.support.timing import wait_until

pytestmark = pytest.mark.cluster
PAID_IN_MINOR = 3_800_000


class Payers:
    """Customers who pay continuously, and retry each payment until they know its outcome."""

    ROUTES = (
        ("alice", "alice@ICICI", "bob@HDFC"),
        ("bob", "bob@HDFC", "charlie@SBI"),
        ("charlie", "charlie@SBI", "alice@ICICI"),
        ("charlie", "charlie@ICICI", "bob@ICICI"),
    )

    def __init__(self, nodes: RunningNodes) -> None:
        self.outcomes: dict[str, tuple[str, int]] = {}
        self._nodes = nodes
        self._stop = threading.Event()
        self._deadline = Deadline(math.inf)
        self._logged_in = threading.Barrier(len(self.ROUTES) + 1)
        self._pool = ThreadPoolExecutor(len(self.ROUTES))
        self._running = [self._pool.submit(self._keep_paying, *route) for route in self.ROUTES]
        self._logged_in.wait(DEADLINE_S)

    def count_committed(self) -> int:
        # A copy, because the payers keep adding outcomes.
        return sum(outcome == pb.OUTCOME_COMMITTED for _, outcome in self.outcomes.copy().values())

    def __enter__(self) -> Payers:
        return self

    def __exit__(self, *_: object) -> None:
        """Let each payer finish the payment in flight, then stop."""
        self._deadline = Deadline()
        self._stop.set()
        for running in self._running:
            running.result()
        self._pool.shutdown()

    def _keep_paying(self, user: str, payer: str, payee: str) -> None:
        with self._nodes.client(user) as caller:
            self._logged_in.wait(DEADLINE_S)
            while not self._stop.is_set():
                request = caller.request(payee, 3, payer=payer)
                self.outcomes[request.payment_id] = user, self._pay_until_known(caller, request)

    def _pay_until_known(self, caller, request) -> int:
        while True:
            try:
                return caller.stub.Pay(request, timeout=DEADLINE_S, metadata=caller.metadata).outcome
            except grpc.RpcError as error:
                is_transient = error.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)
                if not is_transient or self._deadline.has_expired():
                    raise
                time.sleep(0.05)


def check(nodes: RunningNodes, payers: Payers) -> None:
    """Compare the outcomes that the clients received with the records of all nodes."""
    wait_until(lambda: not any_in_doubt(nodes), "nothing in doubt")
    totals = nodes.totals()
    assert not totals.unavailable_banks
    assert not any(bank.discrepancies for bank in totals.banks)
    assert sum(total.customers_minor for bank in totals.banks for total in bank.totals) == PAID_IN_MINOR
    due = {
        (bank.bank, other): minor
        for bank in totals.banks
        for total in bank.totals
        for other, minor in total.due_to_minor.items()
    }
    assert all(minor == -due[other, bank] for (bank, other), minor in due.items())
    for user in ("alice", "bob", "charlie"):
        with nodes.client(user) as caller:
            for payment_id, (payer, outcome) in payers.outcomes.items():
                if payer == user:
                    request = pb.GetPaymentRequest(payment_id=payment_id)
                    found = caller.stub.GetPayment(request, timeout=DEADLINE_S, metadata=caller.metadata).payment
                    assert found.outcome == outcome


def any_in_doubt(nodes: RunningNodes) -> bool:
    return any(nodes.status(bank).bank.in_doubt for bank in BANKS)


@pytest.mark.slow
def test_concurrent_audits_under_load_raise_no_false_alarm(nodes):
    """Each audit must be clean by itself, and some must see payments in flight."""
    with Payers(nodes) as payers:
        wait_until(lambda: len(payers.outcomes) > 20, "payments")
        with ThreadPoolExecutor(4) as auditors:
            reports = list(auditors.map(RunningNodes.audit, [nodes] * 12))
    assert [str(found) for report in reports for found in report.findings] == []
    assert {report.money["INR"].paid_in for report in reports} == {PAID_IN_MINOR}
    assert reports[-1].decisions > reports[0].decisions > 20
    assert reports[-1].entries > 1.5 * reports[-1].decisions


@pytest.mark.parametrize("victim", ["gateway", "HDFC"])
@pytest.mark.slow
def test_kills_under_load_neither_lose_nor_create_money(nodes, victim):
    with Payers(nodes) as payers:
        committed = 0
        for _ in range(2):
            goal = committed + 30
            wait_until(lambda goal=goal: payers.count_committed() >= goal, "payments")
            nodes.kill(victim)
            nodes.start(victim)
            committed = payers.count_committed()
    check(nodes, payers)


def test_after_a_kill_of_all_nodes_at_once_every_acknowledged_outcome_holds(nodes):
    with Payers(nodes) as payers:
        wait_until(lambda: len(payers.outcomes) > 100, "payments")
        for name in list(nodes.processes):
            nodes.kill(name)
        nodes.start()
    check(nodes, payers)


@pytest.mark.parametrize("victim", ["gateway", "ICICI"])
@pytest.mark.slow
async def test_after_a_kill_at_full_speed_every_acknowledged_outcome_holds(nodes, victim):
    """4,000 payments are sent at once on one stream. Those without an outcome are retried."""
    before_minor = read_balances(nodes)
    async with async_client(nodes) as client:
        requests = [async_request("alice@ICICI", "bob@HDFC") for _ in range(4000)]
        paying = [asyncio.create_task(client.send(payment)) for payment in requests]
        await paying[0]
        nodes.kill(victim)
        first = dict(zip(requests, await asyncio.gather(*paying, return_exceptions=True), strict=True))
        assert any(isinstance(result, PaymentResult) for result in first.values())
        assert all(isinstance(result, PaymentResult | Unavailable | OutcomeUnknown) for result in first.values())
        await asyncio.to_thread(nodes.start, victim)
        wait_until(lambda: not any_in_doubt(nodes), "nothing in doubt")
        after = await asyncio.gather(*(pay_until_known(client, payment) for payment in requests))
        again = await asyncio.gather(*(client.send(payment) for payment in requests))
    for before, result, repeated in zip(first.values(), after, again, strict=True):
        assert (repeated.outcome, repeated.reason, repeated.replayed) == (result.outcome, result.reason, True)
        if isinstance(before, PaymentResult):
            assert (result.outcome, result.reason, result.replayed) == (before.outcome, before.reason, True)
    committed = sum(result.outcome == "committed" for result in after)
    assert read_balances(nodes) == (before_minor[0] - committed, before_minor[1] + committed)
    assert not any(bank.discrepancies for bank in nodes.totals().banks)


def read_balances(nodes: RunningNodes) -> tuple[int, int]:
    """Return alice's balance at ICICI, and bob's at HDFC."""
    with nodes.client("alice") as alice, nodes.client("bob") as bob:
        return alice.balance("ICICI").posted_minor, bob.balance("HDFC").posted_minor


async def pay_until_known(client, payment) -> PaymentResult:
    async with asyncio.timeout(DEADLINE_S):
        while True:
            try:
                return await client.send(payment)
            except Unavailable, OutcomeUnknown:
                await asyncio.sleep(0.1)


@pytest.mark.slow
@pytest.mark.ci
async def test_a_paused_bank_delays_only_its_own_payments_and_they_are_declined_permanently(nodes):
    async with async_client(nodes) as client:
        nodes.kill("SBI", signal.SIGSTOP)
        try:
            stuck = [async_request("alice@ICICI", "charlie@SBI") for _ in range(300)]
            waiting = [asyncio.create_task(client.send(payment, DEADLINE_S)) for payment in stuck]
            others = [async_request("alice@ICICI", "bob@HDFC") for _ in range(200)]
            results = await asyncio.gather(*map(client.send, others))
            assert {result.outcome for result in results} == {"committed"}
            assert not any(payment.done() for payment in waiting)
            assert {result.reason for result in await asyncio.gather(*waiting)} == {"bank_unavailable"}
        finally:
            nodes.kill("SBI", signal.SIGCONT)
        await asyncio.to_thread(wait_until, lambda: not any_in_doubt(nodes), "nothing in doubt")
        again = await client.send(stuck[0])
        assert (again.outcome, again.replayed) == ("declined", True)


@asynccontextmanager
async def async_client(nodes):
    async with AsyncClient(
        nodes.addresses["gateway"], load_tls(nodes.client_files, kind=PeerKind.CLIENT)
    ) as client:
        await client.login("alice", "alice123")
        yield client


def async_request(payer: str, payee: str) -> PaymentOrder:
    return PaymentOrder(new_payment_id(), payer, payee, 1, "INR")


def test_a_payment_to_an_unavailable_bank_is_rejected_at_once_and_not_started(nodes):
    nodes.kill("SBI")
    with nodes.client("alice") as alice:
        wait_until(lambda: not bank_is_connected(nodes, "SBI"), "the gateway noticed")
        request = alice.request("charlie@SBI", 5)
        with pytest.raises(grpc.RpcError) as rejected:
            alice.stub.Pay(request, timeout=DEADLINE_S, metadata=alice.metadata)
        assert rejected.value.code() is grpc.StatusCode.UNAVAILABLE
        assert "SBI" in rejected.value.details()
        nodes.start("SBI")
        assert alice.stub.Pay(request, timeout=DEADLINE_S, metadata=alice.metadata).outcome == pb.OUTCOME_COMMITTED


def bank_is_connected(nodes: RunningNodes, name: str) -> bool:
    return any(bank.name == name and bank.is_connected for bank in nodes.status("gateway").gateway.banks)
