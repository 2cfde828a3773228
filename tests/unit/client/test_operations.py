"""The limits and safeguards that a caller passes reach the gateway, and the gateway's amounts reach the caller."""

from contextlib import suppress
from dataclasses import fields
from datetime import UTC, datetime, timedelta

import pytest

from interbank import (
    ActiveSession,
    ApiKey,
    Balance,
    Checkout,
    Mandate,
    MandateTerms,
    PaymentOrder,
    PaymentRequestView,
    PaymentView,
    PermissionDenied,
)
from interbank.v1 import api_key_pb2, checkout_pb2, file_pb2
from interbank.v1 import payment_pb2 as pb
from tests.support.client_samples import ACCOUNTS, ID, assert_sent, client_with, last_request

MINUTE, LIMITS = timedelta(minutes=1), {"per_charge_minor": 1, "per_period_minor": 2}


def distinct_values(record, message):
    """Return a different value for each amount, time and text that a record shares with its message."""
    values = {}
    for field in message.DESCRIPTOR.fields:
        if field.name.endswith("_minor"):
            values[field.name] = field.number
        elif field.name.endswith("_at"):
            values[field.name] = datetime.fromtimestamp(field.number, UTC)
        elif field.type == field.TYPE_STRING:
            values[field.name] = (field.name,) if field.is_repeated else field.name
        elif field.name == "metadata":
            values[field.name] = {"order": "17"}
    return {field.name: values[field.name] for field in fields(record) if field.name in values}


def test_a_payment_request_keeps_its_payer_its_deadline_and_the_limits_of_its_mandate():
    client = client_with(checkout_pb2.CreatePaymentRequestResponse())
    same = {"amount_minor": 5, "currency": "INR", "payer": "al", "return_url": "https://a", "expires_in": MINUTE}
    terms = LIMITS | {"ends_at": datetime(2030, 1, 1, tzinfo=UTC)}
    mandate = MandateTerms(**terms, period="week")
    client.create_payment_request("bob@HDFC", idempotency_key=ID, capture="manual", mandate=mandate, **same)
    assert last_request(client) == checkout_pb2.CreatePaymentRequestRequest(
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
    assert last_request(client) == api_key_pb2.CreateApiKeyRequest(scopes=["SCOPE_PAY"], **same)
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
    assert last_request(client).page_token == "next"


@pytest.mark.parametrize(
    ("record", "message"),
    [
        (ActiveSession, pb.Session),
        (ApiKey, api_key_pb2.ApiKey),
        (Balance, pb.Balance),
        (Mandate, checkout_pb2.Mandate),
        (MandateTerms, checkout_pb2.MandateTerms),
        (PaymentRequestView, checkout_pb2.PaymentRequest),
        (PaymentView, pb.Payment),
    ],
)
def test_no_field_is_lost_or_mistaken_for_another(record, message):
    values = distinct_values(record, message)
    found = record.from_proto(message(**values))
    assert {name: getattr(found, name) for name in values} == values


@pytest.mark.slow
def test_a_payer_learns_all_that_a_link_asks_for():
    values = distinct_values(Checkout, checkout_pb2.Checkout)
    response = checkout_pb2.GetOwnCheckoutResponse(
        checkout=values | {"is_manual_capture": True}, is_for_another_payer=True
    )
    found = client_with(response).checkout("link", as_payer=True)
    assert found == Checkout(**values, status="", capture="manual", mandate=None, is_for_another_payer=True)


ORDER = {"amount_minor": 5, "currency": "INR", "idempotency_key": "k", "memo": "m", "metadata": {"a": "b"}}
SCOPE = {"time_zone": "Asia/Tokyo", "bank": "SBI", "user": "bob"}


@pytest.mark.parametrize(
    ("method", "arguments", "options"),
    [
        ("pay", ACCOUNTS, ORDER | {"end_to_end_id": "e", "creditor_reference": "RF18"}),
        ("authorize", ACCOUNTS, ORDER),
        ("refund", [ID], ORDER),
        ("capture", [ID], ORDER),
        ("charge", [ID], ORDER | {"end_to_end_id": "e"}),
        ("payment", [ID], {"user": "bob", "payer": "al"}),
        ("mandate", [ID], {"user": "bob"}),
        ("history", [], {"user": "bob"}),
        ("payment_requests", [], {"user": "bob", "end_to_end_id": "e"}),
        ("events", [], {"after": "c", "user": "bob", "types": ["refund.committed"]}),
        ("statements", [], SCOPE),
        ("export_statements", [], SCOPE),
    ],
)
@pytest.mark.slow
def test_every_option_reaches_the_gateway(method, arguments, options):
    client = client_with(PermissionDenied("no"))
    with suppress(PermissionDenied):
        list(getattr(client, method)(*arguments, **options))
    assert_sent(client, **options)


@pytest.mark.slow
def test_an_auditor_follows_the_feed_of_another_user():
    client = client_with(PermissionDenied("no"))
    with pytest.raises(PermissionDenied):
        next(client.events("c", follow=True, user="bob"))
    assert_sent(client, after="c", user="bob")


@pytest.mark.slow
def test_a_repeated_request_says_so_keeps_its_time_zone_and_can_be_refunded():
    created = checkout_pb2.CreatePaymentRequestResponse(payment_request={"request_id": ID}, replayed=True)
    client = client_with(created, pb.RefundResponse(payment={"outcome": pb.OUTCOME_COMMITTED}))
    terms = MandateTerms(**LIMITS, period="day", time_zone="Asia/Tokyo")
    request = client.create_payment_request("bob@HDFC", "1", "INR", mandate=terms)
    assert (request.replayed, last_request(client).mandate.time_zone) == (True, "Asia/Tokyo")
    client.refund(request)
    assert_sent(client, request_id=ID, original_id="")
