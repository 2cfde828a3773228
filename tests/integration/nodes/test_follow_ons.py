"""Refunds and authorizations over gRPC, on real processes: shared IDs, races and kill -9."""

import random
import signal
import time
from concurrent.futures import ThreadPoolExecutor, wait
from uuid import uuid4

import grpc
import pytest
from google.protobuf.duration_pb2 import Duration
from google.rpc.error_details_pb2 import BadRequest
from google.rpc.status_pb2 import Status

from interbank.names import transaction_id_from_key
from interbank.v1 import payment_pb2 as pb
from tests.support.failpoints import held_at
from tests.support.running_nodes import DEADLINE_S
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.timeout(180)]
Code = grpc.StatusCode


def call(client, method, **fields) -> pb.Payment:
    """Repeat a request under one id until it has an outcome. The default payer of an original is alice."""
    if "original_id" in fields:
        fields.setdefault("original_payer", "alice")
    request = getattr(pb, f"{method}Request")(**{"payment_id": str(uuid4())} | fields)
    responses = []

    def is_decided():
        try:
            responses.append(getattr(client.stub, method)(request, timeout=DEADLINE_S, metadata=client.metadata))
        except grpc.RpcError as error:
            if error.code() is not Code.UNAVAILABLE:
                raise
        return bool(responses)

    wait_until(is_decided, f"the outcome of {method}")
    return responses[0].payment


def rejection(client, method, **fields) -> tuple[Code, list[str]]:
    """Return the code of a request that fails, and the fields that it names."""
    with pytest.raises(grpc.RpcError) as failure:
        call(client, method, **fields)
    status = Status.FromString(dict(failure.value.trailing_metadata()).get("grpc-status-details-bin", b""))
    details = [BadRequest.FromString(each.value) for each in status.details if each.Is(BadRequest.DESCRIPTOR)]
    return failure.value.code(), [violation.field for each in details for violation in each.field_violations]


def authorization_fields(**fields):
    accounts = {"payer_account": "alice@ICICI", "payee_account": "bob@HDFC"}
    return accounts | {"amount_minor": 100, "currency": "INR"} | fields


def authorize(alice, **fields) -> pb.Payment:
    authorization = call(alice, "Authorize", **authorization_fields(**fields))
    assert authorization.outcome == pb.OUTCOME_COMMITTED
    return authorization


def get(client, payment_id, payer="alice") -> pb.Payment:
    request = pb.GetPaymentRequest(payment_id=payment_id, payer=payer)
    return client.stub.GetPayment(request, timeout=DEADLINE_S, metadata=client.metadata).payment


def committed(payments):
    return [each for each in payments if each.outcome == pb.OUTCOME_COMMITTED]


@pytest.fixture(scope="module")
def alice(nodes):
    with nodes.client("alice") as client:
        yield client
    assert not nodes.audit().findings_and_warnings


@pytest.fixture(scope="module")
def bob(nodes):
    with nodes.client("bob") as client:
        yield client


@pytest.mark.parametrize("is_captured", [False, True], ids=["a payment", "a captured authorization"])
def test_an_id_that_a_capture_shares_is_refused_and_each_transaction_id_refunds_its_own(alice, bob, is_captured):
    if is_captured:
        shared_id = authorize(alice, amount_minor=900).payment_id
        call(bob, "Capture", original_id=shared_id)
    else:
        shared_id = alice.pay("bob@HDFC", 900).payment_id
    call(bob, "Capture", payment_id=shared_id, original_id=authorize(alice, amount_minor=20).payment_id)
    assert rejection(bob, "Refund", original_id=shared_id) == (Code.INVALID_ARGUMENT, ["original_id"])
    for initiator, amount_minor in (("bob", 20), ("alice", 900)):
        refund = call(bob, "Refund", original_id=transaction_id_from_key(shared_id, initiator))
        assert (refund.outcome, refund.amount_minor) == (pb.OUTCOME_COMMITTED, amount_minor)


def test_an_id_of_two_payers_needs_the_payer_except_in_a_retry(nodes, alice, bob):
    shared = alice.pay("bob@HDFC", 100).payment_id
    refund = call(bob, "Refund", original_id=shared, amount_minor=1)
    with nodes.client("charlie") as charlie:
        charlie.pay("bob@HDFC", 7, payment_id=shared)
    assert rejection(bob, "Refund", original_id=shared, original_payer="") == (Code.NOT_FOUND, ["original_id"])
    assert (
        call(bob, "Refund", original_id=shared, original_payer="", amount_minor=1, payment_id=refund.payment_id)
        == refund
    )
    assert call(bob, "Refund", original_id=shared, original_payer="charlie").amount_minor == 7


def test_a_capture_that_races_its_void_or_its_expiry_ends_one_way(alice, bob):
    def race(number):
        authorization = authorize(alice, duration=Duration(seconds=1))
        original_id = authorization.payment_id
        # The pause is the subject: it spreads the requests around the deadline.
        time.sleep(max(0, authorization.expires_at.ToNanoseconds() / 1e9 - time.time() + (number - 20) * 0.01))
        methods = random.Random(number).sample(["Capture", "Void", "Capture"], 3)
        with ThreadPoolExecutor(3) as pool:
            endings = committed(pool.map(lambda method: call(bob, method, original_id=original_id), methods))
        wait_until(lambda: get(alice, original_id).ended_by_id, "the end of the authorization")
        return endings, get(alice, original_id)

    before = alice.balance("ICICI").posted_minor
    with ThreadPoolExecutor(30) as pool:
        results = list(pool.map(race, range(30)))
    for endings, authorization in results:
        is_expired = authorization.authorization_state == pb.AUTHORIZATION_STATE_EXPIRED
        assert [each.payment_id for each in endings] == ([] if is_expired else [authorization.ended_by_id])
    assert results[-1][1].authorization_state == pb.AUTHORIZATION_STATE_EXPIRED
    balance, captured_minor = alice.balance("ICICI"), sum(each.captured_minor for _, each in results)
    assert (balance.posted_minor, balance.reserved_minor) == (before - captured_minor, 0)


def test_50_concurrent_refunds_with_the_gateway_killed_among_them_never_return_more_than_was_paid(
    nodes, alice, bob
):
    paid = alice.pay("bob@HDFC", 1000).payment_id
    before = bob.balance("HDFC").posted_minor
    with ThreadPoolExecutor(50) as pool:
        calls = [pool.submit(call, bob, "Refund", original_id=paid, amount_minor=30) for _ in range(10)]
        wait(calls)
        with held_at(nodes.failpoint_file("ICICI"), "bank.prepare.received"):
            calls += [pool.submit(call, bob, "Refund", original_id=paid, amount_minor=30) for _ in range(40)]
            wait_until(lambda: nodes.status("gateway").gateway.in_flight >= 40, "40 refunds in flight")
            wait_until(lambda: nodes.status("HDFC").bank.in_doubt, "a hold")
            nodes.kill("gateway")
        nodes.start("gateway")
        refunds = [each.result() for each in calls]
    returned_minor = 30 * len(committed(refunds))
    assert returned_minor == get(alice, paid).refunded_minor == 990
    wait_until(lambda: bob.balance("HDFC").available_minor == before - returned_minor, "the postings")


def test_an_authorization_outlives_the_gateway_and_a_capture_that_a_paused_bank_lets_time_out(nodes, alice, bob):
    original_id = authorize(alice).payment_id
    nodes.kill("gateway")
    nodes.spawn("gateway", "--payment-timeout=3s")
    nodes.wait_ready("gateway")
    nodes.kill("ICICI", signal.SIGSTOP)
    try:
        assert call(bob, "Capture", original_id=original_id).reason == pb.DECLINE_REASON_BANK_UNAVAILABLE
    finally:
        nodes.kill("ICICI", signal.SIGCONT)
    assert get(bob, original_id).authorization_state == pb.AUTHORIZATION_STATE_AUTHORIZED
    assert committed([call(bob, "Capture", original_id=original_id)])
