"""Callers write an absent value as null, as an empty string or, in PHP, as an empty array."""

import pytest
from pydantic import TypeAdapter, ValidationError

from nodes.http_api import api_keys, schemas, webhooks

PAYMENT = {"payer_account": "alice@ICICI", "payee_account": "bob@HDFC", "amount_minor": "100", "currency": "INR"}
CHARGE = {"mandate": "ID", "amount_minor": "100"}
REQUIRED_MEMBERS = {
    schemas.PaymentOrder: PAYMENT,
    schemas.ChargeRequest: CHARGE,
    schemas.AuthorizationRequest: PAYMENT,
    schemas.RefundRequest: {},
    schemas.NewPaymentRequest: {},
    schemas.NewMandateTerms: {"per_charge_minor": "1", "per_period_minor": "1", "period": "day"},
    schemas.ApprovalRequest: {"url": "link", "payer_account": "alice@ICICI"},
    schemas.SessionRequest: {"user": "alice", "password": "alice123"},
    api_keys.ApiKeyRequest: {"password": "alice123", "name": "shop", "scopes": ["read"]},
    webhooks.WebhookEndpointRequest: {"url": "https://shop.example"},
}


@pytest.mark.parametrize("empty", [None, "", []], ids=repr)
@pytest.mark.parametrize("model", REQUIRED_MEMBERS, ids=lambda model: model.__name__)
def test_an_empty_optional_member_counts_as_absent_unless_it_is_an_amount(model, empty):
    required = REQUIRED_MEMBERS[model]
    for name in model.model_fields.keys() - required.keys():
        if name.endswith("_minor"):
            with pytest.raises(ValidationError, match=name):
                model.model_validate(required | {name: empty})
        else:
            assert model.model_validate(required | {name: empty}) == model.model_validate(required)


@pytest.mark.parametrize(
    "body", [{"amount": None}, {"expires_in": 0}, {"return_url": False}, {"mandate": {}}], ids=str
)
def test_a_misspelled_member_and_a_value_that_is_merely_false_are_still_errors(body):
    with pytest.raises(ValidationError, match=next(iter(body))):
        schemas.NewPaymentRequest.model_validate(body)


def test_one_class_for_payments_and_charges_can_send_the_other_members_as_null():
    parse = TypeAdapter(schemas.PaymentOrCharge).validate_python
    assert parse(PAYMENT | {"mandate": None}) == schemas.PaymentOrder(**PAYMENT)
    assert parse(CHARGE | {"payer_account": None, "payee_account": None}) == schemas.ChargeRequest(**CHARGE)


def test_an_empty_value_in_an_update_clears_the_member():
    update = webhooks.WebhookEndpointUpdate.model_validate({"description": "", "event_types": [], "url": None})
    assert (update.description, update.event_types, update.url) == ("", [], None)
