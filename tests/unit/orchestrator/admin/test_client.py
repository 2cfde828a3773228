"""The operator's client reads every page of a long list."""

from unittest.mock import Mock

import pytest

from interbank.v1 import bank_pb2, operator_pb2, settlement_pb2
from orchestrator.admin import client as admin_client
from orchestrator.admin.client import AdminClient

pytestmark = pytest.mark.slow


def client_of(respond):
    return Mock(_call=lambda _, request, **__: respond(request))


def test_every_window_is_listed_once():
    pages = {0: [{"number": 3}, {"number": 2}], 2: [{"number": 1}], 1: []}
    client = client_of(lambda request: settlement_pb2.ListWindowsResponse(windows=pages.pop(request.before)))
    assert [window.number for window in AdminClient.list_windows(client)] == [3, 2, 1]


def test_a_search_keeps_its_conditions_and_continues_after_a_page_without_a_match():
    pages = {
        ("bob", 0): {"payments": [{"sequence": 9}], "next_before": 7},
        ("bob", 7): {"next_before": 4},
        ("bob", 4): {"payments": [{"sequence": 2}]},
    }
    client = client_of(lambda asked: operator_pb2.SearchPaymentsResponse(**pages.pop((asked.user, asked.before))))
    assert [found.sequence for found in AdminClient.search_payments(client, user="bob")] == [9, 2]


def test_each_of_many_transactions_in_doubt_gets_its_own_status(monkeypatch):
    def respond(request):
        return operator_pb2.GetInDoubtStatusResponse(statuses=[key.payer for key in request.transactions])

    monkeypatch.setattr(admin_client, "INQUIRY_MAX", 2)
    keys = [bank_pb2.TransactionKey(payer=payer) for payer in "abcde"]
    assert AdminClient.describe_in_doubt(client_of(respond), keys) == list("abcde")
