"""The bank's check that the initiator consented to a transaction. The check fails closed.

A bank does not rely on the gateway's access control. It verifies the signature of the initiator's token itself,
and compares the prepare request with the transaction that was ordered (`nodes.core.consent`). A payment therefore
requires a token that was obtained by logging in or with an API key, and a bug in the gateway's payment path cannot
produce such a token. The public keys that verify tokens arrive on the Transact stream, which only the gateway can
open.
"""

from collections.abc import Sequence
from functools import lru_cache

import jwt
from cryptography.hazmat.primitives.asymmetric import ec

from nodes.core.consent import TokenClaims, has_consent
from nodes.core.models import BY_OPERATOR, Prepare
from nodes.core.roles import Role
from nodes.core.validation import ProtocolError
from nodes.security.signing_keys import key_id, public_key_from_pem
from nodes.security.tokens import LEEWAY_S, decode_token

_CACHED_TOKENS_MAX = 10_000
_US_PER_S = 1_000_000


class TokenVerifier:
    """Checks the consent in prepare requests, using the tokens that were issued for ``cluster``.

    Results are cached, so the signature of each token is verified only once.
    """

    def __init__(self, cluster: str) -> None:
        self._cluster = cluster
        self._pems: tuple[str, ...] = ()
        self._keys: dict[str, ec.EllipticCurvePublicKey] = {}
        self._verify = lru_cache(_CACHED_TOKENS_MAX)(self._decode)

    def use_keys(self, pems: Sequence[str]) -> None:
        """Replace the gateway's public keys. Raises `ProtocolError` if a key is invalid."""
        if tuple(pems) == self._pems:
            return
        try:
            self._keys = {key_id(key): key for key in map(public_key_from_pem, pems)}
        except ValueError as error:
            raise ProtocolError("token_keys: must be public keys on the curve P-256") from error
        self._pems = tuple(pems)
        self._verify.cache_clear()

    def has_consent(self, prepare: Prepare) -> bool:
        """Return whether the initiator ordered exactly this transaction, and did so with a valid token."""
        consent = prepare.consent
        if consent is None:
            return False
        return has_consent(prepare.transaction, consent, self._verify(consent.token))

    def _decode(self, token: str) -> TokenClaims | None:
        """Return the claims of a token, or None if it is not genuine or belongs to no customer or operator."""
        try:
            claims = decode_token(token, self._cluster, self._keys)
        except jwt.PyJWTError:
            return None
        if claims.role != Role.CUSTOMER and claims.user != BY_OPERATOR:
            return None
        not_before_s, expires_at_s = claims.not_before - LEEWAY_S, claims.expires_at + LEEWAY_S
        period_us = not_before_s * _US_PER_S, expires_at_s * _US_PER_S
        return TokenClaims(claims.user, *period_us, claims.scopes, claims.bank)
