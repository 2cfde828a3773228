"""The verification of an OpenID provider's ID token.

The algorithms are fixed and asymmetric, and the key comes only from the provider's published set. Unlike with the
gateway's own tokens, an error says which check failed: the token came straight from the provider, whose
administrator must be able to find the mistake. No error repeats anything that the provider wrote.

Source: OpenID Connect Core 1.0, section 3.1.3.7; RFC 8725.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

import jwt
from msgspec import json

from nodes.core.providers import Provider, is_identifier

ALGORITHMS = ("RS256", "PS256", "ES256", "EdDSA")
CLOCK_SKEW_S = 30
_KEY_TYPES = {
    "RS256": ("RSA", None),
    "PS256": ("RSA", None),
    "ES256": ("EC", "P-256"),
    "EdDSA": ("OKP", "Ed25519"),
}
_PUBLIC_MEMBERS = "kty", "crv", "n", "e", "x", "y"
_LENGTH_MAX = 16 * 1024
_RSA_BITS = range(2048, 8193)
_RSA_EXPONENT_MAX = 2**32
_CANDIDATES_MAX = 4
"""With the two limits above, it bounds the time for which a provider's keys can occupy the event loop."""


class IdTokenError(Exception):
    """An ID token is refused. The message completes "the ID token ...", and is safe to show."""


class UnknownKey(IdTokenError):
    """None of the keys has signed the token. The provider may have rotated them."""


def verify_id_token(
    token: str, provider: Provider, keys: Sequence[Mapping[str, Any]], *, nonce: str, since: float, now: float
) -> str:
    """Return the subject of a token for the login with ``nonce``, which began at the Unix time ``since``.

    ``keys`` are the members of the provider's JWK Set. Raises `IdTokenError`.
    """
    claims = _verify_signature(token, keys)
    audience, subject = claims.get("aud"), claims.get("sub")
    expires_at, issued_at, logged_in_at = (_time(claims.get(name)) for name in ("exp", "iat", "auth_time"))
    checks = (
        (claims.get("iss") == provider.issuer, "is from another issuer"),
        (audience in (provider.client_id, [provider.client_id]), "is for another client"),
        (claims.get("azp", provider.client_id) == provider.client_id, "was issued to another client"),
        (expires_at > now - CLOCK_SKEW_S, "has expired"),
        (
            issued_at <= now + CLOCK_SKEW_S and _time(claims.get("nbf", 0)) <= now + CLOCK_SKEW_S,
            "is not valid yet",
        ),
        (claims.get("nonce") == nonce, "belongs to another login"),
        (since - CLOCK_SKEW_S <= logged_in_at <= now + CLOCK_SKEW_S, "does not show that you have just logged in"),
        (isinstance(subject, str) and is_identifier(subject), "has no valid subject"),
    )
    for holds, problem in checks:
        if not holds:
            raise IdTokenError(problem)
    return str(subject)


def _time(claim: object) -> float:
    """Return NaN for anything but a number, so that every comparison fails."""
    return claim if isinstance(claim, int | float) and not isinstance(claim, bool) else math.nan


def _verify_signature(token: str, keys: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    try:
        if len(token) > _LENGTH_MAX or not token.isascii():
            raise IdTokenError("is malformed")
        header = jwt.get_unverified_header(token)
        if (algorithm := header.get("alg")) not in ALGORITHMS:
            raise IdTokenError(f"is not signed with {', '.join(ALGORITHMS[:-1])} or {ALGORITHMS[-1]}")
        candidates = [each for each in keys if _may_have_signed(each, header)][:_CANDIDATES_MAX]
        for key in filter(None, (_load_key(each, algorithm) for each in candidates)):
            try:
                return json.decode(jwt.PyJWS().decode(token, key, [algorithm]), type=dict[str, Any])
            except jwt.InvalidSignatureError:
                continue
    except (jwt.PyJWTError, ValueError, RecursionError):
        raise IdTokenError("is malformed") from None
    raise UnknownKey("is not signed with a key of the provider")


def _may_have_signed(key: Mapping[str, Any], header: Mapping[str, Any]) -> bool:
    return (
        (key.get("kty"), key.get("crv")) == _KEY_TYPES[header["alg"]]
        and key.get("alg", header["alg"]) == header["alg"]
        and key.get("use", "sig") == "sig"
        and header.get("kid") in (None, key.get("kid"))
    )


def _load_key(members: Mapping[str, Any], algorithm: str) -> jwt.PyJWK | None:
    """Return None for a key that is invalid, weak or slow. Loading a private one would take seconds."""
    try:
        key = jwt.PyJWK({name: members[name] for name in _PUBLIC_MEMBERS if name in members}, algorithm)
    except (jwt.PyJWTError, ValueError, TypeError):
        return None
    if key.key_type == "RSA" and (
        key.key.key_size not in _RSA_BITS or key.key.public_numbers().e > _RSA_EXPONENT_MAX
    ):
        return None
    return key
