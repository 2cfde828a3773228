"""kill -9 while payments run: clients learn their outcomes, no money is made or lost, nothing stays in doubt."""

import asyncio
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager

import grpc
import pytest

from interbank import AsyncClient, OutcomeUnknown, PaymentRequest, PaymentResult, Unavailable, new_payment_id
from interbank.names import PeerKind
from interbank.tls import load_tls
from interbank.v1 import payment_pb2 as pb
from tests.support.running_nodes import RunningNodes
from tests.support.watching import wait_until

pytestmark = pytest.mark.cluster
PAID_IN_MINOR = 3_800_000
NOTHING_IN_DOUBT_AFTER_S = 5.0


class Payers:
    """Customers who pay continuously, and repeat each payment until they know its outcome."""

    ROUTES = (
        ("alice", "alice@ICICI", "bob@HDFC"),
        ("bob", "bob@HDFC", "charlie@SBI"),
        ("charlie", "charlie@SBI", "alice@ICICI"),
        ("charlie", "charlie@ICICI", "bob@ICICI"),
    )

    def __init__(self, nodes: RunningNodes) -> None:
        self.outcomes: dict[str, tuple[str, int]] = {}
        self._nodes = nodes
        self._ends = threading.Event()
        self._logged_in = threading.Barrier(len(self.ROUTES) + 1)
        self._pool = ThreadPoolExecutor(len(self.ROUTES))
        self._running = [self._pool.submit(self._pay_on, *route) for route in self.ROUTES]
        self._logged_in.wait(30)

    def count_committed(self) -> int:
        # Of a copy, since the payers go on adding.
        return sum(outcome == pb.OUTCOME_COMMITTED for _, outcome in self.outcomes.copy().values())

    def __enter__(self) -> "Payers":
        return self

    def __exit__(self, *_: object) -> None:
        """Let each payer finish the payment that it has begun, then stop."""
        self._ends.set()
        for running in self._running:
            running.result(60)
        self._pool.shutdown()

    def _pay_on(self, user: str, payer: str, payee: str) -> None:
        with self._nodes.client(user) as caller:
            self._logged_in.wait(30)
            while not self._ends.is_set():
                request = caller.request(payee, 3, payer=payer)
                self.outcomes[request.payment_id] = user, self._settle(caller, request)

    @staticmethod
    def _settle(caller, request) -> int:
        ends = time.monotonic() + 30
        while True:
            try:
                return caller.stub.Pay(request, timeout=4, metadata=caller.metadata).outcome
            except grpc.RpcError as error:
                is_passing = error.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)
                if not is_passing or time.monotonic() > ends:
                    raise
                time.sleep(0.05)


def check(nodes: RunningNodes, payers: Payers) -> None:
    """Compare what clients were told with what the books say."""
    wait_until(lambda: not any_in_doubt(nodes), "nothing in doubt", NOTHING_IN_DOUBT_AFTER_S)
    totals = nodes.totals()
    assert not totals.unavailable_banks
    assert not [fault for bank in totals.banks for fault in bank.discrepancies]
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
                    found = caller.stub.GetPayment(request, timeout=5, metadata=caller.metadata).payment
                    assert found.outcome == outcome


def any_in_doubt(nodes: RunningNodes) -> bool:
    statuses = [nodes.status(bank) for bank in ("HDFC", "ICICI", "SBI")]
    return any(status is None or status.bank.in_doubt for status in statuses)


def test_concurrent_audits_under_load_raise_no_false_alarm(nodes):
    """Each audit must be clean by itself, and some must meet payments in flight."""
    with Payers(nodes) as payers:
        wait_until(lambda: len(payers.outcomes) > 20, "payments")
        with ThreadPoolExecutor(8) as auditors:
            reports = list(auditors.map(RunningNodes.audit, [nodes] * 24))
    assert [str(found) for report in reports for found in report.findings] == []
    assert {report.money["INR"].paid_in for report in reports} == {PAID_IN_MINOR}
    assert reports[-1].decisions > reports[0].decisions > 20
    assert reports[-1].entries > 1.5 * reports[-1].decisions


@pytest.mark.parametrize("victim", ["gateway", "HDFC"])
def test_kills_under_load_neither_lose_nor_make_money(nodes, victim):
    with Payers(nodes) as payers:
        committed = 0
        for _ in range(4):
            goal = committed + 30
            wait_until(lambda goal=goal: payers.count_committed() >= goal, "payments")
            nodes.kill(victim)
            nodes.start(victim)
            committed = payers.count_committed()
    check(nodes, payers)


def test_after_a_kill_of_all_nodes_at_once_everything_that_clients_were_told_holds(nodes):
    with Payers(nodes) as payers:
        wait_until(lambda: len(payers.outcomes) > 100, "payments")
        for name in list(nodes.processes):
            nodes.kill(name)
        nodes.start()
    check(nodes, payers)


@pytest.mark.parametrize("victim", ["gateway", "HDFC", "ICICI"])
async def test_after_a_kill_at_full_speed_everything_that_clients_were_told_holds(nodes, victim):
    """4,000 payments at once on one stream, 1,024 in a message; those without an answer are sent again."""
    before_minor = read_balances(nodes)
    async with async_client(nodes) as client:
        asked = [async_request("alice@ICICI", "bob@HDFC") for _ in range(4000)]
        paying = [asyncio.create_task(client.pay(payment)) for payment in asked]
        await paying[0]
        nodes.kill(victim)
        told = dict(zip(asked, await asyncio.gather(*paying, return_exceptions=True), strict=True))
        assert any(isinstance(answer, PaymentResult) for answer in told.values())
        assert all(isinstance(answer, PaymentResult | Unavailable | OutcomeUnknown) for answer in told.values())
        await asyncio.to_thread(nodes.start, victim)
        wait_until(lambda: not any_in_doubt(nodes), "nothing in doubt", NOTHING_IN_DOUBT_AFTER_S)
        after = await asyncio.gather(*(settle(client, payment) for payment in asked))
        again = await asyncio.gather(*(client.pay(payment) for payment in asked))
    for before, answer, repeated in zip(told.values(), after, again, strict=True):
        assert (repeated.outcome, repeated.reason, repeated.replayed) == (answer.outcome, answer.reason, True)
        if isinstance(before, PaymentResult):
            assert (answer.outcome, answer.reason, answer.replayed) == (before.outcome, before.reason, True)
    committed = sum(answer.outcome == "committed" for answer in after)
    assert read_balances(nodes) == (before_minor[0] - committed, before_minor[1] + committed)
    assert not [fault for bank in nodes.totals().banks for fault in bank.discrepancies]


def read_balances(nodes: RunningNodes) -> tuple[int, int]:
    """Return alice's balance at ICICI, and bob's at HDFC."""
    with nodes.client("alice") as alice, nodes.client("bob") as bob:
        return alice.balance("ICICI").posted_minor, bob.balance("HDFC").posted_minor


async def settle(client, payment) -> PaymentResult:
    async with asyncio.timeout(30):
        while True:
            try:
                return await client.pay(payment)
            except (Unavailable, OutcomeUnknown):
                await asyncio.sleep(0.1)


async def test_a_paused_bank_delays_only_its_own_payments_and_they_are_declined_for_good(nodes):
    async with async_client(nodes) as client:
        nodes.kill("SBI", signal.SIGSTOP)
        try:
            stuck = [async_request("alice@ICICI", "charlie@SBI") for _ in range(300)]
            waiting = [asyncio.create_task(client.pay(payment)) for payment in stuck]
            others = [async_request("alice@ICICI", "bob@HDFC") for _ in range(200)]
            results = await asyncio.gather(*map(client.pay, others))
            assert {result.outcome for result in results} == {"committed"}
            assert not any(payment.done() for payment in waiting)
            assert {result.reason for result in await asyncio.gather(*waiting)} == {"bank_unavailable"}
        finally:
            nodes.kill("SBI", signal.SIGCONT)
        await asyncio.to_thread(wait_until, lambda: not any_in_doubt(nodes), "nothing in doubt")
        again = await client.pay(stuck[0])
        assert (again.outcome, again.replayed) == ("declined", True)


@asynccontextmanager
async def async_client(nodes):
    async with AsyncClient(
        nodes.addresses["gateway"], load_tls(nodes.client_files, kind=PeerKind.CLIENT)
    ) as client:
        await client.log_in("alice", "alice123")
        yield client


def async_request(payer: str, payee: str) -> PaymentRequest:
    return PaymentRequest(new_payment_id(), payer, payee, 1, "INR")


def test_a_payment_to_a_bank_that_is_away_is_refused_at_once_and_not_begun(nodes):
    nodes.kill("SBI")
    with nodes.client("alice") as alice:
        wait_until(lambda: not bank_is_connected(nodes, "SBI"), "the gateway noticed")
        request = alice.request("charlie@SBI", 5)
        with pytest.raises(grpc.RpcError) as away:
            alice.stub.Pay(request, timeout=5, metadata=alice.metadata)
        assert away.value.code() is grpc.StatusCode.UNAVAILABLE
        assert "SBI is unavailable; the payment was not started" in away.value.details()
        nodes.start("SBI")
        assert alice.stub.Pay(request, timeout=5, metadata=alice.metadata).outcome == pb.OUTCOME_COMMITTED


def bank_is_connected(nodes: RunningNodes, name: str) -> bool:
    status = nodes.status("gateway")
    assert status is not None
    return any(bank.name == name and bank.is_connected for bank in status.gateway.banks)


def test_while_a_bank_is_away_the_gateway_says_why_it_cannot_check_the_money(nodes):
    def is_said(unknown):
        status = nodes.status("gateway")
        return (
            status is not None and status.gateway.balance_check and status.gateway.balance_check_error == unknown
        )

    wait_until(lambda: is_said(""), "the gateway has looked")
    nodes.kill("HDFC")
    wait_until(lambda: is_said("HDFC is unavailable"), "it says why it cannot")
    nodes.start("HDFC")
    wait_until(lambda: is_said(""), "it has looked again")
