"""With a real link or mandate, a call with one mistake is rejected, echoes no link, and changes nothing."""

from uuid import uuid4

import pytest

from interbank.v1 import checkout_pb2 as pb
from tests.integration.security.target import CODE

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

INVALID, DENIED, NOT_FOUND = CODE.INVALID_ARGUMENT, CODE.PERMISSION_DENIED, CODE.NOT_FOUND
MERCHANT, PAYER, STRANGER = "charlie", "alice", "bob"
TERMS = {"per_charge_minor": 5, "per_period_minor": 9, "period": pb.PERIOD_DAY}
ASKED = {"payee_account": "charlie@SBI", "amount_minor": 5, "currency": "INR", "payer": PAYER, "mandate": TERMS}


def call(target, user, method, fields):
    request = getattr(pb, f"{method}Request")(**fields)
    return target.call(f"CheckoutService/{method}", request, metadata=target.as_user(user))


def respond(target, user, method, fields):
    result = call(target, user, method, fields)
    assert result.code is CODE.OK, result
    return getattr(pb, f"{method}Response").FromString(result.responses[0])


@pytest.fixture(scope="module")
def valid(target):
    """Return the valid fields of each method, for an open request and an active mandate."""
    paid, request = (
        respond(target, MERCHANT, "CreatePaymentRequest", {"request_id": str(uuid4()), **ASKED}).payment_request
        for _ in range(2)
    )
    approval = {"payer_account": "alice@ICICI", "grants_mandate": True}
    granted = respond(target, PAYER, "Approve", {"payment_id": str(uuid4()), "link": paid.url, **approval})
    link, mandate = {"link": request.url}, {"mandate_id": granted.payment.mandate_id}
    return {
        "CreatePaymentRequest": {"request_id": str(uuid4()), **ASKED},
        **{method: {"request_id": request.request_id} for method in ("GetPaymentRequest", "CancelPaymentRequest")},
        "UndoSale": {"request_id": paid.request_id},
        "ListPaymentRequests": {},
        "ListMandates": {},
        "CheckLinks": {"links": [request.url]},
        **dict.fromkeys(("GetCheckout", "GetOwnCheckout"), link),
        **dict.fromkeys(("GetMandate", "RevokeMandate"), mandate),
        "Approve": {"payment_id": str(uuid4()), **link, **approval},
        "Charge": {"payment_id": str(uuid4()), "amount_minor": 5, **mandate},
    }


def guess(link):
    """Keep the id of the request, and change its secret."""
    return link[:-10] + ("B" if link[-10] == "A" else "A") + link[-9:]


ROWS = [
    ("CreatePaymentRequest", STRANGER, {"payee_account": "bob@HDFC"}, DENIED),
    ("CreatePaymentRequest", MERCHANT, {"payee_account": "bob@HDFC"}, DENIED),
    ("CreatePaymentRequest", MERCHANT, {"payee_account": "charlie@HDFC"}, INVALID),
    ("CreatePaymentRequest", MERCHANT, {"amount_minor": -5}, INVALID),
    ("CreatePaymentRequest", MERCHANT, {"description": "a\nb"}, INVALID),
    ("CreatePaymentRequest", MERCHANT, {"expires_in": {"seconds": 2**62}}, INVALID),
    ("CreatePaymentRequest", MERCHANT, {"return_url": "https://shop.example.evil.test/"}, INVALID),
    ("CreatePaymentRequest", MERCHANT, {"return_url": "https://shop.example@evil.test/"}, INVALID),
    ("CreatePaymentRequest", MERCHANT, {"return_url": "javascript://shop.example/%0Aalert(1)"}, INVALID),
    ("CreatePaymentRequest", MERCHANT, {"return_url": "//shop.example"}, INVALID),
    ("CreatePaymentRequest", MERCHANT, {"mandate": TERMS | {"per_charge_minor": 10}}, INVALID),
    ("CreatePaymentRequest", MERCHANT, {"mandate": TERMS | {"time_zone": "../../etc/passwd"}}, INVALID),
    ("CreatePaymentRequest", MERCHANT, {"metadata": {"": "x"}}, INVALID),
    ("GetPaymentRequest", PAYER, {}, NOT_FOUND),
    ("GetPaymentRequest", PAYER, {"user": MERCHANT}, DENIED),
    ("ListPaymentRequests", PAYER, {"user": MERCHANT}, DENIED),
    ("ListPaymentRequests", MERCHANT, {"page_token": "1; DROP TABLE x"}, INVALID),
    ("ListPaymentRequests", MERCHANT, {"status": 9}, INVALID),
    ("CancelPaymentRequest", PAYER, {}, NOT_FOUND),
    ("UndoSale", PAYER, {}, NOT_FOUND),
    *((method, PAYER, {"link": guess}, NOT_FOUND) for method in ("GetCheckout", "GetOwnCheckout", "Approve")),
    ("CheckLinks", PAYER, {"links": lambda links: links * 251}, INVALID),
    ("Approve", STRANGER, {}, DENIED),
    ("Approve", STRANGER, {"payer_account": "bob@ICICI"}, DENIED),
    ("Approve", MERCHANT, {}, DENIED),
    ("Approve", PAYER, {"grants_mandate": False}, INVALID),
    ("Charge", STRANGER, {}, NOT_FOUND),
    ("Charge", PAYER, {}, DENIED),
    ("Charge", MERCHANT, {"amount_minor": 0}, INVALID),
    ("Charge", MERCHANT, {"amount_minor": -5}, INVALID),
    ("Charge", MERCHANT, {"currency": "USD"}, INVALID),
    ("Charge", MERCHANT, {"mandate_id": "' OR 1=1 --"}, INVALID),
    ("GetMandate", STRANGER, {}, NOT_FOUND),
    ("GetMandate", STRANGER, {"user": PAYER}, DENIED),
    ("ListMandates", STRANGER, {"user": PAYER}, DENIED),
    ("RevokeMandate", STRANGER, {}, NOT_FOUND),
]


@pytest.mark.parametrize(("method", "user", "wrong", "code"), ROWS)
def test_a_wrong_call_is_rejected_and_changes_nothing(target, valid, method, user, wrong, code):
    fields = {name: value(valid[method][name]) if callable(value) else value for name, value in wrong.items()}
    before = target.state()
    result = call(target, user, method, valid[method] | fields)
    assert result.code is code, result
    assert valid["GetCheckout"]["link"][-9:] not in result.details
    assert target.state() == before


def test_the_calls_succeed_if_nothing_is_wrong_with_them(target, valid):
    """No mandate is revoked: its termination would change the state that other tests compare."""
    for method in sorted(valid.keys() - {"RevokeMandate"}):
        respond(target, PAYER if method == "Approve" else MERCHANT, method, valid[method])
