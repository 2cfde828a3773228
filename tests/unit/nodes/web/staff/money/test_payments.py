"""The export of a search has no limit, never hides an interruption, and counts each movement of money once."""

import csv
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from interbank import Unavailable
from interbank.v1 import operator_pb2 as pb
from nodes.core.models import Kind, Outcome, Reason
from nodes.http_server.problems import ResponseAborted
from nodes.web.staff.money import payments

CONSOLE = SimpleNamespace(config=SimpleNamespace(banks=[], currency="INR", time_zone="UTC"))


@pytest.mark.slow
@pytest.mark.parametrize("fails", [False, True])
async def test_a_long_export_is_streamed_and_is_either_complete_or_fails(fails):
    pages, text = [], ""

    async def find(console, request, timeout_s):
        pages.append(first := request.before - 500)
        if fails and first == 1:
            raise Unavailable("the gateway has stopped")
        payment = {"kind": Kind.PAYMENT, "outcome": Outcome.COMMITTED}
        found = [{"payment": payment, "sequence": sequence} for sequence in range(first, request.before)]
        return pb.SearchPaymentsResponse(payments=found, next_before=first if first > 1 else 0)

    response = await payments.export_payments(CONSOLE, SimpleNamespace(call=find), payments.Export(before=10_501))
    assert len(pages) < 10
    with pytest.raises(ResponseAborted) if fails else nullcontext():
        async for chunk in response.body_iterator:
            text += chunk
    assert text.splitlines()[-1].startswith("Incomplete:") == fails
    assert fails or text.count("committed") == 10_500


async def test_only_the_rows_that_moved_money_add_to_the_sum_of_the_amounts():
    found = pb.SearchPaymentsResponse()
    for kind in Kind:
        for outcome in Outcome.COMMITTED, Outcome.DECLINED:
            payment = {"kind": kind, "outcome": outcome, "amount_minor": 280, "currency": "INR"}
            found.payments.add(payment=payment, sequence=len(found.payments) + 1)
    session = SimpleNamespace(call=AsyncMock(return_value=found))
    response = await payments.export_payments(CONSOLE, session, payments.Export())
    rows = [*csv.DictReader(response.body.decode().splitlines())]
    assert {(row["kind"], row["outcome"], row["amount"]) for row in rows if float(row["amount"])} == {
        (kind, "committed", "2.80")
        for kind in ("payment", "refund", "capture", "charge", "deposit", "withdrawal", "open")
    }
    assert [row["stated_amount"] for row in rows] == ["2.80"] * len(found.payments)


@pytest.mark.slow
async def test_an_export_links_a_refund_to_its_payment_request_and_mandate():
    same = {"payment_id": "a", "transaction_id": "b", "original_transaction_id": "c", "request_id": "d"}
    same |= {"end_to_end_id": "e", "currency": "INR"}
    refund = {"kind": Kind.REFUND, "outcome": Outcome.DECLINED, "reason": Reason.ACCOUNT_FROZEN}
    refund |= {"amount_minor": 123_450, "description": "Tea", "original_mandate_id": "f"}
    found = pb.SearchPaymentsResponse(payments=[{"payment": same | refund, "initiator": "shop", "sequence": 2}])
    request = {"kind": Kind.REQUEST, "outcome": Outcome.COMMITTED, "payer_account": "shop@HDFC"}
    found.payments.add(payment=request, payment_request={"status": "PAYMENT_REQUEST_STATUS_EXPIRED"}, sequence=1)
    session = SimpleNamespace(call=AsyncMock(return_value=found))
    response = await payments.export_payments(CONSOLE, session, payments.Export())
    first, second = csv.DictReader(response.body.decode().splitlines())
    derived = {"initiator": "shop", "reason": "account_frozen", "memo": "Tea", "mandate_id": "f"}
    assert first.items() >= (same | derived | {"stated_amount": "1234.50"}).items()
    assert (second["payer"], second["request_state"]) == ("", "expired")


@pytest.mark.slow
async def test_a_text_that_is_both_a_user_and_a_key_exports_each_match_once_and_in_order():
    async def find(console, request, timeout_s):
        older = [each for each in ([2] if request.payment_id else [5, 4, 3, 1]) if each < (request.before or 9)]
        found = pb.SearchPaymentsResponse(next_before=older[1] if older[2:] else 0)
        for sequence in older[:2]:
            payment = {"kind": Kind.PAYMENT, "outcome": Outcome.COMMITTED, "memo": str(sequence)}
            found.payments.add(payment=payment, sequence=sequence)
        return found

    response = await payments.export_payments(CONSOLE, SimpleNamespace(call=find), payments.Export(q="rent"))
    assert [row["memo"] for row in csv.DictReader(response.body.decode().splitlines())] == list("54321")
