"""A compromised gateway, with its own certificate and key, sends banks payments that no payer authorized."""

import time

import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from interbank.v1 import bank_pb2, payment_pb2
from tests.integration.security.target import NO, vote_on
from tests.support.prepares import altered, make_prepare

pytestmark = [pytest.mark.slow, pytest.mark.cluster]
HOUR_US = 3_600_000_000


YES = bank_pb2.VOTE_KIND_YES, payment_pb2.DECLINE_REASON_UNSPECIFIED

UNAUTHORIZED = [
    ("no token", lambda target: make_prepare()),
    ("another amount", lambda target: altered(target.with_consent(make_prepare()), amount_minor=101)),
    (
        "accepted after the token expired",
        lambda target: target.with_consent(make_prepare(), accepted_at_us=time.time_ns() // 1000 + 2 * HOUR_US),
    ),
]


@pytest.mark.parametrize("bank", ["ICICI", "HDFC"])
@pytest.mark.parametrize("make", [pytest.param(make, id=name) for name, make in UNAUTHORIZED])
def test_each_bank_votes_no_on_a_payment_that_nobody_authorized(target, make, bank):
    before = target.state()
    assert vote_on(target, bank, make(target)) == NO
    assert target.state() == before


@pytest.mark.parametrize("bank", ["ICICI", "HDFC"])
def test_each_bank_votes_yes_on_a_payment_that_was_authorized(target, bank):
    assert vote_on(target, bank, target.with_consent(make_prepare())) == YES


def test_a_token_is_checked_only_with_the_keys_that_the_gateway_sent_last(target):
    prepare = target.with_consent(make_prepare())
    stranger = ec.generate_private_key(ec.SECP256R1())
    assert vote_on(target, "ICICI", prepare, keys=[stranger]) == NO
    # Only the current keys count, so that a retired key is gone for good.
    assert vote_on(target, "ICICI", target.with_consent(make_prepare())) == YES
