"""A payment is authorized if its payer requested exactly these fields, with a token valid at that moment."""

import pytest

from nodes.core.authorization import PayerAuthorization, TokenClaims, fingerprint, is_authorized

FIELDS = (bytes(range(16)), "alice", "ICICI", "bob", "HDFC", 100, "INR")
FINGERPRINT = fingerprint(FIELDS)
CLAIMS = TokenClaims("alice", 1_000, 2_000)

CASES = {
    "as ordered": (CLAIMS, 1_500, FINGERPRINT, True),
    "at the first valid moment": (CLAIMS, 1_000, FINGERPRINT, True),
    "at the last valid moment": (CLAIMS, 2_000, FINGERPRINT, True),
    "token not yet valid": (CLAIMS, 999, FINGERPRINT, False),
    "token expired": (CLAIMS, 2_001, FINGERPRINT, False),
    "wrong fingerprint": (CLAIMS, 1_500, FINGERPRINT + 1, False),
    "no fingerprint": (CLAIMS, 1_500, 0, False),
    "another user's token": (CLAIMS._replace(user="bob"), 1_500, FINGERPRINT, False),
    "invalid token": (None, 1_500, FINGERPRINT, False),
}


def change(position, value):
    return (*FIELDS[:position], value, *FIELDS[position + 1 :])


@pytest.mark.parametrize(("claims", "accepted_at_us", "checksum", "expected"), CASES.values(), ids=CASES)
def test_a_payment_needs_its_own_fingerprint_and_a_valid_token_of_the_payer(
    claims, accepted_at_us, checksum, expected
):
    assert is_authorized(FIELDS, PayerAuthorization("token", checksum, accepted_at_us), claims) is expected


@pytest.mark.parametrize(
    "other",
    [
        change(0, bytes(16)),
        change(1, "alic"),
        change(2, "SBI"),
        change(3, "bo"),
        change(4, "SBI"),
        change(5, 101),
        change(6, "JPY"),
        (FIELDS[0], "alice", "ICICI", "bobHDFC", "", 100, "INR"),
    ],
)
def test_a_change_to_any_field_changes_the_fingerprint(other):
    assert fingerprint(other) != FINGERPRINT
