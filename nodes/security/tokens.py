"""Reads a login's token, for those that know the keys that may have signed it: the gateway and every bank.

A token is an access token (RFC 9068), validated as RFC 8725 advises. `nodes.gateway.auth.tokens` lists its
contents.
"""

from collections.abc import Container, Mapping
from typing import Any, NamedTuple

import jwt
from cryptography.hazmat.primitives.asymmetric import ec
from jwt.types import Options

from interbank.names import Identity, PeerKind, is_user_name
from nodes.security.users import Role

ALGORITHM = "ES256"
TYPE = "at+jwt"
LIFETIME_S_MAX = 3600
LEEWAY_S = 5
"""How far two clocks may differ, or how far one may have been set back since a token was issued."""
_TOKEN_LENGTH_MAX = 2048
_READING: Options = {
    "require": ["iss", "aud", "sub", "role", "iat", "nbf", "exp", "jti", "cnf"],
    "strict_aud": True,
    # The caller compares the times, by its own clock.
    "verify_exp": False,
    "verify_iat": False,
    "verify_nbf": False,
}


class Claims(NamedTuple):
    """The contents of a genuine token. Times are in whole seconds since 1970."""

    user: str
    role: int
    token_id: str
    bound_to: str
    begins_at: int
    expires_at: int
    signed_by: str
    """The name of the key."""


def decode_token(token: str, cluster: str, keys: Mapping[str, ec.EllipticCurvePublicKey]) -> Claims:
    """Return the claims of a token of ``cluster`` signed by one of the named ``keys``; raises `jwt.PyJWTError`.

    The caller must check whether the token is valid now, and for whom.
    """
    if len(token) > _TOKEN_LENGTH_MAX or not token.isascii():
        raise jwt.InvalidTokenError
    issuer = Identity(cluster, PeerKind.GATEWAY).uri
    signed_by = _find_key(jwt.get_unverified_header(token), keys)
    claims = jwt.decode(token, keys[signed_by], [ALGORITHM], _READING, audience=cluster, issuer=issuer)
    return _read_claims(claims, signed_by)


def _find_key(header: Mapping[str, Any], keys: Container[str]) -> str:
    name = header.get("kid", "")
    if name not in keys or header != {"alg": ALGORITHM, "typ": TYPE, "kid": name}:
        raise jwt.InvalidTokenError
    return str(name)


def _read_claims(claims: Mapping[str, Any], signed_by: str) -> Claims:
    user, role, token_id = claims["sub"], claims["role"], claims["jti"]
    times = claims["iat"], claims["nbf"], claims["exp"]
    is_sound = (
        is_user_name(user)
        and type(role) is int
        and role in list(Role)
        and isinstance(token_id, str)
        and token_id != ""
        and all(type(time) is int for time in times)
        and 0 < claims["exp"] - claims["iat"] <= LIFETIME_S_MAX
    )
    binding = claims["cnf"]
    bound_to = binding.get("x5t#S256") if isinstance(binding, dict) and len(binding) == 1 else None
    if not is_sound or not isinstance(bound_to, str):
        raise jwt.InvalidTokenError
    return Claims(user, role, token_id, bound_to, max(times[:2]), claims["exp"], signed_by)
