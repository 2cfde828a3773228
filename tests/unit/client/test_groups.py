"""What both clients send for a payment group, what they refuse to send, and what they conclude from errors."""

from dataclasses import replace
from inspect import isawaitable
from unittest.mock import AsyncMock, Mock

import pytest

from interbank import (
    AsyncClient,
    Client,
    ClientError,
    DeadlineExceeded,
    GroupOrder,
    InvalidArgument,
    NotFound,
    PaymentOrder,
    PermissionDenied,
    retry,
)
from interbank.v1 import payment_group_pb2 as pb
from tests.support.client_samples import TLS

BOB = PaymentOrder.create("alice@ICICI", "bob@HDFC", "1.50", "INR", memo="January", end_to_end_id="E")
CAROL = PaymentOrder.create("Alice@icici", "carol@SBI", "2", "inr", creditor_reference="R", metadata={"a": "b"})
ORDER = GroupOrder.create([BOB, CAROL], idempotency_key="payroll")
LEGS = [{"amount_minor": 150, "currency": "INR", "transaction_id": "a"}, {"amount_minor": 200, "leg_index": 1}]
PAID = pb.PayGroupResponse(group={"outcome": "OUTCOME_COMMITTED", "legs": LEGS}, replayed=True)


@pytest.fixture(params=[(Client, Mock), (AsyncClient, AsyncMock)], ids=["blocking", "asyncio"])
def call(request, monkeypatch):
    """Return a function that calls a method, and returns its result or error and the messages that it sent."""
    monkeypatch.setattr(retry, "_BACKOFF", lambda _: 0.001)
    kind, mock = request.param

    async def call(method, *arguments, answers=(PAID,), **options):
        client = kind("nowhere:1", TLS)
        client._authorized = mock(side_effect=answers)
        try:
            result = getattr(client, method)(*arguments, **options)
            result = await result if isawaitable(result) else result
        except ClientError as error:
            result = error
        return result, [made.args[1] for made in client._authorized.call_args_list]

    return call


async def test_the_same_group_is_sent_again_after_a_lost_response(call):
    answers = DeadlineExceeded("x"), PAID
    group, sent = await call("pay_group", iter([BOB, CAROL]), idempotency_key="payroll", answers=answers)
    legs = [
        {"payee_account": "bob@HDFC", "amount_minor": 150, "memo": "January", "end_to_end_id": "E"},
        {"payee_account": "carol@SBI", "amount_minor": 200, "creditor_reference": "R", "metadata": {"a": "b"}},
    ]
    expected = pb.PayGroupRequest(
        idempotency_key="payroll", payer_account="alice@ICICI", currency="INR", legs=legs
    )
    assert sent == [expected] * 2
    assert (group.outcome, group.replayed, group.failed_leg, str(group.amount)) == (
        "committed",
        True,
        None,
        "3.50",
    )
    assert [(leg.transaction_id, leg.leg_index) for leg in group.legs] == [("a", None), ("", 1)]


async def test_a_declined_group_names_its_failed_leg_even_if_that_is_the_first(call):
    declined = {"outcome": "OUTCOME_DECLINED", "reason": "DECLINE_REASON_INSUFFICIENT_FUNDS", "failed_leg": 0}
    group, _ = await call(
        "pay_group", [BOB, CAROL], answers=[pb.PayGroupResponse(group=declined | {"legs": LEGS})]
    )
    assert (group.outcome, group.failed_leg, group.reason) == ("declined", 0, "insufficient_funds")


@pytest.mark.parametrize("is_lost", [False, True])
async def test_a_refusal_proves_nothing_after_a_lost_response_and_its_id_is_the_generated_key(call, is_lost):
    answers = [DeadlineExceeded("x")] * is_lost + [PermissionDenied("no")]
    error, sent = await call("pay_group", [BOB, CAROL], answers=answers)
    assert (error.may_have_moved, error.payment_id) == (is_lost, sent[0].idempotency_key)


@pytest.mark.parametrize(
    ("legs", "field"),
    [
        ([BOB], "legs"),
        ([BOB] * 101, "legs"),
        ([replace(BOB, metadata={"a": "x" * 2000})] * 100, "legs"),
        ([BOB, "carol@SBI"], "legs[1]"),
        ([BOB, replace(BOB, payer_account="alice@SBI")], "legs[1].payer_account"),
        ([BOB, replace(BOB, currency="EUR")], "legs[1].currency"),
        ([BOB, replace(BOB, payee_account="alice@ICICI")], "legs[1].payee_account"),
        ([replace(BOB, amount_minor=0), BOB], "legs[0].amount_minor"),
        ([BOB, replace(BOB, amount_minor=1.5)], "legs[1].amount_minor"),
        ([BOB, replace(BOB, memo="a\nb")], "legs[1].memo"),
        ([BOB, replace(BOB, end_to_end_id="x" * 36)], "legs[1].end_to_end_id"),
        ([BOB, replace(BOB, creditor_reference="x" * 36)], "legs[1].creditor_reference"),
        ([BOB, replace(BOB, metadata={"": ""})], "legs[1].metadata"),
        ([BOB, replace(BOB, payment_id="invoice-17")], "legs[1].idempotency_key"),
        (
            [BOB, PaymentOrder.create("alice@ICICI", "bob@HDFC", "1", "INR", idempotency_key=BOB.payment_id)],
            "legs[1].idempotency_key",
        ),
    ],
)
async def test_a_faulty_group_is_refused_whole_before_it_is_sent(call, legs, field):
    error, sent = await call("pay_group", legs)
    assert (type(error), [name for name, _ in error.violations], sent) == (InvalidArgument, [field], [])


@pytest.mark.parametrize("key", [ORDER.group_id, ORDER.legs[1].payment_id, " "])
async def test_the_id_of_a_group_or_of_a_leg_is_not_a_key(call, key):
    error, sent = await call("pay_group", [BOB, CAROL], idempotency_key=key)
    assert (error.violations[0][0], sent) == ("idempotency_key", [])


async def test_a_group_is_looked_up_by_its_id_or_its_key_and_a_mistyped_id_is_not_reported_as_missing(call):
    _, [by_id] = await call("get_payment_group", ORDER.group_id)
    missing, [by_key] = await call("get_payment_group", "payroll", answers=[NotFound("no")])
    mistyped, _ = await call("get_payment_group", ORDER.group_id[:-1], answers=[NotFound("no")])
    assert by_id == pb.GetPaymentGroupRequest(group_id=ORDER.group_id)
    assert by_key == pb.GetPaymentGroupRequest(idempotency_key=ORDER.payment_id)
    assert (type(missing), type(mistyped)) == (NotFound, InvalidArgument)
