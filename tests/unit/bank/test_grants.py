"""Which logins a bank accepts: those that the gateway signed for a customer, and no others."""

import time
from base64 import b64encode

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from nodes.bank.authorization import TokenVerifier
from nodes.core.authorization import TokenClaims
from nodes.core.validation import ProtocolError
from nodes.security.signing_keys import RetiredKey, TokenKeys, public_key_to_pem
from nodes.security.tokens import TokenIssuer
from nodes.security.users import Role

NOW = 1_800_000_000
KEY, OTHER = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))


def give(key=KEY, cluster="payments.test", role=Role.CUSTOMER):
    return TokenIssuer(TokenKeys(key), cluster).issue("alice", role, token_id="id", thumbprint="t", now=NOW)[0]


def knowing(*keys):
    grants = TokenVerifier("payments.test")
    grants.use_keys([public_key_to_pem(key.public_key()) for key in keys])
    return grants


def test_a_login_is_valid_from_start_to_end_and_a_little_longer_because_clocks_differ():
    assert knowing(KEY).find(give()) == TokenClaims("alice", (NOW - 5) * 1_000_000, (NOW + 3605) * 1_000_000)


@pytest.mark.parametrize(
    "login",
    [
        "",
        "x.y.z",
        give()[:-3] + "AAA",
        give(OTHER),
        give(cluster="other.test"),
        give(role=Role.AUDITOR),
        give(role=Role.OPERATOR),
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
def test_any_other_login_is_refused_however_often_it_is_shown(login):
    grants = knowing(KEY)
    assert [grants.find(login), grants.find(login)] == [None, None]


def test_no_login_is_accepted_before_a_key_is_known():
    assert TokenVerifier("payments.test").find(give()) is None


def test_after_a_key_rollover_the_logins_of_a_forgotten_key_are_refused():
    grants, old, new = knowing(KEY), give(), give(OTHER)
    assert (grants.find(old) is None, grants.find(new) is None) == (False, True)
    grants.use_keys([public_key_to_pem(key.public_key()) for key in (KEY, OTHER)])
    assert None not in (grants.find(old), grants.find(new))
    grants.use_keys([public_key_to_pem(OTHER.public_key())])
    assert (grants.find(old) is None, grants.find(new) is None) == (True, False)


def test_an_invalid_key_is_refused():
    with pytest.raises(ValueError, match=r"."):
        TokenVerifier("payments.test").use_keys(["x"])


def test_a_gateway_lists_the_keys_of_all_valid_logins():
    issuer = TokenIssuer(TokenKeys(KEY), "payments.test")
    far_off, past = 2**35, 5
    issuer.use_keys(TokenKeys(OTHER, (RetiredKey(KEY.public_key(), far_off),)))
    assert set(issuer.public_keys()) == {public_key_to_pem(key.public_key()) for key in (KEY, OTHER)}
    issuer.use_keys(TokenKeys(OTHER, (RetiredKey(KEY.public_key(), past),)))
    assert issuer.public_keys() == [public_key_to_pem(OTHER.public_key())]


def test_a_payment_taken_just_before_a_key_expired_is_not_declined_for_that():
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
    grants = TokenVerifier("payments.test")
    for _ in range(2):
        with pytest.raises(ProtocolError, match="token_keys"):
            grants.use_keys([pem])
