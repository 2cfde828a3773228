"""The JWTs that the gateway issues: access tokens for clients, and bank tokens that identify a caller to banks.

Tokens follow RFC 9068, with the restrictions of RFC 8725. The only algorithm is ES256. The header contains only
``alg``, ``typ`` and ``kid``, so a token cannot supply its own key or require an extension. All of the claims below
are required, and the lifetime is capped. ``cnf`` binds the token to the client certificate that was used to log in
(RFC 8705), so a stolen token is useless without that certificate's private key. For the console, the thumbprint is
replaced by a name that covers all of its valid certificates (`nodes.rpc.context.Caller.binding`).

    iss   spiffe://<cluster>/gateway     iat, nbf, exp  Unix time, in whole seconds
    aud   <cluster>                      jti            the ID of the session
    sub   the user                       cnf            {"x5t#S256": <certificate thumbprint>}
    role  as in interbank.v1.Role

A bank never receives an access token. Instead, it receives a *bank token* with the same format, user, role and
lifetime. A bank token identifies no session and no certificate, so the gateway never accepts it from a caller. The
bank token for an operator's request has the subject ``@operator``, which is not a valid user name. The bank token
for an API key has an additional claim, ``scope``, which lists the key's scopes, separated by spaces. An API key
has no access token.

If a customer was enrolled by a bank, all of the customer's tokens contain the claim ``bank`` with that bank's
name.

An *approval token* is an access token with the claim ``approval``, which restricts it to the methods that the
approval page needs.
"""

import math
from collections.abc import Callable, Mapping
from functools import lru_cache
from hashlib import sha256
from typing import NamedTuple

import jwt
from cachetools import LRUCache
from cryptography.hazmat.primitives.asymmetric import ec
from jwt.types import Options

from interbank.names import Identity, PeerKind, is_bank_name, is_user_name
from nodes.common.clock import clock
from nodes.core.models import BY_OPERATOR
from nodes.core.roles import Role, Scope
from nodes.security.signing_keys import TokenKeys, key_id, public_key_to_pem

LIFETIME_S_MAX = 3600
LEEWAY_S = 5
"""The tolerated clock skew."""

_OPERATOR_LIFETIME_S = 60
_API_KEY_RENEWAL_S = LIFETIME_S_MAX // 2
_SCOPES = {scope.name.lower(): scope for scope in Scope}
_UNBOUND = "none"
"""The session and the certificate of a bank token. No session ID and no thumbprint is this short."""
_ALGORITHM = "ES256"
_TYPE = "at+jwt"
_LENGTH_MAX = 2048
_CACHED_MAX = 4096
_IN_FLIGHT_S = 60
"""How long banks still receive an expired key, for payments that the gateway accepted before it expired."""
_DECODE_OPTIONS: Options = {
    "require": ["iss", "aud", "sub", "role", "iat", "nbf", "exp", "jti", "cnf"],
    "strict_aud": True,
    # Decoded tokens are cached, so the caller checks the times on each use.
    "verify_exp": False,
    "verify_iat": False,
    "verify_nbf": False,
}
_INVALID = "the token is not valid: log in again"
"""Does not say which check failed, since that would help only a forger."""


class AccessToken(NamedTuple):
    """The claims of a token with a valid signature. Times are Unix times."""

    user: str
    role: int
    token_id: str
    thumbprint: str
    not_before: int
    expires_at: int
    key_id: str
    scopes: tuple[Scope, ...] | None = None
    bank: str = ""
    is_for_approval: bool = False


class TokenError(Exception):
    """A token was rejected. The message is safe to return, and ``user`` is set if the signature was valid."""

    def __init__(self, message: str, user: str = "") -> None:
        super().__init__(message)
        self.user = user


def decode_token(token: str, cluster: str, keys: Mapping[str, ec.EllipticCurvePublicKey]) -> AccessToken:
    """Verify the signature and the format of a token for ``cluster``, and return its claims.

    ``keys`` contains the public keys by key ID. Raises `jwt.PyJWTError` if the token is invalid. The caller must
    check the validity period and the certificate binding.
    """
    if len(token) > _LENGTH_MAX or not token.isascii():
        raise jwt.InvalidTokenError
    header = jwt.get_unverified_header(token)
    kid = header.get("kid", "")
    if kid not in keys or header != {"alg": _ALGORITHM, "typ": _TYPE, "kid": kid}:
        raise jwt.InvalidTokenError
    key = jwt.Key.load(keys[kid], _ALGORITHM)
    claims = jwt.decode(token, key, [_ALGORITHM], _DECODE_OPTIONS, audience=cluster, issuer=_issuer(cluster))
    binding = claims["cnf"]
    thumbprint = binding.get("x5t#S256") if isinstance(binding, dict) and len(binding) == 1 else None
    is_valid = (
        all(type(claims[name]) is str for name in ("sub", "jti"))
        and all(type(claims[name]) is int for name in ("role", "iat", "nbf", "exp"))
        and (is_user_name(claims["sub"]) or claims["sub"] == BY_OPERATOR)
        and claims["role"] in list(Role)
        and claims["jti"] != ""
        and ("bank" not in claims or (type(claims["bank"]) is str and is_bank_name(claims["bank"])))
        and 0 < claims["exp"] - claims["iat"] <= LIFETIME_S_MAX
    )
    if not is_valid or not isinstance(thumbprint, str):
        raise jwt.InvalidTokenError
    not_before = max(claims["iat"], claims["nbf"])
    scopes = _parse_scopes(claims["scope"]) if "scope" in claims else None
    return AccessToken(
        claims["sub"],
        claims["role"],
        claims["jti"],
        thumbprint,
        not_before,
        claims["exp"],
        kid,
        scopes,
        claims.get("bank", ""),
        "approval" in claims,
    )


def _parse_scopes(claim: object) -> tuple[Scope, ...]:
    """Leave out a scope of a later release, which allows nothing here."""
    if not isinstance(claim, str):
        raise jwt.InvalidTokenError
    return tuple(_SCOPES[name] for name in claim.split() if name in _SCOPES)


def digest_token(token: str) -> bytes:
    """Return the key under which a cache stores what it knows about a token, so that no cache holds the token."""
    return sha256(token.encode(errors="surrogatepass")).digest()


class TokenIssuer:
    """Issues and verifies the gateway's tokens.

    ``clock`` returns Unix time, and is used to decide which public keys the banks still need. Verifying a
    signature takes about 70 microseconds, so accepted tokens are cached.
    """

    def __init__(self, keys: TokenKeys, cluster: str, *, clock: Callable[[], float] = clock.now_s) -> None:
        self._cluster = cluster
        self._clock = clock
        self._cache: LRUCache[bytes, AccessToken] = LRUCache(_CACHED_MAX)
        self._bank_tokens = lru_cache(_CACHED_MAX)(self._sign)
        self._published: dict[str, float] = {}
        """The PEM of each key that banks may need, and when the key expires."""
        self.use_keys(keys)

    def use_keys(self, keys: TokenKeys) -> None:
        """Replace the keys. Tokens that were signed by a retired key stay valid until that key expires."""
        self._signing_key = jwt.Key.load(keys.signing_key, _ALGORITHM)
        self.key_id = key_id(keys.signing_key.public_key())
        self._keys = {key_id(key): (key, float(until)) for key, until in keys.retired}
        self._keys[self.key_id] = keys.signing_key.public_key(), math.inf
        # A key that was dropped without being retired expires now, but payments in flight still need it.
        self._published = {pem: min(self._published[pem], self._clock()) for pem in self.public_keys()}
        self._published |= {public_key_to_pem(key): until for key, until in self._keys.values()}
        self._cache.clear()
        self._bank_tokens.cache_clear()

    def public_keys(self) -> list[str]:
        """Return the PEM of every key that banks need to verify the tokens of payments in flight."""
        now = self._clock()
        return [pem for pem, until in self._published.items() if until + _IN_FLIGHT_S > now]

    def issue(  # noqa: PLR0913 - one for each claim
        self,
        user: str,
        role: int,
        *,
        token_id: str,
        thumbprint: str,
        now: float,
        bank: str = "",
        is_for_approval: bool = False,
    ) -> tuple[str, float]:
        """Return a token that is bound to the certificate with ``thumbprint``, and the Unix time of its expiry."""
        expires_at = int(now) + LIFETIME_S_MAX
        token = self._sign(
            user, role, int(now), expires_at, token_id, thumbprint, bank=bank, is_for_approval=is_for_approval
        )
        return token, expires_at

    def bank_token(self, claims: AccessToken) -> str:
        """Return the token that banks receive in place of the verified access token with these ``claims``."""
        return self._bank_tokens(
            claims.user, claims.role, claims.not_before, claims.expires_at, _UNBOUND, _UNBOUND, bank=claims.bank
        )

    def api_key_bank_token(
        self, user: str, role: int, scopes: tuple[Scope, ...], now: float, bank: str = ""
    ) -> str:
        """Return the bank token for an API key. A new token is signed every half hour."""
        issued_at = int(now) // _API_KEY_RENEWAL_S * _API_KEY_RENEWAL_S
        return self._bank_tokens(
            user, role, issued_at, issued_at + LIFETIME_S_MAX, _UNBOUND, _UNBOUND, scopes, bank
        )

    def operator_bank_token(self, now: float) -> str:
        """Return the token that banks receive with a request that an operator makes at the Unix time ``now``."""
        return self._sign(
            BY_OPERATOR, Role.OPERATOR, int(now), int(now) + _OPERATOR_LIFETIME_S, _UNBOUND, _UNBOUND
        )

    def _sign(  # noqa: PLR0913, PLR0917 - one for each claim
        self,
        user: str,
        role: int,
        issued_at: int,
        expires_at: int,
        token_id: str,
        thumbprint: str,
        scopes: tuple[Scope, ...] | None = None,
        bank: str = "",
        is_for_approval: bool = False,
    ) -> str:
        claims = {
            "iss": _issuer(self._cluster),
            "aud": self._cluster,
            "sub": user,
            "role": int(role),
            "iat": issued_at,
            "nbf": issued_at,
            "exp": expires_at,
            "jti": token_id,
            "cnf": {"x5t#S256": thumbprint},
        }
        if scopes is not None:
            claims["scope"] = " ".join(scope.name.lower() for scope in scopes)
        if bank:
            claims["bank"] = bank
        if is_for_approval:
            claims["approval"] = True
        return jwt.encode(claims, self._signing_key, _ALGORITHM, {"typ": _TYPE, "kid": self.key_id})

    def verify(self, token: str, thumbprint: str, now: float) -> AccessToken:
        """Return the claims of a token that is valid ``now`` for the certificate with ``thumbprint``.

        Raises `TokenError`. The caller must check that the session has not ended.
        """
        cached = self._cache.get(digest := digest_token(token))
        claims = cached or self._decode(token, now)
        if claims.not_before > now + LEEWAY_S:
            raise TokenError(_INVALID)  # banks would reject it too, and its payments would be declined
        if claims.expires_at <= now:
            raise TokenError("the token has expired: log in again", claims.user)
        if claims.thumbprint != thumbprint:
            raise TokenError(
                "the token was issued to another certificate: log in again with the certificate that you are"
                " using",
                claims.user,
            )
        if cached is None:
            self._cache[digest] = claims
        return claims

    def _decode(self, token: str, now: float) -> AccessToken:
        keys = {kid: key for kid, (key, until) in self._keys.items() if until > now}
        try:
            claims = decode_token(token, self._cluster, keys)
        except jwt.PyJWTError:
            raise TokenError(_INVALID) from None
        # The result is cached, so it must expire with its key.
        _, key_expires_at = self._keys[claims.key_id]
        return claims._replace(expires_at=int(min(claims.expires_at, key_expires_at)))


def _issuer(cluster: str) -> str:
    return Identity(cluster, PeerKind.GATEWAY).uri
