"""The bank's check that the payer authorized a payment. It fails closed.

A bank does not rely on the gateway's access control. It verifies the signature of the payer's token itself,
and compares the prepare with what the payer requested (`nodes.core.authorization`). A payment therefore
needs a token that somebody obtained with a password, and no bug in the gateway's payment path can produce
one. The public keys arrive on the Transact stream, which only the gateway can open.
"""

from collections.abc import Sequence
from functools import lru_cache

import jwt
from cryptography.hazmat.primitives.asymmetric import ec

from nodes.core.authorization import TokenClaims, is_authorized
from nodes.core.models import BY_OPERATOR, Prepare
from nodes.core.validation import ProtocolError
from nodes.security.signing_keys import key_id, public_key_from_pem
from nodes.security.tokens import LEEWAY_S, decode_token
from nodes.security.users import Role

_CACHED_TOKENS_MAX = 10_000
_US_PER_S = 1_000_000


class TokenVerifier:
    """Authorizes prepares with the tokens of ``cluster``. It verifies each token once, and caches the result."""

    def __init__(self, cluster: str) -> None:
        self._cluster = cluster
        self._pems: tuple[str, ...] = ()
        self._keys: dict[str, ec.EllipticCurvePublicKey] = {}
        self._verify = lru_cache(_CACHED_TOKENS_MAX)(self._decode)

    def use_keys(self, pems: Sequence[str]) -> None:
        """Replace the gateway's public keys. Raises `ProtocolError` if one is invalid."""
        if tuple(pems) == self._pems:
            return
        try:
            self._keys = {key_id(key): key for key in map(public_key_from_pem, pems)}
        except ValueError as error:
            raise ProtocolError("token_keys: must be public keys on the curve P-256") from error
        self._pems = tuple(pems)
        self._verify.cache_clear()

    def authorize(self, prepare: Prepare) -> bool:
        """Return whether its initiator ordered exactly this payment, with a valid token."""
        authorization = prepare.authorization
        if authorization is None:
            return False
        return is_authorized(prepare.payment, authorization, self._verify(authorization.token))

    def _decode(self, token: str) -> TokenClaims | None:
        """Return the claims of a token, or None if it is not genuine or its user may not pay."""
        try:
            claims = decode_token(token, self._cluster, self._keys)
        except jwt.PyJWTError:
            return None
        if claims.role != Role.CUSTOMER and claims.user != BY_OPERATOR:
            return None
        not_before_s, expires_at_s = claims.not_before - LEEWAY_S, claims.expires_at + LEEWAY_S
        return TokenClaims(claims.user, not_before_s * _US_PER_S, expires_at_s * _US_PER_S)
