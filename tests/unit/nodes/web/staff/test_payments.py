"""The export of a search is bounded, says where it ends, and counts each movement of money once."""

import csv
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from interbank.v1 import operator_pb2 as pb
from nodes.core.models import Kind, Outcome, Reason
from nodes.web.staff import payments

CONSOLE = SimpleNamespace(config=SimpleNamespace(banks=[], currency="INR", time_zone="UTC"))


async def find_one_per_page(console, select, request):
    sequence = (request.before or 100) - 1
    found = pb.FoundPayment(payment={"kind": Kind.PAYMENT, "outcome": Outcome.COMMITTED}, sequence=sequence)
    return pb.SearchPaymentsResponse(payments=[found], next_before=sequence if sequence > 1 else 0)


@pytest.mark.parametrize(("before", "is_truncated"), [(21, False), (22, True)])
async def test_an_export_that_is_cut_short_says_so_and_how_to_continue(before, is_truncated):
    session = SimpleNamespace(call=find_one_per_page)
    response = await payments.export_payments(CONSOLE, session, payments.Search(before=before))
    lines = response.body.decode().splitlines()
    assert sum("committed" in line for line in lines) == 20
    assert lines[-1].endswith("Continue at /payments/export?before=2") == is_truncated
    assert ("truncated" in response.headers["content-disposition"]) == is_truncated


async def test_only_the_rows_that_moved_money_add_to_the_sum_of_the_amounts():
    found = pb.SearchPaymentsResponse()
    for kind in Kind:
        for outcome in Outcome.COMMITTED, Outcome.DECLINED:
            payment = {"kind": kind, "outcome": outcome, "amount_minor": 280, "currency": "INR"}
            found.payments.add(payment=payment, sequence=len(found.payments) + 1)
    session = SimpleNamespace(call=AsyncMock(return_value=found))
    response = await payments.export_payments(CONSOLE, session, payments.Search())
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
    response = await payments.export_payments(CONSOLE, session, payments.Search())
    first, second = csv.DictReader(response.body.decode().splitlines())
    derived = {"initiator": "shop", "reason": "account_frozen", "memo": "Tea", "mandate_id": "f"}
    assert first.items() >= (same | derived | {"stated_amount": "1234.50"}).items()
    assert (second["payer"], second["request_state"]) == ("", "expired")


@pytest.mark.slow
async def test_a_text_that_is_both_a_user_and_a_key_exports_each_match_once_and_in_order():
    async def find(console, select, request):
        older = [each for each in ([2] if request.payment_id else [5, 4, 3, 1]) if each < (request.before or 9)]
        found = pb.SearchPaymentsResponse(next_before=older[1] if older[2:] else 0)
        for sequence in older[:2]:
            payment = {"kind": Kind.PAYMENT, "outcome": Outcome.COMMITTED, "memo": str(sequence)}
            found.payments.add(payment=payment, sequence=sequence)
        return found

    response = await payments.export_payments(CONSOLE, SimpleNamespace(call=find), payments.Search(q="rent"))
    assert [row["memo"] for row in csv.DictReader(response.body.decode().splitlines())] == list("54321")
