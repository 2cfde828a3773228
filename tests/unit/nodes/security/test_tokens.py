"""Only an unmodified, unexpired token is accepted, and only from the certificate that it is bound to."""

import hashlib
import hmac
import json
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from nodes.security.signing_keys import RetiredKey, TokenKeys
from nodes.security.tokens import AccessToken, TokenError, TokenIssuer
from tests.support.credentials import encode_part as encode
from tests.support.credentials import read_token as read
from tests.support.credentials import sign_token
from tests.support.timing import Clock

NOW = 1_800_000_000.0
SHELL, OTHER = "thumbprint-of-shell", "thumbprint-of-another"
KEY = ec.generate_private_key(ec.SECP256R1())
INVALID = "the token is not valid: log in again"


@pytest.fixture
def issuer() -> TokenIssuer:
    return TokenIssuer(TokenKeys(KEY), "payments.local")


def issue(issuer: TokenIssuer, user: str = "alice", now: float = NOW) -> str:
    return issuer.issue(user, 1, token_id="id-1", thumbprint=SHELL, now=now)[0]


def rejection(issuer: TokenIssuer, token: str, *, thumbprint: str = SHELL, now: float = NOW) -> str:
    with pytest.raises(TokenError) as caught:
        issuer.verify(token, thumbprint, now)
    return str(caught.value)


def forge(header: Any, claims: Any, key: ec.EllipticCurvePrivateKey = KEY) -> str:
    """Sign any header and claims with ES256, with our own key unless another is given."""
    return sign_token(header, claims, key)


# -- a valid token ----------------------------------------------------------


def test_an_issued_token_is_accepted(issuer: TokenIssuer) -> None:
    token, expires_at = issuer.issue("alice", 1, token_id="id-1", thumbprint=SHELL, now=NOW + 0.7)
    assert expires_at == NOW + 3600
    assert issuer.verify(token, SHELL, NOW + 1) == AccessToken(
        "alice", 1, "id-1", SHELL, NOW, expires_at, issuer.key_id
    )


def test_a_token_contains_every_claim_that_is_checked(issuer: TokenIssuer) -> None:
    header, claims = read(issue(issuer))
    assert header == {"alg": "ES256", "typ": "at+jwt", "kid": header["kid"]}
    assert claims == {
        "iss": "spiffe://payments.local/gateway",
        "aud": "payments.local",
        "sub": "alice",
        "role": 1,
        "iat": NOW,
        "nbf": NOW,
        "exp": NOW + 3600,
        "jti": "id-1",
        "cnf": {"x5t#S256": SHELL},
    }


def test_the_key_id_is_the_rfc_7638_thumbprint_of_the_public_key(issuer: TokenIssuer) -> None:
    public = json.loads(jwt.algorithms.ECAlgorithm.to_jwk(KEY.public_key()))
    required = {name: public[name] for name in ("crv", "kty", "x", "y")}
    expected = encode(hashlib.sha256(json.dumps(required, separators=(",", ":")).encode()).digest())
    assert read(issue(issuer))[0]["kid"] == expected


def test_a_token_that_a_test_signs_with_the_right_key_and_claims_is_accepted(issuer: TokenIssuer) -> None:
    token = forge(*read(issue(issuer)))
    assert issuer.verify(token, SHELL, NOW).user == "alice"


# -- time and certificate, on first use and when cached -------------------


@pytest.mark.parametrize("is_cached", [False, True])
def test_an_expired_token_is_rejected(issuer: TokenIssuer, is_cached: bool) -> None:
    token = issue(issuer)
    if is_cached:
        issuer.verify(token, SHELL, NOW + 3599)
    assert rejection(issuer, token, now=NOW + 3600) == "the token has expired: log in again"


@pytest.mark.parametrize("is_cached", [False, True])
def test_a_token_used_with_another_certificate_is_rejected(issuer: TokenIssuer, is_cached: bool) -> None:
    token = issue(issuer)
    if is_cached:
        issuer.verify(token, SHELL, NOW)
    assert "issued to another certificate" in rejection(issuer, token, thumbprint=OTHER)
    assert issuer.verify(token, SHELL, NOW).user == "alice"


def test_a_clock_set_back_by_up_to_five_seconds_is_tolerated(issuer: TokenIssuer) -> None:
    assert issuer.verify(issue(issuer), SHELL, NOW - 5).user == "alice"
    assert rejection(issuer, issue(issuer, "bob"), now=NOW - 6) == INVALID


# -- attacks on the signature and the header (A20) ----------------------------


def test_alg_none_is_rejected(issuer: TokenIssuer) -> None:
    header, claims = read(issue(issuer))
    for alg in ("none", "None", "NONE", ""):
        assert rejection(issuer, f"{encode(header | {'alg': alg})}.{encode(claims)}.") == INVALID


@pytest.mark.parametrize("form", [PublicFormat.SubjectPublicKeyInfo, "kid"])
def test_hs256_keyed_with_public_data_is_rejected(issuer: TokenIssuer, form: Any) -> None:
    header, claims = read(issue(issuer))
    secret = header["kid"].encode() if form == "kid" else KEY.public_key().public_bytes(Encoding.PEM, form)
    signed = f"{encode(header | {'alg': 'HS256'})}.{encode(claims)}"
    signature = hmac.digest(secret, signed.encode(), "sha256")
    assert rejection(issuer, f"{signed}.{encode(signature)}") == INVALID


def test_a_token_of_another_key_is_rejected_under_our_key_id_and_its_own(issuer: TokenIssuer) -> None:
    other = ec.generate_private_key(ec.SECP256R1())
    assert rejection(issuer, forge(*read(issue(issuer)), other)) == INVALID
    assert rejection(issuer, issue(TokenIssuer(TokenKeys(other), "payments.local"))) == INVALID


def test_a_truncated_token_is_rejected(issuer: TokenIssuer) -> None:
    token = issue(issuer)
    for length in range(len(token)):
        assert rejection(issuer, token[:length]) == INVALID


def test_a_token_with_any_character_changed_is_rejected(issuer: TokenIssuer) -> None:
    token = issue(issuer)
    for at, character in enumerate(token):
        changed = "A" if character != "A" else "B"
        assert rejection(issuer, token[:at] + changed + token[at + 1 :]) == INVALID


@pytest.mark.parametrize("token", ["", ".", "..", "...", "é.é.é", "\ud800", "a b c", "x" * 100_000, "[" * 2000])
def test_a_malformed_token_is_rejected(issuer: TokenIssuer, token: str) -> None:
    assert rejection(issuer, token) == INVALID


@pytest.mark.parametrize(
    "deep", [b"[" * 1200, b'{"a":' * 300, b"9" * 1400, b"\xff\xfe", b"null", b'"x"', b"[]", b"7"]
)
def test_a_header_or_claims_that_are_not_an_object_are_rejected(issuer: TokenIssuer, deep: bytes) -> None:
    header, claims = read(issue(issuer))
    assert rejection(issuer, forge(deep, claims)) == INVALID
    assert rejection(issuer, forge(header, deep)) == INVALID


@pytest.mark.parametrize(
    "change",
    [
        {"kid": "another"},
        {"kid": ""},
        {"kid": None},
        {"kid": 7},
        {"kid": ["x"]},
        {"kid": "../../certs/gateway/token.key"},
        {"kid": "' OR 1=1 --"},
        {"jku": "https://evil.example/keys"},
        {"x5u": "https://evil.example/certificate"},
        {"x5c": ["MIIB"]},
        {"jwk": json.loads(jwt.algorithms.ECAlgorithm.to_jwk(KEY.public_key()))},
        {"crit": ["exp"], "exp": 1},
        {"crit": ["b64"], "b64": True},
        {"crit": ["b64"], "b64": False},
        {"crit": []},
        {"crit": "exp"},
        {"b64": False},
        {"zip": "DEF"},
        {"cty": "JWT"},
        {"typ": "JWT"},
        {"typ": "AT+JWT"},
        {"typ": "application/at+jwt"},
        {"typ": None},
        {"alg": "ES384"},
        {"alg": "es256"},
        {"alg": ["ES256"]},
        {"alg": None},
    ],
)
def test_any_other_header_is_rejected_even_with_a_valid_signature(
    issuer: TokenIssuer, change: dict[str, Any]
) -> None:
    header, claims = read(issue(issuer))
    assert rejection(issuer, forge(header | change, claims)) == INVALID


@pytest.mark.parametrize("name", ["alg", "typ", "kid"])
def test_a_header_without_a_required_field_is_rejected(issuer: TokenIssuer, name: str) -> None:
    header, claims = read(issue(issuer))
    del header[name]
    assert rejection(issuer, forge(header, claims)) == INVALID


# -- claims, with a valid signature (A20) -------------------------------------


@pytest.mark.parametrize("name", ["iss", "aud", "sub", "role", "iat", "nbf", "exp", "jti", "cnf"])
def test_each_claim_is_required(issuer: TokenIssuer, name: str) -> None:
    header, claims = read(issue(issuer))
    del claims[name]
    assert rejection(issuer, forge(header, claims)) == INVALID
    assert rejection(issuer, forge(header, claims | {name: None})) == INVALID


@pytest.mark.parametrize(
    "change",
    [
        {"iss": "spiffe://other.local/gateway"},
        {"iss": "spiffe://payments.local/bank/HDFC"},
        {"iss": ["spiffe://payments.local/gateway"]},
        {"iss": 7},
        {"aud": "HDFC"},
        {"aud": "spiffe://payments.local/bank/HDFC"},
        {"aud": ["payments.local"]},
        {"aud": ["payments.local", "other.local"]},
        {"aud": {}},
        {"sub": ""},
        {"sub": "Alice"},
        {"sub": "alice@HDFC"},
        {"sub": 7},
        {"sub": ["alice"]},
        {"role": 0},
        {"role": 4},
        {"role": "1"},
        {"role": True},
        {"role": 1.0},
        {"role": [1]},
        {"jti": ""},
        {"jti": 7},
        {"iat": str(int(NOW))},
        {"iat": NOW + 0.5},
        {"iat": True},
        {"iat": NOW + 6},
        {"iat": int(NOW) + 6},
        {"nbf": str(int(NOW))},
        {"nbf": int(NOW) + 6},
        {"nbf": float("nan")},
        {"exp": str(int(NOW) + 60)},
        {"exp": int(NOW) + 3601},
        {"exp": 10**30},
        {"exp": float("inf")},
        {"exp": float("nan")},
        {"exp": int(NOW)},
        {"exp": int(NOW) - 1},
        {"iat": int(NOW) - 7200, "nbf": int(NOW) - 7200},
        {"cnf": SHELL},
        {"cnf": {}},
        {"cnf": {"x5t#S256": None}},
        {"cnf": {"x5t#S256": [SHELL]}},
        {"cnf": {"x5t": SHELL}},
        {"cnf": {"x5t#S256": SHELL, "jwk": {}}},
    ],
)
def test_a_wrong_claim_is_rejected_even_with_a_valid_signature(
    issuer: TokenIssuer, change: dict[str, Any]
) -> None:
    header, claims = read(issue(issuer))
    claims = {name: int(value) if isinstance(value, float) else value for name, value in claims.items()}
    assert rejection(issuer, forge(header, claims | change)) == INVALID


def test_a_token_of_another_cluster_with_the_same_key_is_rejected(issuer: TokenIssuer) -> None:
    assert rejection(issuer, issue(TokenIssuer(TokenKeys(KEY), "other.local"))) == INVALID


# -- key rotation --------------------------------------------------------------

NEXT_KEY = ec.generate_private_key(ec.SECP256R1())
ROTATED = TokenKeys(NEXT_KEY, (RetiredKey(KEY.public_key(), int(NOW) + 60),))


def test_after_a_rotation_the_new_key_signs_and_tokens_of_the_old_one_are_valid(issuer: TokenIssuer) -> None:
    old = issue(issuer)
    before = issuer.key_id
    issuer.use_keys(ROTATED)
    new = issue(issuer)
    assert read(old)[0]["kid"] == before != read(new)[0]["kid"] == issuer.key_id
    for token in (old, new):
        assert issuer.verify(token, SHELL, NOW).user == "alice"


@pytest.mark.parametrize("is_known", [False, True], ids=["not yet seen", "seen before"])
def test_an_expired_key_is_rejected_whatever_the_token_says(issuer: TokenIssuer, is_known: bool) -> None:
    old = issue(issuer)
    issuer.use_keys(ROTATED)
    if is_known:
        issuer.verify(old, SHELL, NOW)
    issuer.use_keys(TokenKeys(NEXT_KEY, (RetiredKey(KEY.public_key(), int(NOW)),)))
    assert rejection(issuer, old) == INVALID
    issuer.use_keys(TokenKeys(NEXT_KEY, ()))
    assert rejection(issuer, old) == INVALID


def test_a_token_that_begins_in_the_future_is_rejected_even_if_cached(issuer: TokenIssuer) -> None:
    """The clock went back: banks would reject the token, and its payments would be declined."""
    token = issue(issuer)
    issuer.verify(token, SHELL, NOW)
    assert rejection(issuer, token, now=NOW - 3600) == INVALID


def test_a_token_ends_with_the_key_that_signed_it(issuer: TokenIssuer) -> None:
    old = issue(issuer)
    issuer.use_keys(ROTATED)
    ends_at = int(NOW) + 60
    assert issuer.verify(old, SHELL, NOW).expires_at == ends_at
    with pytest.raises(TokenError, match="has expired"):
        issuer.verify(old, SHELL, ends_at)


def test_a_retired_key_does_not_replace_the_signing_key(issuer: TokenIssuer) -> None:
    issuer.use_keys(TokenKeys(KEY, (RetiredKey(KEY.public_key(), 5),)))
    assert issuer.verify(issue(issuer), SHELL, NOW).user == "alice"


def test_banks_still_receive_a_dropped_key_while_its_payments_may_be_in_flight(clock: Clock) -> None:
    issuer = TokenIssuer(TokenKeys(KEY), "payments.local", clock=clock)
    [old] = issuer.public_keys()
    token = issue(issuer)
    for later_s, is_sent in ((0, True), (59, True), (61, False)):
        clock.now_s = NOW + later_s
        issuer.use_keys(TokenKeys(NEXT_KEY))
        assert (old in issuer.public_keys()) is is_sent
        assert rejection(issuer, token, now=clock.now_s) == INVALID
