"""Filters on a user's payments and events: they hold together, and paging loses and repeats nothing."""

from datetime import UTC
from unittest.mock import Mock
from uuid import UUID

import pytest

from interbank.v1 import feed_pb2
from interbank.v1 import payment_pb2 as pb
from nodes.core.models import Decision, Kind, Outcome, Reason, Transaction
from nodes.gateway.registry.live import LiveRegistry
from nodes.gateway.services.events.service import FeedService
from nodes.gateway.services.payments import history
from nodes.gateway.services.payments.service import PaymentService
from nodes.rpc.context import set_caller
from nodes.rpc.errors import InvalidArgument
from tests.support.gateway.engine import ALICE, store_decisions

LOG = [
    ("bob@SBI", "alice@HDFC", Kind.PAYMENT, Reason.NONE),
    ("alice@HDFC", "bob@ICICI", Kind.PAYMENT, Reason.INSUFFICIENT_FUNDS),
    ("bob@SBI", "alice@HDFC", Kind.PAYMENT, Reason.INSUFFICIENT_FUNDS),
    ("bob@SBI", "carol@HDFC", Kind.PAYMENT, Reason.NONE),
    ("bob@SBI", "alice@HDFC", Kind.AUTHORIZATION, Reason.NONE),
    ("alice@HDFC", "alice@SBI", Kind.PAYMENT, Reason.NONE),
    *[("carol@HDFC", "alice@HDFC", Kind.PAYMENT, Reason.NONE)] * 14,
]
"""Entry n has the id n and the end-to-end id INV-n, and is decided in second n. Alice sees neither 3 nor 4."""
FROM_CAROL = [*range(20, 6, -1)]


@pytest.fixture(autouse=True)
async def recorded(gateway):
    for number, (payer, payee, kind, reason) in enumerate(LOG, 1):
        terms = {"kind": kind, "end_to_end_id": f"INV-{number}"}
        payment = Transaction(UUID(int=number).bytes, *payer.split("@"), *payee.split("@"), 1, "INR", "", **terms)
        outcome, at_us = Outcome.DECLINED if reason else Outcome.COMMITTED, number * 1_000_000
        decision = Decision(number, 2, payment, outcome, reason, at_us, at_us)
        await store_decisions(gateway.store, [decision], gateway.state.chain)
    gateway.coordinator.last_sequence = len(LOG)
    set_caller(ALICE)


async def payment_pages(gateway, size, **conditions):
    service = PaymentService(None, gateway.engine, gateway.audit, None)
    request, pages = pb.ListPaymentsRequest(page_size=size, filter=conditions), []
    while request.page_token or not pages:
        response = await service.ListPayments(request, None)
        pages.append([UUID(each.payment_id).int for each in response.payments])
        request.page_token = response.next_page_token
    return pages


async def list_events(gateway, **fields):
    service = FeedService(Mock(), gateway.engine, gateway.audit, UTC, LiveRegistry(gateway.audit))
    return await service.ListEvents(feed_pb2.ListEventsRequest(**fields), None)


@pytest.mark.parametrize("size", [1, 2, 3, 4, 500])
@pytest.mark.parametrize(
    ("conditions", "expected"),
    [
        ({}, [*FROM_CAROL, 6, 5, 2, 1]),
        ({"kinds": [Kind.AUTHORIZATION, Kind.REFUND]}, [5]),
        ({"outcome": pb.OUTCOME_DECLINED}, [2]),
        ({"counterparty": "Bob"}, [5, 2, 1]),
        ({"counterparty": "bob@sbi"}, [5, 1]),
        ({"counterparty": "carol"}, FROM_CAROL),
        ({"counterparty": "alice"}, [6]),
        ({"end_to_end_id": "INV-1"}, [1]),
        ({"decided_from": {"seconds": 2}, "decided_before": {"seconds": 6}}, [5, 2]),
        ({"decided_before": {}}, []),
        ({"counterparty": "bob", "kinds": [Kind.PAYMENT], "outcome": pb.OUTCOME_COMMITTED}, [1]),
    ],
    ids=str,
)
async def test_pages_of_any_size_have_each_matching_payment_once(gateway, size, conditions, expected):
    pages = await payment_pages(gateway, size, **conditions)
    assert [number for page in pages for number in page] == expected
    assert max(map(len, pages)) <= size


@pytest.mark.parametrize("number", [3, 4], ids=["declined incoming", "between others"])
async def test_a_filter_finds_nothing_that_the_user_may_not_see(gateway, number):
    assert not any(await payment_pages(gateway, 20, end_to_end_id=f"INV-{number}"))


async def test_only_a_combination_of_conditions_can_end_a_page_early(gateway, monkeypatch):
    monkeypatch.setattr(history, "_EXAMINED_MAX", 3)
    for number in range(21, 28):
        parties = ("bob", "SBI") if number == 21 else ("carol", "HDFC")
        payment = Transaction(
            UUID(int=number).bytes, *parties, "alice", "HDFC", 1, "INR", "", end_to_end_id="SAME"
        )
        await gateway.record(payment)
    assert await payment_pages(gateway, 2, end_to_end_id="INV-1") == [[1]]
    assert await payment_pages(gateway, 2, end_to_end_id="SAME", counterparty="bob") == [[], [], [21]]


@pytest.mark.parametrize(
    "conditions",
    [
        {"kinds": [0]},
        {"kinds": [999]},
        {"outcome": pb.OUTCOME_PENDING},
        {"counterparty": "bob@"},
        {"counterparty": "b o b"},
        {"end_to_end_id": "two\nlines"},
        {"decided_before": {"seconds": 1}, "decided_from": {"seconds": 2}},
    ],
    ids=str,
)
async def test_an_invalid_condition_is_an_error_and_not_an_empty_list(gateway, conditions):
    with pytest.raises(InvalidArgument, match=next(iter(conditions))):
        await payment_pages(gateway, 20, **conditions)


@pytest.mark.parametrize("size", [1, 2, 500])
@pytest.mark.parametrize(
    ("types", "expected"),
    [
        (["payment.declined", "authorization.committed"], [2, 5]),
        (["payment.committed"], [1, 6, *reversed(FROM_CAROL)]),
        (["refund.committed"], []),
    ],
)
async def test_the_cursor_of_a_filtered_feed_passes_the_other_events(gateway, size, types, expected):
    page, numbers = feed_pb2.ListEventsResponse(has_more=True), []
    while page.has_more:
        page = await list_events(gateway, after=page.cursor, page_size=size, types=types)
        assert len(page.events) <= size
        numbers += [UUID(each.payment.payment_id).int for each in page.events]
    assert numbers == expected
    assert page.cursor == (await list_events(gateway, after="now", types=types)).cursor


async def test_a_misspelt_event_type_is_an_error(gateway):
    with pytest.raises(InvalidArgument, match="types"):
        await list_events(gateway, types=["payment.succeeded"])


@pytest.mark.slow
async def test_a_page_token_and_a_cursor_remember_their_filters(gateway):
    request = pb.ListPaymentsRequest(page_size=1, filter={"counterparty": "bob@SBI"})
    first = await history.list_payments(gateway.engine, request, "alice")
    rest = await history.list_payments(
        gateway.engine, pb.ListPaymentsRequest(page_token=first.next_page_token), "alice"
    )
    assert [payment.end_to_end_id for payment in rest.payments] == ["INV-1"]
    page = await list_events(gateway, page_size=1, types=["payment.declined", "authorization.committed"])
    assert [event.payment.end_to_end_id for event in (await list_events(gateway, after=page.cursor)).events] == [
        "INV-5"
    ]


@pytest.mark.slow
async def test_each_payment_has_its_direction(gateway):
    page = await history.list_payments(gateway.engine, pb.ListPaymentsRequest(), "alice")
    assert [payment.direction for payment in page.payments[-4:-1]] == [
        pb.DIRECTION_BETWEEN_OWN_ACCOUNTS,
        pb.DIRECTION_INCOMING,
        pb.DIRECTION_OUTGOING,
    ]
