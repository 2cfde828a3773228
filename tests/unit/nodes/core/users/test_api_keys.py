"""API keys: their text, their daily limit, and their scopes at a bank."""

from datetime import UTC

import pytest
from msgspec.structs import replace

from interbank.api_key_format import new_api_key, redact_api_keys, user_of_api_key
from interbank.v1 import access_pb2, api_key_pb2
from nodes.core.consent import TokenClaims, fingerprint, has_consent
from nodes.core.limits import Limiter
from nodes.core.models import Consent, Kind, MandateTerms, Period, Reason, Transaction
from nodes.core.roles import Role, Scope
from nodes.core.settlement import Windows
from nodes.core.totals import Totals
from nodes.core.users.api_keys import ACTIVE_KEYS_MAX, ApiKey, KeyStatus, add_key
from nodes.core.users.registry import User

PAYMENT = Transaction(bytes(16), "alice", "ICICI", "bob", "HDFC", 60, "INR", "", api_key_id="key_1")
USER = User("alice", Role.CUSTOMER, "password", "credentials")
OVER = Reason.API_KEY_LIMIT_EXCEEDED


def key(number, **fields):
    return ApiKey(f"{number:016x}", "till", (Scope.READ,), "credentials", 1, **fields)


def test_the_enums_have_the_values_of_the_wire():
    assert {f"SCOPE_{scope.name}": scope for scope in Scope} == dict(access_pb2.Scope.items()[1:])
    assert all(api_key_pb2.ApiKeyStatus.Value(f"API_KEY_STATUS_{each.name}") == each for each in KeyStatus)


@pytest.mark.parametrize("user", ["a", "web_shop.eu-1", "x" * 64])
def test_a_key_names_its_user_and_any_wrong_or_missing_character_is_noticed(user):
    secret = new_api_key(user)
    assert user_of_api_key(secret) == user
    assert redact_api_keys(f"/v1/{secret}/revoke {secret[:-20]}") == "/v1/ibk_***/revoke ibk_***"
    for at, character in enumerate(secret):
        for replacement in ("", "1" if character == "0" else "0"):
            with pytest.raises(ValueError, match="misspelled"):
                user_of_api_key(secret[:at] + replacement + secret[at + 1 :])


@pytest.mark.parametrize("scope", Scope)
@pytest.mark.parametrize(
    ("kind", "initiator", "needed"),
    [
        (Kind.PAYMENT, "", Scope.PAY),
        (Kind.AUTHORIZATION, "", Scope.PAY),
        (Kind.REFUND, "", Scope.REFUNDS),
        (Kind.CAPTURE, "bob", Scope.REFUNDS),
        (Kind.VOID, "bob", Scope.REFUNDS),
        (Kind.CHARGE, "bob", Scope.CHARGE),
        (Kind.MANDATE, "", None),
    ],
)
def test_the_token_of_a_key_consents_only_to_the_kinds_of_its_scope(kind, initiator, needed, scope):
    transaction = replace(PAYMENT, kind=kind, other_initiator=initiator)
    claims = TokenClaims(transaction.initiator, 0, 2, (scope,))
    assert has_consent(transaction, Consent("token", fingerprint(transaction), 1), claims) == (scope is needed)


@pytest.mark.parametrize("kind", [Kind.PAYMENT, Kind.AUTHORIZATION])
@pytest.mark.parametrize(
    "terms", [{"reference": (bytes(16), "bob")}, {"mandate_terms": MandateTerms(1, 1, Period.DAY, "UTC")}]
)
def test_only_a_session_consents_to_a_payment_request_or_a_mandate(kind, terms):
    transaction = replace(PAYMENT, kind=kind, **terms)
    consent = Consent("token", fingerprint(transaction), 1)
    assert has_consent(transaction, consent, TokenClaims("alice", 0, 2))
    assert not has_consent(transaction, consent, TokenClaims("alice", 0, 2, tuple(Scope)))


def test_the_daily_limit_counts_what_is_in_flight_paid_or_authorized_until_the_next_day():
    totals = Totals()
    totals.set_clock(1, UTC)
    limiter = Limiter(totals, Windows())
    limiter.api_keys = {"alice": {"key_1": 100, "key_2": 60}}
    assert not limiter.admit(PAYMENT)
    assert limiter.admit(PAYMENT) is OVER
    assert not limiter.admit(replace(PAYMENT, api_key_id="key_2"))
    assert not limiter.admit(replace(PAYMENT, api_key_id=""))
    assert limiter.admit(replace(PAYMENT, api_key_id="key_unknown")) is OVER
    limiter.release(PAYMENT)
    totals.add(PAYMENT)
    totals.add(replace(PAYMENT, kind=Kind.AUTHORIZATION, amount_minor=40))
    assert limiter.admit(replace(PAYMENT, amount_minor=1)) is OVER
    totals.set_clock(25 * 3600 * 1_000_000, UTC)
    assert not limiter.admit(replace(PAYMENT, amount_minor=100))


def test_a_record_stays_small_and_loses_no_active_key():
    keys = (key(0),)
    for number in range(1, 100):
        keys = add_key(keys, key(number, revoked_at_us=2))
    assert (len(keys), keys[0], keys[-1].digest) == (30, key(0), key(99).digest)
    assert add_key([*map(key, range(ACTIVE_KEYS_MAX))], key(100)) is None
