"""A cashier's float pays no stall, because her drawer would then show cash that never came in."""

from unittest.mock import patch

import pytest

from interbank.v1 import bank_pb2
from nodes.core.models import Reason, Vote, VoteKind
from nodes.wire.codec import votes_to_proto
from tests.support.gateway.calling import approval, payment
from tests.support.timing import until

WHY = {"actor": "eve", "memo": "wrong stall"}
CASHIER = {"name": "Desk", "is_cashier": True}


async def make_cashier(services, user="alice", name="Desk"):
    await services.gateway.change(user, merchant=CASHIER | {"name": name})


@pytest.mark.parametrize("is_restarted", [False, True])
async def test_a_float_pays_a_stall_in_no_way_not_even_under_an_earlier_consent(services, is_restarted):
    mandate_id = await services.grant()
    authorization = await services.order("alice", "Authorize", **payment())
    links = [await services.ask(amount_minor=5), await services.ask()]
    await make_cashier(services)
    if is_restarted:
        await services.fail_over()
    declined = [
        await services.order("bob", "Capture", original_id=authorization.transaction_id),
        await services.order("bob", "Charge", mandate_id=mandate_id, amount_minor=5),
        await services.order("alice", "Pay", **payment()),
        await services.order("alice", "Authorize", **payment()),
        await services.order("alice", "Approve", **approval(links[0])),
        await services.order("alice", "Approve", **approval(links[1], grants_mandate=True)),
    ]
    assert [result.reason for result in declined] == [Reason.FLOAT_CANNOT_PAY_MERCHANT] * 6
    assert not (await services.order("bob", "Void", original_id=authorization.transaction_id)).reason


async def test_a_payment_from_before_she_became_a_cashier_keeps_its_outcome_and_can_be_refunded(services):
    paid = await services.order("alice", "Pay", **(order := payment()))
    await make_cashier(services)
    await services.fail_over()
    repeated = await services.order("alice", "Pay", **order)
    assert (repeated.outcome, repeated.replayed) == (paid.outcome, True)
    assert not (await services.order("bob", "Refund", original_id=paid.transaction_id)).reason


async def test_a_cashier_can_refund_what_a_stall_has_paid_her(services):
    await make_cashier(services)
    paid = await services.order("bob", "Pay", **payment("bob", "alice"))
    assert not (await services.order("alice", "Refund", original_id=paid.transaction_id)).reason


@pytest.mark.parametrize(
    ("user", "change"),
    [
        ("bob", {"remove_merchant": True}),
        ("bob", {"merchant": CASHIER | {"name": "Gate"}}),
        ("alice", {"remove_merchant": True}),
    ],
)
async def test_the_rule_follows_what_the_two_users_are_now(services, user, change):
    await make_cashier(services)
    assert (await services.order("alice", "Pay", **payment())).reason == Reason.FLOAT_CANNOT_PAY_MERCHANT
    await services.gateway.change(user, **change)
    assert not (await services.order("alice", "Pay", **payment())).reason


@pytest.mark.parametrize("recalled", ["bob@HDFC", ""], ids=["his top-up", "anybody's top-up"])
async def test_an_open_recall_stops_every_new_way_into_a_float_but_no_replay(services, recalled):
    async def read_recalled(bank, _):
        return {"HDFC": accounts}[bank]

    accounts = {"carol@HDFC"}
    services.gateway.engine.stop_cash_payouts(read_recalled)
    await services.gateway.change("bob", remove_merchant=True)
    await make_cashier(services)
    top_ups = [await services.order("alice", "Pay", **payment()) for _ in range(2)]
    authorization = await services.order("bob", "Authorize", **payment("bob", "alice"))
    assert not (await services.order("bob", "Pay", **(earlier := payment("bob", "alice")))).reason
    link = await services.ask("alice", amount_minor=5)
    accounts.add(recalled)
    legs = [{"payee_account": "alice@HDFC", "amount_minor": 5}] * 2
    group = {"idempotency_key": "cash", "payer_account": "bob@HDFC", "currency": "INR", "legs": legs}
    declined = [
        await services.order("bob", "Pay", **payment("bob", "alice")),
        await services.order("bob", "Authorize", **payment("bob", "alice")),
        await services.order("bob", "Approve", **approval(link, payer_account="bob@HDFC")),
        await services.order("bob", "Refund", original_id=top_ups[0].transaction_id),
        await services.order("alice", "Capture", original_id=authorization.transaction_id),
        (await services.call("bob", "PayGroup", **group)).group,
    ]
    assert [result.reason for result in declined] == [Reason.CASH_PAYOUT_STOPPED] * 6
    assert not (await services.order("bob", "Pay", **earlier)).reason
    assert not (await services.order("alice", "Pay", **payment())).reason
    assert not (await services.order("alice", "Void", original_id=authorization.transaction_id)).reason
    assert not (
        await services.order("dave", "ReversePayment", original_id=top_ups[1].transaction_id, **WHY)
    ).reason
    accounts.remove(recalled)
    assert not (await services.order("bob", "Approve", **approval(link, payer_account="bob@HDFC"))).reason


async def test_an_open_recall_stops_a_payout_that_has_waited_for_another_attempt_at_its_code(services):
    async def read_recalled(*_):
        return {"bob@HDFC"}

    engine = services.gateway.engine
    engine.stop_cash_payouts(read_recalled)
    await services.gateway.add("erin", accounts=[{"bank": "HDFC"}])
    await make_cashier(services)
    link = await services.ask("alice", amount_minor=5)
    erin, bob = await services.log_in("erin"), await services.log_in("bob")
    with patch.object(services, "vote"):
        first = await services.begin_approval(erin, link, grants_mandate=False)
        [key] = engine.coordinator.in_flight
        waiting = await services.begin_approval(bob, link, grants_mandate=False)
        await until(lambda: len(engine.coordinator.in_flight) == 2)
        vote = Vote(*key, engine.epoch, VoteKind.NO, Reason.INSUFFICIENT_FUNDS)
        engine.bank_responded("HDFC", bank_pb2.TransactResponse(votes=votes_to_proto([vote])))
        assert (await first).payment.reason == Reason.INSUFFICIENT_FUNDS
    assert (await waiting).payment.reason == Reason.CASH_PAYOUT_STOPPED
