"""Verifies the logins that the gateway names behind payments; each is verified once, then cached.

A bank does not rely on the gateway's own check: it verifies the gateway's signature itself. A payment
therefore needs a login for which somebody gave a password, and no mistake in the gateway's handling of
payments can invent one. The keys come with the payments, on the stream that only the gateway can open.
"""

from collections.abc import Sequence
from functools import lru_cache

import jwt
from cryptography.hazmat.primitives.asymmetric import ec

from nodes.core.authorization import Grant
from nodes.core.soundness import Unsound
from nodes.security.signing_keys import key_id, public_key_from_pem
from nodes.security.tokens import LEEWAY_S, decode_token
from nodes.security.users import Role

_REMEMBERED_MAX = 10_000
_LOGIN_MAX = 4096
"""In characters; the gateway's own logins have some 600."""
_MICROSECONDS = 1_000_000


class Grants:
    """What a bank knows about logins at the gateway of ``cluster``."""

    def __init__(self, cluster: str) -> None:
        self._cluster = cluster
        self._pems: tuple[str, ...] = ()
        self._keys: dict[str, ec.EllipticCurvePublicKey] = {}
        self._remember = lru_cache(_REMEMBERED_MAX)(self._read)

    def use_keys(self, pems: Sequence[str]) -> None:
        """Replace the known keys; raises `Unsound` if one is invalid."""
        if tuple(pems) == self._pems:
            return
        try:
            self._keys = {key_id(key): key for key in map(public_key_from_pem, pems)}
        except ValueError as error:
            raise Unsound("token_keys: must be public keys on the curve P-256") from error
        self._pems = tuple(pems)
        self._remember.cache_clear()

    def find(self, login: str) -> Grant | None:
        """Return the content of a login; None if it is not genuine, or its user may not pay."""
        return self._remember(login) if len(login) <= _LOGIN_MAX else None

    def _read(self, login: str) -> Grant | None:
        try:
            claims = decode_token(login, self._cluster, self._keys)
        except jwt.PyJWTError:
            return None
        if claims.role != Role.CUSTOMER:
            return None
        begins, ends = claims.not_before - LEEWAY_S, claims.expires_at + LEEWAY_S
        return Grant(claims.user, begins * _MICROSECONDS, ends * _MICROSECONDS)
