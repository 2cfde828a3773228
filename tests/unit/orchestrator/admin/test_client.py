"""The operator's client reads every page of a long list, and checks the records that a bank sends."""

from unittest.mock import Mock

import pytest

from interbank.errors import Internal
from interbank.names import Identity, PeerKind
from interbank.v1 import bank_pb2, operator_pb2, settlement_pb2
from orchestrator.admin.client import AdminClient
from orchestrator.admin.money import in_doubt
from orchestrator.admin.money.payments import search_payments
from orchestrator.admin.money.settlement import list_windows
from tests.support.fake_admin import FakeAdmin

pytestmark = pytest.mark.slow


def test_every_window_is_listed_once():
    pages = {0: [{"number": 3}, {"number": 2}], 2: [{"number": 1}], 1: []}
    client = FakeAdmin(
        ListWindows=lambda request: settlement_pb2.ListWindowsResponse(windows=pages.pop(request.before))
    )
    assert [window.number for window in list_windows(client)] == [3, 2, 1]


def test_a_search_keeps_its_conditions_and_continues_after_a_page_without_a_match():
    pages = {
        ("bob", 0): {"payments": [{"sequence": 9}], "next_before": 7},
        ("bob", 7): {"next_before": 4},
        ("bob", 4): {"payments": [{"sequence": 2}]},
    }
    client = FakeAdmin(
        SearchPayments=lambda asked: operator_pb2.SearchPaymentsResponse(**pages.pop((asked.user, asked.before)))
    )
    assert [
        found.sequence for found in search_payments(client, operator_pb2.SearchPaymentsRequest(user="bob"))
    ] == [9, 2]


def test_each_of_many_transactions_in_doubt_gets_its_own_status(monkeypatch):
    def respond(request):
        return operator_pb2.GetInDoubtStatusResponse(statuses=[key.payer for key in request.transactions])

    monkeypatch.setattr(in_doubt, "INQUIRY_MAX", 2)
    keys = [bank_pb2.TransactionKey(payer=payer) for payer in "abcde"]
    assert in_doubt.describe_in_doubt(FakeAdmin(GetInDoubtStatus=respond), keys) == list("abcde")


@pytest.mark.parametrize(
    ("query", "response"),
    [
        (bank_pb2.ListInDoubtRequest(), bank_pb2.ListInDoubtResponse(holds=[{}])),
        (bank_pb2.GetTransactionsRequest(), bank_pb2.GetTransactionsResponse(transactions=[{}])),
        (bank_pb2.ReconcileRequest(), bank_pb2.ReconcileResponse(differences=[{}])),
    ],
)
def test_invalid_records_from_a_bank_are_an_error_that_names_the_bank(query, response):
    bank = AdminClient("localhost:1", Mock(identity=Identity("test", PeerKind.OPERATOR)), "SBI")
    bank._call = Mock(return_value=response)
    with pytest.raises(Internal, match="SBI"):
        bank.call(query)
