"""Tokens: ES256 JWTs that the gateway issues at login and accepts in calls, bound to a certificate.

A token is an access token of RFC 9068, restricted as in RFC 8725: there is one algorithm;
``typ`` is ``at+jwt``; a header has alg, typ and kid and nothing else, so that no token can
bring its own key (jwk, jku, x5u) or demand an extension (crit); ``kid`` only selects among the
keys known here; every claim must be present and of its type; the lifetime is capped whatever
the token says. ``cnf`` binds it to the certificate that logged in (RFC 8705): a stolen token
is worthless without that certificate's key.

    iss  spiffe://<cluster>/gateway     iat, nbf, exp  whole seconds since 1970
    aud  <cluster>                      jti            the token's id, for revoking it
    sub  the user                       cnf            {"x5t#S256": <thumbprint>}
    role as in interbank.v1.Role

Verifying a signature costs about 70 us, so accepted tokens are cached; what can change for them, the
time and the calling certificate, is checked on each use. A retired key (`nodes.security.signing_keys`)
is accepted for an hour and a minute, by which time everything it signed has expired. After that it
is refused, even if its file is still there.
"""

import math
import time
from collections import OrderedDict
from typing import NoReturn

import grpc
import jwt

from interbank.names import Identity, PeerKind
from nodes.rpc.context import Principal
from nodes.rpc.errors import RpcError
from nodes.security.signing_keys import TokenKeys, key_id, public_key_to_pem
from nodes.security.tokens import ALGORITHM, LEEWAY_S, LIFETIME_S_MAX, TYPE, decode_token

_REMEMBERED_MAX = 4096
_UNDER_WAY_S = 60
"""How long banks accept a retired key after its end, for payments accepted before that and still on their way."""
_Known = tuple[Principal, str, int]
"""A login, the thumbprint that its token is bound to, and the start of its validity."""


class TokenIssuer:
    """Issues and verifies tokens."""

    def __init__(self, keys: TokenKeys, cluster: str) -> None:
        self._public_pems: dict[str, float] = {}
        """Each key that banks may need, and until when its tokens are accepted here."""
        self.use_keys(keys)
        self._issuer = Identity(cluster, PeerKind.GATEWAY).uri
        self._cluster = cluster

    def use_keys(self, keys: TokenKeys) -> None:
        """Sign with another key from now on; tokens signed with a retired key stay valid until its end."""
        self._key = keys.signs
        self.key_id = key_id(keys.signs.public_key())
        self._known_keys = {key_id(key): (key, float(until)) for key, until in keys.retired}
        self._known_keys[self.key_id] = keys.signs.public_key(), math.inf
        # A key that is simply gone ends now, but payments that were accepted with it are still on their way.
        self._public_pems = {pem: min(self._public_pems[pem], time.time()) for pem in self.public_keys()}
        self._public_pems |= {public_key_to_pem(key): until for key, until in self._known_keys.values()}
        # The cache does not record which key signed a token, so every token is verified again.
        self._remembered: OrderedDict[str, _Known] = OrderedDict()

    def public_keys(self) -> list[str]:
        """Return the keys of all logins behind payments in flight, as PEM; banks verify logins with them."""
        now = time.time()
        return [pem for pem, until in self._public_pems.items() if until + _UNDER_WAY_S > now]

    def issue(self, user: str, role: int, *, token_id: str, thumbprint: str, now: float) -> tuple[str, float]:
        """Return a token for a user who calls with the certificate ``thumbprint``, and when it expires."""
        issued_at = int(now)
        expires_at = issued_at + LIFETIME_S_MAX
        claims = {
            "iss": self._issuer,
            "aud": self._cluster,
            "sub": user,
            "role": int(role),
            "iat": issued_at,
            "nbf": issued_at,
            "exp": expires_at,
            "jti": token_id,
            "cnf": {"x5t#S256": thumbprint},
        }
        headers = {"typ": TYPE, "kid": self.key_id}
        return jwt.encode(claims, self._key, ALGORITHM, headers), float(expires_at)

    def verify(self, token: str, thumbprint: str, now: float) -> Principal:
        """Return the login of a token; raises `RpcError` (UNAUTHENTICATED) and nothing else.

        Does not check whether the login was ended: the caller looks that up.
        """
        login, bound_to, begins_at = self._remembered.get(token) or self._read(token, now)
        if begins_at > now + LEEWAY_S:
            _refuse_invalid()  # banks would reject it, too, and decline its payments for good
        if login.expires_at <= now:
            refuse_token("the token has expired: log in again", login.user)
        if bound_to != thumbprint:
            refuse_token("the token was issued to another certificate: log in with this one", login.user)
        self._remembered[token] = login, bound_to, begins_at
        self._remembered.move_to_end(token)
        if len(self._remembered) > _REMEMBERED_MAX:
            self._remembered.popitem(last=False)
        return login

    def _read(self, token: str, now: float) -> _Known:
        keys = {name: key for name, (key, until) in self._known_keys.items() if until > now}
        try:
            claims = decode_token(token, self._cluster, keys)
        except jwt.PyJWTError:
            _refuse_invalid()
        # Capped at the end of the key: a login is cached, and stays valid while a stream does.
        expires_at = min(float(claims.expires_at), self._known_keys[claims.signed_by][1])
        return Principal(claims.user, claims.role, claims.token_id, expires_at), claims.bound_to, claims.begins_at


def refuse_token(message: str, user: str = "") -> NoReturn:
    """Refuse the call that carried a token, which was issued to ``user``."""
    raise RpcError(grpc.StatusCode.UNAUTHENTICATED, message, about=user) from None


def _refuse_invalid() -> NoReturn:
    # Only a forger would profit from knowing which check failed.
    refuse_token("the token is not valid: log in again")
