"""The RPCs for payment groups: what they refuse, and what each party sees."""

import pytest

from interbank.names import payment_id_from_key
from interbank.v1 import payment_pb2
from nodes.core.models import Reason
from nodes.gateway.services.operations.traces import trace_payment
from nodes.presentation.diagram import draw_text, make_diagram
from nodes.presentation.explain import Evidence, Step, record_events
from nodes.rpc.context import set_caller
from nodes.rpc.errors import NotFound
from tests.support.gateway.calling import assert_fields, payment, refusal


def leg(payee="bob@HDFC", **changes):
    return {"payee_account": payee, "amount_minor": 5} | changes


def group(*legs, **changes):
    fields = {"idempotency_key": "payroll", "payer_account": "alice@HDFC", "currency": "INR"}
    return fields | {"legs": legs or [leg(memo="first"), leg(metadata={"a": "b"})]} | changes


async def test_a_group_is_replayed_and_found_by_its_key_and_its_id_even_after_a_failover(services):
    paid = await services.call("alice", "PayGroup", **group())
    assert_fields(paid.group, outcome=payment_pb2.OUTCOME_COMMITTED, idempotency_key="payroll")
    assert not paid.replayed
    assert not paid.group.HasField("failed_leg")
    assert [(it.leg_index, it.memo, dict(it.metadata)) for it in paid.group.legs] == [
        (0, "first", {}),
        (1, "", {"a": "b"}),
    ]
    await services.fail_over()
    assert_fields(await services.call("alice", "PayGroup", **group()), group=paid.group, replayed=True)
    for selector in ({"idempotency_key": "payroll"}, {"group_id": paid.group.group_id}):
        assert (await services.call("alice", "GetPaymentGroup", **selector)).group == paid.group


async def test_a_payee_sees_and_refunds_an_ordinary_payment_and_nothing_of_the_group(services):
    paid = (await services.call("alice", "PayGroup", **group())).group
    own = paid.legs[1].transaction_id
    seen = (await services.call("bob", "GetPayment", payment_id=own)).payment
    assert_fields(seen, group_id="", group_key="", idempotency_key="", metadata={}, amount_minor=5)
    assert await refusal(services.call("bob", "GetPaymentGroup", group_id=paid.group_id)) == "NOT_FOUND group_id"
    assert not (await services.order("bob", "Refund", original_id=own)).reason
    found = (await services.call("alice", "GetPaymentGroup", group_id=paid.group_id)).group
    assert [it.refunded_minor for it in found.legs] == [0, 5]


async def test_the_payer_learns_which_leg_failed_and_the_other_payee_learns_nothing(services):
    declined = (await services.call("alice", "PayGroup", **group(leg(), leg("nobody@HDFC"), leg()))).group
    failure = Reason.PAYEE_ACCOUNT_NOT_FOUND
    assert_fields(declined, outcome=payment_pb2.OUTCOME_DECLINED, failed_leg=1, reason=failure)
    assert [it.reason for it in declined.legs] == [Reason.OTHER_LEG_DECLINED, failure, Reason.OTHER_LEG_DECLINED]
    assert not (await services.call("bob", "ListPayments")).payments


@pytest.mark.parametrize(
    ("request_", "expected"),
    [
        (group(leg()), "INVALID_ARGUMENT legs"),
        (group(*[leg()] * 101), "INVALID_ARGUMENT legs"),
        (group(idempotency_key=" "), "INVALID_ARGUMENT idempotency_key"),
        (group(currency="EURO"), "INVALID_ARGUMENT currency"),
        (group(payer_account="alice"), "INVALID_ARGUMENT payer_account"),
        (group(payer_account="bob@ICICI"), "PERMISSION_DENIED"),
        (group(leg(), leg("bob@NOWHERE")), "NOT_FOUND legs[1].payee_account"),
        (group(leg(), leg(metadata={"": ""})), "INVALID_ARGUMENT legs[1].metadata"),
        (
            group(leg("alice@HDFC"), leg(), leg(amount_minor=0, memo="\n")),
            "INVALID_ARGUMENT legs[0].payee_account legs[2].amount_minor legs[2].memo",
        ),
    ],
)
async def test_a_faulty_group_is_refused_whole_with_the_leg_and_the_field(services, request_, expected):
    assert await refusal(services.call("alice", "PayGroup", **request_)) == expected
    assert not services.consents
    assert not (await services.call("alice", "PayGroup", **group(*[leg()] * 100))).group.reason


async def test_a_key_names_one_group_or_one_payment(services):
    single = payment()
    await services.order("alice", "Pay", **single)
    taken = services.call("alice", "PayGroup", **group(idempotency_key=single["payment_id"]))
    assert await refusal(taken) == "FAILED_PRECONDITION kind"

    key = payment()["payment_id"]
    paid = (await services.call("alice", "PayGroup", **group(leg(), leg(), idempotency_key=key))).group
    await services.fail_over()
    for legs, field in ([leg(), leg(amount_minor=6)], "legs[1].amount_minor"), ([leg()] * 3, "legs"):
        other = services.call("alice", "PayGroup", **group(*legs, idempotency_key=key))
        assert await refusal(other) == f"FAILED_PRECONDITION {field}"
    assert await refusal(services.call("alice", "Pay", **payment(payment_id=key))) == "FAILED_PRECONDITION kind"
    # NOT_FOUND would invite the caller to pay again.
    assert (
        await refusal(services.call("alice", "GetPayment", idempotency_key=key)) == "INVALID_ARGUMENT payment_id"
    )
    for name in (paid.group_id, paid.legs[0].transaction_id, paid.legs[0].payment_id):
        again = services.call("alice", "PayGroup", **group(idempotency_key=name))
        assert await refusal(again) == "INVALID_ARGUMENT idempotency_key"


async def test_the_trace_of_a_leg_has_the_whole_group_for_its_payer_but_not_for_its_payee(services):
    paid = (await services.call("alice", "PayGroup", **group())).group
    ids, engine = [it.transaction_id for it in paid.legs], services.gateway.engine
    for name in paid.group_id, payment_id_from_key("payroll"), ids[1]:
        [trace] = await trace_payment(engine, name)
        assert [it.payment.transaction_id for it in trace.legs] == ids
    steps = [event.step for event in record_events(Evidence(trace=trace))]
    assert steps == [Step.BEGUN, Step.VOTE_RECEIVED, Step.DECIDED], "equal steps of the legs are one event"
    assert draw_text(make_diagram(Evidence(trace=trace)))[0].split() == ["client", "gateway", "HDFC"]
    set_caller(await services.log_in("bob"))
    [trace] = await trace_payment(engine, ids[1])
    assert_fields(trace.payment, group_id="")
    assert not trace.legs
    with pytest.raises(NotFound):
        await trace_payment(engine, payment_id_from_key("payroll"))
