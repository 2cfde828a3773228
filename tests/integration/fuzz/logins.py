"""Valid enrolments, logins and ID tokens for the fuzzer, and a provider that needs no network."""

import json
import random
import time
from collections.abc import Mapping
from contextlib import suppress
from functools import cache
from urllib.parse import parse_qsl, urlsplit

import jwt
from cryptography.hazmat.primitives.asymmetric import ec
from jwt.algorithms import ECAlgorithm
from jwt.utils import base64url_encode

from interbank.v1 import admin_pb2, customer_pb2, oidc_pb2
from nodes.core.users.enrolment import enrol
from nodes.core.users.providers import Provider
from nodes.core.users.registry import ProviderIdentity
from nodes.security.id_tokens import verify_id_token

PROVIDER = Provider("HDFC", "https://id.example", "payments")
CUSTOMER = enrol("carol", ProviderIdentity("HDFC", PROVIDER.issuer, "1"), None)
REMOVE = customer_pb2.RemoveCustomerRequest(name="carol", reason="why")
RELINK = customer_pb2.RelinkCustomersRequest(
    customers=[{"name": "carol", "old_subject": "0", "subject": "1"}], reason="why"
)
CHECK = admin_pb2.CheckProviderRequest(
    provider={"name": "HDFC", "issuer": PROVIDER.issuer, "client_id": "payments", "scopes": ["email"]},
    redirect_uris=["https://pay.example/login/HDFC/callback"],
)
BEGIN = oidc_pb2.BeginLoginRequest(provider="HDFC", redirect_uri="https://pay.example/login/HDFC/callback")
_PRIVATE_KEY = ec.derive_private_key(2**200 + 1, ec.SECP256R1())
_JWK = {**ECAlgorithm.to_jwk(_PRIVATE_KEY.public_key(), as_dict=True), "kid": "a", "use": "sig"}


def _claims(nonce: str, now: float) -> dict[str, object]:
    times = {"iat": now, "auth_time": now, "exp": now + 60}
    return {"iss": PROVIDER.issuer, "aud": [PROVIDER.client_id], "sub": "1", "nonce": nonce, **times}


HEADER, CLAIMS, KEY = map(json.dumps, ({"alg": "ES256", "kid": "a", "typ": "JWT"}, _claims("n", 1000), _JWK))


def enrol_customers(rng: random.Random) -> customer_pb2.EnrolCustomersRequest:
    number = rng.randrange(10**6)
    customer = {"name": rng.choice(["alice", "carol", f"user{number}", f"user{number}"]), "subject": str(number)}
    return customer_pb2.EnrolCustomersRequest(customers=[customer], reason="why")


def complete_login(begun: oidc_pb2.BeginLoginResponse) -> oidc_pb2.CompleteLoginRequest:
    """Return a valid request. Its code is the nonce, which `respond` puts into the token."""
    asked = dict(parse_qsl(urlsplit(begun.authorization_url).query))
    fields = {"code": asked["nonce"], "state": asked["state"], "issuer": PROVIDER.issuer}
    return oidc_pb2.CompleteLoginRequest(
        provider=BEGIN.provider, redirect_uri=BEGIN.redirect_uri, ticket=begun.ticket, **fields
    )


async def respond(
    _: object, url: str, form: Mapping[str, str] | None = None, *__: object, **___: object
) -> tuple[int, bytes]:
    """Take the place of `ProviderClient._request`. One document serves for every URL."""
    document = dict.fromkeys(("issuer", "authorization_endpoint", "token_endpoint", "jwks_uri"), PROVIDER.issuer)
    token = jwt.encode(_claims(form["code"], time.time()), jwt.Key.load(_PRIVATE_KEY, "ES256")) if form else ""
    return 200, json.dumps({**document, "keys": [_JWK], "id_token": token}).encode()


def verify_header(text: str) -> None:
    _verify(_sign(text, CLAIMS), _JWK)


def verify_claims(text: str) -> None:
    _verify(_sign(HEADER, text), _JWK)


def verify_key(text: str) -> None:
    key = None
    with suppress(ValueError, RecursionError):
        key = json.loads(text)
    _verify(_valid_token(), key if isinstance(key, dict) else {})


@cache
def _valid_token() -> str:
    return _sign(HEADER, CLAIMS)


def _sign(header: str, claims: str) -> str:
    signed = b".".join(base64url_encode(each.encode()) for each in (header, claims))
    return b".".join(
        [signed, base64url_encode(ECAlgorithm(ECAlgorithm.SHA256).sign(signed, _PRIVATE_KEY))]
    ).decode()


def _verify(token: str, key: Mapping[str, object]) -> None:
    verify_id_token(token, PROVIDER, [key], nonce="n", since=1000, now=1000)
