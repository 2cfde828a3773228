"""A bank accepts a prepare only with a token that the gateway signed for that customer."""

import time
from base64 import b64encode

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from nodes.bank.consent import TokenVerifier
from nodes.core.consent import fingerprint
from nodes.core.models import Consent
from nodes.core.roles import Role, Scope
from nodes.core.validation import ProtocolError
from nodes.security.signing_keys import RetiredKey, TokenKeys, public_key_to_pem
from nodes.security.tokens import TokenIssuer
from tests.support.prepares import altered, make_prepare

NOW = 1_800_000_000
KEY, OTHER = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))


PREPARE = make_prepare()


def issue(key=KEY, cluster="payments.test", role=Role.CUSTOMER):
    return TokenIssuer(TokenKeys(key), cluster).issue("alice", role, token_id="id", thumbprint="t", now=NOW)[0]


def ordered(token, at_s=NOW):
    consent = Consent(token, fingerprint(PREPARE.transaction), at_s * 1_000_000)
    return altered(PREPARE, consent=consent)


def trusting(*keys):
    verifier = TokenVerifier("payments.test")
    verifier.use_keys([public_key_to_pem(key.public_key()) for key in keys])
    return verifier


@pytest.mark.parametrize(("offset_s", "expected"), [(-6, False), (-5, True), (3605, True), (3606, False)])
def test_a_token_is_consent_during_its_lifetime_plus_a_leeway_for_clock_skew(offset_s, expected):
    assert trusting(KEY).has_consent(ordered(issue(), NOW + offset_s)) is expected


def test_a_prepare_without_consent_is_refused():
    assert not trusting(KEY).has_consent(PREPARE)


@pytest.mark.parametrize(
    "change",
    [{"payer": "bob"}, {"payee": "eve"}, {"amount_minor": 101}, {"kind": 2}, {"reference": (bytes(16), "bob")}],
)
def test_consent_covers_only_the_payment_that_was_ordered(change):
    assert not trusting(KEY).has_consent(altered(ordered(issue()), **change))


@pytest.mark.parametrize(
    "token",
    [
        "",
        "x.y.z",
        issue()[:-3] + "AAA",
        issue(OTHER),
        issue(cluster="other.test"),
        issue(role=Role.AUDITOR),
        issue(role=Role.OPERATOR),
    ],
    ids=[
        "none",
        "no token",
        "another signature",
        "another key",
        "another cluster",
        "an auditor's",
        "an operator's",
    ],
)
def test_any_other_token_is_rejected_every_time(token):
    verifier = trusting(KEY)
    assert [verifier.has_consent(ordered(token)) for _ in range(2)] == [False, False]


def test_no_token_is_accepted_before_a_key_is_known():
    assert not TokenVerifier("payments.test").has_consent(ordered(issue()))


def test_after_a_key_rotation_the_tokens_of_a_removed_key_are_rejected():
    verifier, prepares = trusting(KEY), (ordered(issue()), ordered(issue(OTHER)))
    for keys, expected in (((KEY,), [True, False]), ((KEY, OTHER), [True, True]), ((OTHER,), [False, True])):
        verifier.use_keys([public_key_to_pem(key.public_key()) for key in keys])
        assert list(map(verifier.has_consent, prepares)) == expected


def test_a_gateway_lists_the_keys_of_all_valid_tokens():
    issuer = TokenIssuer(TokenKeys(KEY), "payments.test")
    far_off, past = 2**35, 5
    issuer.use_keys(TokenKeys(OTHER, (RetiredKey(KEY.public_key(), far_off),)))
    assert set(issuer.public_keys()) == {public_key_to_pem(key.public_key()) for key in (KEY, OTHER)}
    issuer.use_keys(TokenKeys(OTHER, (RetiredKey(KEY.public_key(), past),)))
    assert issuer.public_keys() == [public_key_to_pem(OTHER.public_key())]


def test_a_payment_accepted_just_before_a_key_expired_is_not_declined_for_that():
    issuer = TokenIssuer(TokenKeys(KEY), "payments.test")
    issuer.use_keys(TokenKeys(OTHER, (RetiredKey(KEY.public_key(), int(time.time()) - 1),)))
    assert public_key_to_pem(KEY.public_key()) in issuer.public_keys()


def on_an_unknown_curve():
    """Return a key whose curve has an unknown identifier, as the fuzzer found it."""
    der = KEY.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    curve = bytes.fromhex("2a8648ce3d030107")
    assert curve in der
    changed = b64encode(der.replace(curve, bytes.fromhex("2a8648ce0a030007"))).decode()
    return f"-----BEGIN PUBLIC KEY-----\n{changed}\n-----END PUBLIC KEY-----\n"


def on_another_curve():
    key = ec.generate_private_key(ec.SECP384R1()).public_key()
    return key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()


@pytest.mark.parametrize("pem", ["", "x", on_an_unknown_curve(), on_another_curve()])
def test_a_key_of_another_type_is_refused_every_time(pem):
    verifier = TokenVerifier("payments.test")
    for _ in range(2):
        with pytest.raises(ProtocolError, match="token_keys"):
            verifier.use_keys([pem])


@pytest.mark.parametrize(
    ("scopes", "expected"), [((Scope.READ, Scope.PAY), True), ((Scope.READ, Scope.REFUNDS), False), ((), False)]
)
def test_the_token_of_an_api_key_is_consent_to_a_payment_only_with_the_scope_pay(scopes, expected):
    token = TokenIssuer(TokenKeys(KEY), "payments.test").api_key_bank_token(
        "alice", Role.CUSTOMER, scopes, NOW + 9
    )
    assert trusting(KEY).has_consent(ordered(token, NOW + 9)) is expected


def test_the_token_of_a_customer_whom_a_bank_has_enrolled_is_consent_only_at_that_bank():
    issuer, payment = TokenIssuer(TokenKeys(KEY), "payments.test"), PREPARE.transaction
    for bank, expected in (payment.payer_bank, True), (payment.payee_bank, False):
        token, _ = issuer.issue("alice", Role.CUSTOMER, token_id="id", thumbprint="t", now=NOW, bank=bank)
        of_key = issuer.api_key_bank_token("alice", Role.CUSTOMER, (Scope.PAY,), NOW, bank)
        for each in issuer.bank_token(issuer.verify(token, "t", NOW)), of_key:
            assert trusting(KEY).has_consent(ordered(each)) is expected
