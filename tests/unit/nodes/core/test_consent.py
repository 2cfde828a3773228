"""A payment is authorized if its payer requested exactly these fields, with a token valid at that moment."""

import pytest
from msgspec.structs import replace

from nodes.core.consent import TokenClaims, fingerprint, has_consent
from nodes.core.models import BY_OPERATOR, Consent, Kind, Transaction

PAYMENT = Transaction(
    bytes(range(16)), "alice", "ICICI", "bob", "HDFC", 100, "INR", "rent", reference=(bytes(16), "bob")
)
FINGERPRINT = fingerprint(PAYMENT)
CLAIMS = TokenClaims("alice", 1_000, 2_000)

CASES = {
    "as ordered": (CLAIMS, 1_500, FINGERPRINT, True),
    "at the first valid moment": (CLAIMS, 1_000, FINGERPRINT, True),
    "at the last valid moment": (CLAIMS, 2_000, FINGERPRINT, True),
    "token not yet valid": (CLAIMS, 999, FINGERPRINT, False),
    "token expired": (CLAIMS, 2_001, FINGERPRINT, False),
    "wrong fingerprint": (CLAIMS, 1_500, FINGERPRINT + 1, False),
    "no fingerprint": (CLAIMS, 1_500, 0, False),
    "another user's token": (replace(CLAIMS, user="bob"), 1_500, FINGERPRINT, False),
    "invalid token": (None, 1_500, FINGERPRINT, False),
}


@pytest.mark.parametrize(("claims", "accepted_at_us", "checksum", "expected"), CASES.values(), ids=CASES)
def test_a_payment_needs_its_own_fingerprint_and_a_valid_token_of_the_payer(
    claims, accepted_at_us, checksum, expected
):
    assert has_consent(PAYMENT, Consent("token", checksum, accepted_at_us), claims) is expected


@pytest.mark.parametrize(
    "changed",
    [
        {"payment_id": bytes(16)},
        {"payer": "alic"},
        {"payer_bank": "SBI"},
        {"payee": "bo"},
        {"payee_bank": "SBI"},
        {"amount_minor": 101},
        {"currency": "JPY"},
        {"kind": 2},
        {"reference": None},
        {"other_initiator": "bob"},
        {"expires_at_us": 1},
        {"reference": (b"x" * 16, "bob")},
        {"reference": (bytes(16), "eve")},
        {"payee": "bobHDFC", "payee_bank": ""},
    ],
)
def test_a_change_to_any_field_that_banks_receive_changes_the_fingerprint(changed):
    assert fingerprint(replace(PAYMENT, **changed)) != FINGERPRINT


def test_a_bank_computes_the_same_fingerprint_without_the_memo():
    assert fingerprint(replace(PAYMENT, memo="")) == FINGERPRINT


MAY_ORDER = {
    Kind.PAYMENT: {""},
    Kind.REFUND: {"", "@operator"},
    Kind.AUTHORIZATION: {""},
    Kind.CAPTURE: {"bob"},
    Kind.VOID: {"bob", "@operator"},
    Kind.EXPIRY: {"@gateway"},
    Kind.MANDATE: {""},
    Kind.CHARGE: {"bob"},
    Kind.TERMINATION: {"@gateway"},
    **{kind: set() for kind in (Kind.REQUEST, Kind.CANCELLATION, Kind.REQUEST_EXPIRY, Kind.REVOCATION)},
}


@pytest.mark.parametrize("kind", Kind)
@pytest.mark.parametrize("initiator", ["", "alice", "bob", "eve", "@operator", "@gateway"])
@pytest.mark.parametrize("user", ["alice", "bob", "eve", "@operator"])
def test_each_kind_needs_the_token_of_somebody_who_may_order_it(kind, initiator, user):
    payment = replace(PAYMENT, kind=kind, other_initiator=initiator)
    evidence = Consent("token", fingerprint(payment), 1_500)
    has_token = user == (initiator or "alice") or initiator == "@gateway"
    expected = has_token and initiator in MAY_ORDER.get(kind, {"@operator"})
    assert has_consent(payment, evidence, replace(CLAIMS, user=user)) is expected


def test_the_fingerprint_never_changes():
    """A gateway and a bank of different releases must agree on it."""
    capture = Transaction(
        bytes(range(16)),
        "alice",
        "ICICI",
        "bob",
        "HDFC",
        100,
        "INR",
        "",
        Kind.CAPTURE,
        (bytes(16), "alice"),
        "bob",
        7,
    )
    assert fingerprint(capture) == 1832686968
    assert FINGERPRINT == 4286492437


def test_a_kind_without_a_rule_is_not_given_to_the_operator():
    unknown = replace(PAYMENT, kind=max(Kind) + 1, other_initiator=BY_OPERATOR)
    evidence = Consent("token", fingerprint(unknown), 1_500)
    with pytest.raises(KeyError):
        has_consent(unknown, evidence, replace(CLAIMS, user=BY_OPERATOR))
