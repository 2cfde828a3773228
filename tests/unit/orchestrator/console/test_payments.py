"""The export of a search is bounded, says where it ends, and counts each movement of money once."""

import csv
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from interbank.v1 import operator_pb2 as pb
from nodes.core.models import Kind, Outcome
from orchestrator.console import payments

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
