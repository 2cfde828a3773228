"""The limits and safeguards that a caller passes reach the gateway, and the gateway's amounts reach the caller."""

from dataclasses import fields
from datetime import UTC, datetime, timedelta
from unittest.mock import Mock

import pytest

from interbank import ApiKey, Balance, Client, Mandate, MandateTerms, PaymentOrder, PaymentRequestView, PaymentView
from interbank.v1 import api_key_pb2, checkout_pb2, file_pb2
from interbank.v1 import payment_pb2 as pb
from tests.support.client_samples import ACCOUNTS, ID, TLS

MINUTE, LIMITS = timedelta(minutes=1), {"per_charge_minor": 1, "per_period_minor": 2}


def client_with(*responses):
    client = Client("nowhere:1", TLS)
    client._authorized = Mock(side_effect=responses)
    return client


def test_a_payment_request_keeps_its_payer_its_deadline_and_the_limits_of_its_mandate():
    client = client_with(checkout_pb2.CreatePaymentRequestResponse())
    same = {"amount_minor": 5, "currency": "INR", "payer": "al", "return_url": "https://a", "expires_in": MINUTE}
    terms = LIMITS | {"ends_at": datetime(2030, 1, 1, tzinfo=UTC)}
    mandate = MandateTerms(**terms, period="week")
    client.create_payment_request("bob@HDFC", idempotency_key=ID, capture="manual", mandate=mandate, **same)
    assert client._authorized.call_args.args[1] == checkout_pb2.CreatePaymentRequestRequest(
        request_id=ID,
        payee_account="bob@HDFC",
        is_manual_capture=True,
        mandate=terms | {"period": "PERIOD_WEEK"},
        **same,
    )


def test_an_api_key_keeps_its_limits_is_requested_only_once_and_is_not_printed():
    client = client_with(api_key_pb2.CreateApiKeyResponse(secret="hunter2"))
    same = {"name": "till", "password": "p", "daily_limit_minor": 5, "expires_in": MINUTE}
    assert "hunter2" not in repr(client.create_api_key(scopes="pay", **same))
    assert client._authorized.call_args.args[1] == api_key_pb2.CreateApiKeyRequest(scopes=["SCOPE_PAY"], **same)
    assert client._authorized.call_args.kwargs["at_most_once"]


@pytest.mark.parametrize("left_minor", [None, 0, 5])
def test_a_daily_limit_that_is_used_up_differs_from_no_limit(left_minor):
    client = client_with(api_key_pb2.CheckScopeResponse(daily_limit_left_minor=left_minor))
    assert client.daily_limit_left_minor() == left_minor


@pytest.mark.parametrize("outcome", [0, pb.OUTCOME_COMMITTED, pb.OUTCOME_DECLINED])
def test_a_decline_is_an_outcome_too(outcome):
    client = client_with(file_pb2.FindOutcomesResponse(results=[{"outcome": outcome}]))
    assert client.has_outcome(PaymentOrder(ID, *ACCOUNTS, 1, "INR")) == bool(outcome)


@pytest.mark.parametrize(
    ("method", "page", "items"),
    [
        ("history", pb.ListPaymentsResponse, "payments"),
        ("mandates", checkout_pb2.ListMandatesResponse, "mandates"),
        ("payment_requests", checkout_pb2.ListPaymentRequestsResponse, "payment_requests"),
    ],
)
def test_a_list_continues_after_an_empty_page(method, page, items):
    client = client_with(page(next_page_token="next"), page(**{items: [{}]}))
    assert len(list(getattr(client, method)())) == 1
    assert client._authorized.call_args.args[1].page_token == "next"


@pytest.mark.parametrize(
    ("record", "message"),
    [
        (ApiKey, api_key_pb2.ApiKey),
        (Balance, pb.Balance),
        (Mandate, checkout_pb2.Mandate),
        (MandateTerms, checkout_pb2.MandateTerms),
        (PaymentRequestView, checkout_pb2.PaymentRequest),
        (PaymentView, pb.Payment),
    ],
)
def test_no_amount_and_no_account_is_mistaken_for_another(record, message):
    values = {
        field.name: number if field.name.endswith("_minor") else f"u{number}@HDFC"
        for number, field in enumerate(fields(record), 1)
        if field.name.endswith(("_minor", "_account"))
    }
    found = record.from_proto(message(**values))
    assert {name: getattr(found, name) for name in values} == values
