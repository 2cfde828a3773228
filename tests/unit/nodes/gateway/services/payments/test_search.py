"""The operator's search: the conditions hold together, and the cursor loses and repeats nothing."""

import pytest

from interbank.names import format_transaction_id
from interbank.v1 import operator_pb2 as pb
from nodes.core.models import Kind, Outcome, Reason, Transaction
from nodes.core.settlement import Window
from nodes.core.short_references import short_reference
from nodes.core.validation import format_payment_id
from nodes.gateway.services.operations.service import OperatorService
from nodes.rpc.context import set_caller
from nodes.rpc.errors import RpcError
from nodes.storage.search import reader, tree
from tests.support.every_kind import opening
from tests.support.gateway.engine import OPERATOR

LOG = [
    ("alice", "HDFC", "bob", "SBI", Reason.INSUFFICIENT_FUNDS),
    ("alice", "ICICI", "carol", "HDFC", Reason.NONE),
    ("bob", "SBI", "alice", "HDFC", Reason.NONE),
    ("carol", "ICICI", "alice", "ICICI", Reason.INSUFFICIENT_FUNDS),
    *[("alice", "SBI", "bob", "SBI", Reason.NONE)] * 12,
]
"""Window 1 has the first two. An id is sixteen times the sequence."""
PLAIN = [*range(16, 4, -1)]


@pytest.fixture
async def service(gateway, monkeypatch):
    monkeypatch.setattr(tree, "FANOUT", 2)
    for sequence, (*accounts, reason) in enumerate(LOG, 1):
        payment = Transaction(bytes([sequence] * 16), *accounts, 5, "INR", "", end_to_end_id=f"INV-{sequence}")
        await gateway.record(payment, reason)
    gateway.coordinator.totals.sequence = len(LOG)
    gateway.state.windows.record(Window(1, 0, 2, {}, 0))
    return OperatorService(gateway.engine, gateway.audit)


async def read_pages(service, **fields):
    request, pages = pb.SearchPaymentsRequest(**fields), []
    while request.before or not pages:
        response = await service.SearchPayments(request, None)
        pages.append([each.sequence for each in response.payments])
        request.before = response.next_before
    return pages


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, [*PLAIN, 4, 3, 2, 1]),
        ({"before": 3}, [2, 1]),
        ({"before": 1}, []),
        ({"outcome": Outcome.DECLINED}, [4, 1]),
        ({"kind": Kind.REFUND}, []),
        ({"bank": "HDFC"}, [3, 2, 1]),
        ({"window": 1}, [2, 1]),
        ({"window": 2, "bank": "ICICI"}, [4]),
        ({"user": "alice"}, [*PLAIN, 3, 2, 1]),
        ({"user": "alice", "bank": "HDFC"}, [3, 1]),
        ({"user": "alice", "outcome": Outcome.DECLINED}, [1]),
        ({"user": "alice", "kind": Kind.REFUND}, []),
        ({"user": "carol", "window": 1}, [2]),
        ({"user": "carol", "window": 2}, [4]),
        *(
            (subject | condition, expected)
            for subject in ({"window": 1}, {"window": 1, "user": "alice"})
            for condition, expected in (
                ({"amount_minor": 5, "decided_from_us": 6, "decided_before_us": 7}, [2, 1]),
                ({"amount_minor": 6}, []),
                ({"decided_from_us": 7}, []),
                ({"decided_before_us": 6}, []),
                ({"end_to_end_id": "INV-2"}, [2]),
            )
        ),
        ({"payment_id": format_payment_id(bytes([3] * 16))}, [3]),
    ],
    ids=str,
)
async def test_the_pages_have_each_match_once_and_newest_first(service, fields, expected):
    for size in (1, 3, 50):
        pages = await read_pages(service, page_size=size, **fields)
        assert [sequence for page in pages for sequence in page] == expected
        assert max(map(len, pages)) <= size


async def test_only_a_search_with_two_terms_can_end_a_page_early(service, monkeypatch):
    monkeypatch.setattr(reader, "_STEP_COST_MAX", 1)
    assert await read_pages(service, user="alice") == [[*PLAIN, 3, 2, 1]]
    monkeypatch.setattr("nodes.gateway.services.payments.search._STEPS_MAX", 1)
    pages = await read_pages(service, user="alice", amount_minor=5)
    assert (len(pages) > 1, [sequence for page in pages for sequence in page]) == (True, [*PLAIN, 3, 2, 1])


async def test_a_trace_names_the_settlement_window(service):
    set_caller(OPERATOR)
    for sequence, window in ((2, 1), (3, 2)):
        request = pb.TracePaymentRequest(payment_id=format_payment_id(bytes([sequence] * 16)))
        assert (await service.TracePayment(request, None)).traces[0].window == window


async def test_a_search_by_user_finds_the_opens_that_the_users_history_lacks(gateway, service):
    await gateway.record(opening("bob", 0, "HDFC"))
    await gateway.record(Transaction(b"x" * 16, "bob", "HDFC", "alice", "SBI", 5, "INR", ""))
    await gateway.record(opening("bob", 0, "ICICI"), Reason.ACCOUNT_EXISTS)
    pages = await read_pages(service, user="bob", page_size=2)
    assert [sequence for page in pages for sequence in page] == [19, 18, 17, *PLAIN, 3]


async def test_a_reference_finds_every_payment_that_shares_it_even_across_calls(service, gateway, monkeypatch):
    seen = {}
    for number in range(1, 10_000):
        reference = short_reference(format_transaction_id(second := number.to_bytes(16), "alice"))
        if (first := seen.setdefault(reference, second)) != second:
            break
    for payment_id, amount_minor in (first, 7), (b"x" * 16, 7), (second, 8):
        await gateway.record(
            Transaction(payment_id, "alice", "SBI", "bob", "SBI", amount_minor, "INR", ""), Reason.NONE
        )
    assert await read_pages(service, short_reference=reference.replace("-", "")) == [[19, 17]]
    assert await read_pages(service, short_reference=reference, page_size=1) == [[19], [17]]
    assert await read_pages(service, short_reference=reference, amount_minor=7) == [[17]]
    monkeypatch.setattr("nodes.gateway.services.payments.search.start_scan", lambda: lambda: False)
    for name in ("_SCAN_ROWS", "_STEP_COST_MAX"):
        monkeypatch.setattr(f"nodes.storage.search.reader.{name}", 2)
    assert (await read_pages(service, short_reference=reference))[:3] == [[19], [17], []]
    with pytest.raises(RpcError):
        await read_pages(service, short_reference="12345")
