"""A sale belongs to the till that asked for it, and only the stall's owner learns which till that was."""

from datetime import UTC
from uuid import uuid4

import pytest
from msgspec.structs import replace

from interbank.api_key_format import api_key_id
from interbank.v1.feed_pb2 import GetDailySalesRequest
from nodes.core.users import api_keys
from nodes.gateway.services.checkout import service as checkout
from nodes.gateway.services.tills.takings import DailySales
from tests.support.gateway.calling import refusal
from tests.support.gateway.tills import ask, pair


async def sell(services, till, amount_minor):
    """Return the payment of a new sale, as its payer sees it."""
    link = (await ask(services, till, amount_minor)).payment_request.url
    return await services.order("bob", "Approve", payment_id=str(uuid4()), link=link, payer_account="bob@HDFC")


async def read_takings(services, **period):
    totals = await DailySales(services.gateway.engine, UTC).read("alice", GetDailySalesRequest(**period))
    return [(it.till_id, it.till_name, it.sales.amount_minor, it.refunds.amount_minor) for it in totals.takings]


async def test_tills_of_one_name_stay_apart_and_keep_it_after_their_keys_are_dropped(services, monkeypatch):
    monkeypatch.setattr(api_keys, "_KEYS_MAX", 2)
    first, second = [await pair(services, "Bar") for _ in range(2)]
    paid, *_ = [await sell(services, till, minor) for till, minor in ((first, 7), (second, 20), ("", 300))]
    assert api_key_id(first) not in str(paid)
    await services.order("alice", "Refund", payment_id=str(uuid4()), original_id=paid.transaction_id)
    await services.call("alice", "RevokeApiKey", id=api_key_id(first))
    await pair(services, "Unused")
    assert api_key_id(first) not in str(await services.call("alice", "ListApiKeys"))
    await services.fail_over()
    assert await read_takings(services, start_time={"seconds": 0}) == [
        (api_key_id(first), "Bar", "7", "7"),
        (api_key_id(second), "Bar", "20", "0"),
        ("", "", "300", "0"),
    ]


async def test_a_till_can_repeat_a_request_that_was_stored_without_its_till(services, monkeypatch):
    till, request_id, restrict = await pair(services, "Bar"), str(uuid4()), checkout.restrict_request
    with monkeypatch.context() as release_3_0:
        release_3_0.setattr(checkout, "restrict_request", lambda *it: replace(restrict(*it), till_id=""))
        await ask(services, till, 7, request_id)
    assert (await ask(services, till, 7, request_id)).replayed


@pytest.mark.parametrize(
    "period",
    [
        {"end_time": {"seconds": 5}},
        {"start_time": {"seconds": 5}, "end_time": {"seconds": 5}},
        {"start_time": {"seconds": -1}},
        {"start_time": {"seconds": 2**62}},
        {"start_time": {"seconds": 5}, "end_time": {"seconds": 6, "nanos": -1}},
    ],
)
async def test_a_bad_period_is_refused(services, period):
    assert (await refusal(read_takings(services, **period))).startswith("INVALID_ARGUMENT")
