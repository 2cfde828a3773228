"""A gateway and three banks as real processes: payments, history and balances."""

from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest

from interbank.v1 import payment_pb2 as pb
from orchestrator.config.ports import reserve_port
from tests.support.failpoints import held_at
from tests.support.running_nodes import DEADLINE_S, RunningNodes
from tests.support.timing import wait_until

pytestmark = pytest.mark.cluster


def test_a_payment_moves_money_between_two_banks_and_both_see_it(nodes):
    with nodes.client("alice") as alice, nodes.client("bob") as bob:
        before = alice.balance("ICICI").posted_minor, bob.balance("HDFC").posted_minor
        paid = alice.pay("bob@HDFC", 100_000)
        assert paid.outcome == pb.OUTCOME_COMMITTED
        assert alice.balance("ICICI").posted_minor == before[0] - 100_000
        newest = alice.history().payments[0], bob.history().payments[0]
        assert [payment.payment_id for payment in newest] == [paid.payment_id] * 2
        assert [payment.direction for payment in newest] == [pb.DIRECTION_OUTGOING, pb.DIRECTION_INCOMING]


def test_both_balances_show_a_payment_as_soon_as_pay_returns(nodes):
    with nodes.client("alice") as alice, nodes.client("bob") as bob:
        for _ in range(10):
            before = alice.balance("ICICI").posted_minor, bob.balance("HDFC").posted_minor
            alice.pay("bob@HDFC", 3)
            after = alice.balance("ICICI").posted_minor, bob.balance("HDFC").posted_minor
            assert after == (before[0] - 3, before[1] + 3)


def test_received_money_can_be_spent_at_once(nodes):
    with nodes.client("charlie") as charlie, nodes.client("bob") as bob:
        all_of_it = charlie.balance("SBI").available_minor
        for _ in range(5):
            assert charlie.pay("bob@HDFC", all_of_it, payer="charlie@SBI").outcome == pb.OUTCOME_COMMITTED
            assert bob.pay("charlie@SBI", all_of_it, payer="bob@HDFC").outcome == pb.OUTCOME_COMMITTED


def test_an_overdraft_is_declined_and_only_its_payer_sees_it(nodes):
    with nodes.client("alice") as alice, nodes.client("bob") as bob:
        before = alice.balance("ICICI")
        declined = alice.pay("bob@HDFC", 99_999_999)
        assert declined.outcome == pb.OUTCOME_DECLINED
        assert declined.reason == pb.DECLINE_REASON_INSUFFICIENT_FUNDS
        assert alice.balance("ICICI") == before
        assert alice.history().payments[0].payment_id == declined.payment_id
        assert declined.payment_id not in [payment.payment_id for payment in bob.history().payments]


def test_an_idempotency_key_replays_its_outcome_and_rejects_a_different_request(nodes):
    with nodes.client("alice") as alice:
        paid = alice.pay("bob@HDFC", 500)
        again = alice.pay("bob@HDFC", 500, payment_id=paid.payment_id)
        assert (again.outcome, again.replayed) == (pb.OUTCOME_COMMITTED, True)
        with pytest.raises(grpc.RpcError) as rejected:
            alice.pay("bob@HDFC", 501, payment_id=paid.payment_id)
        assert rejected.value.code() is grpc.StatusCode.FAILED_PRECONDITION
        assert "amount_minor" in rejected.value.details()


def test_a_user_sees_the_balances_at_all_their_banks(nodes):
    with nodes.client("charlie") as charlie:
        response = charlie.stub.GetBalance(pb.GetBalanceRequest(), timeout=DEADLINE_S, metadata=charlie.metadata)
        assert [balance.account for balance in response.balances] == ["charlie@ICICI", "charlie@SBI"]
        with pytest.raises(grpc.RpcError) as missing:
            charlie.balance("HDFC")
        assert missing.value.code() is grpc.StatusCode.NOT_FOUND


def test_a_copied_gateway_does_not_connect_to_the_banks_of_the_original(tmp_path):
    """Otherwise they would serve both gateways, and post what only the copy has decided."""
    with RunningNodes(tmp_path) as nodes:
        nodes.start("gateway", "HDFC")
        nodes.kill("gateway")
        nodes.addresses |= {name: f"localhost:{reserve_port()}" for name in ("gateway", "HDFC")}
        nodes.spawn("gateway", "--await-apply=copy")
        nodes.status("gateway")
        nodes.apply(start_id="copy")
        nodes.wait_ready("gateway")
        assert not nodes.status("gateway").gateway.banks


def test_of_two_payments_under_one_id_the_key_finds_each_users_own(nodes):
    with nodes.client("alice") as alice, nodes.client("bob") as bob:
        paid = alice.pay("bob@HDFC", 100)
        bob.pay("alice@ICICI", 70, payer="bob@HDFC", payment_id=paid.payment_id)
        request = pb.GetPaymentRequest(idempotency_key=paid.payment_id)
        for caller, amount_minor in ((alice, 100), (bob, 70)):
            payment = caller.stub.GetPayment(request, timeout=DEADLINE_S, metadata=caller.metadata).payment
            assert (payment.direction, payment.amount_minor) == (pb.DIRECTION_OUTGOING, amount_minor)


def test_with_a_raised_payment_timeout_a_bank_slower_than_the_default_deadlines_is_paid_and_queried(nodes):
    """By default, the gateway drops a silent bank within 3 s, and gives up a query after 2 s."""
    with nodes.client("alice") as alice, ThreadPoolExecutor() as threads:
        with held_at(nodes.failpoint_file("HDFC"), "bank.prepare.received") as is_held:
            first = threads.submit(alice.pay, "bob@HDFC", 1)
            wait_until(is_held, "the prepare")
            balance = threads.submit(alice.balance, "HDFC")
            # A client that waits for only 5 s gets the other balances after 4 s.
            partial = alice.stub.GetBalance(pb.GetBalanceRequest(), timeout=5, metadata=alice.metadata)
            assert (len(partial.balances), partial.unavailable_banks) == (2, ["HDFC"])
            second = threads.submit(alice.pay, "bob@HDFC", 1)
            wait_until(lambda: second.done() or nodes.status("gateway").gateway.in_flight == 2, "both payments")
        assert first.result().outcome == second.result().outcome == pb.OUTCOME_COMMITTED
        assert balance.result().account == "alice@HDFC"
