"""The session cookie and the CSRF token, neither of which can be made from a token without a key of the console.

The cookie is the token, signed by the replica that served the login, with that replica's certificate. Any replica
can verify it, so they share no secret. It survives a restart and a renewal, but not that certificate's revocation.

The console's cookie is SameSite=Strict, so a browser withholds it when it follows a shop's link. The approval page
therefore has a second, Lax cookie. A login to the console sets both, and one on that page only the second.
"""

import hashlib
import hmac
from base64 import urlsafe_b64decode, urlsafe_b64encode
from typing import Literal, NamedTuple

from fastapi import Request, Response
from google.protobuf.message import DecodeError

from interbank import Unauthenticated
from interbank.tls import Tls
from interbank.v1.certificate_pb2 import Proof
from nodes.security.proofs import prove, verify_proof
from nodes.security.tokens import LIFETIME_S_MAX

APPROVAL_PATH = "/pay/"


class Cookie(NamedTuple):
    """An access token, and the console's signature of it, which only the browser keeps."""

    token: str
    proof: Proof

    @property
    def csrf_token(self) -> str:
        """The value that each form of the session must have."""
        return hmac.digest(self.proof.signature, b"console csrf", "sha256").hex()


def write_cookie(request: Request, response: Response, tls: Tls, token: str, page: str) -> Cookie:
    """Give the browser ``token`` in a signed cookie, after a login on the page with the path ``page``."""
    proof = prove(tls, _statement(token))
    value = f"{token}.{urlsafe_b64encode(proof.SerializeToString()).decode().rstrip('=')}"
    is_secure = request.url.scheme == "https"
    for name, path, same_site in _scopes(page, tls):
        response.set_cookie(name, value, path=path, secure=is_secure, httponly=True, samesite=same_site)
    return Cookie(token, proof)


def read_cookie(request: Request, tls: Tls) -> Cookie:
    """Return the request's cookie. Raises `Unauthenticated` unless `write_cookie` made that, at any replica."""
    name, _, _ = _scopes(request.url.path, tls)[0]
    token, _, encoded = request.cookies.get(name, "").rpartition(".")
    try:
        proof = Proof.FromString(urlsafe_b64decode(f"{encoded}=="))
        verify_proof(proof, _statement(token), tls.identity, tls, lifetime_s=LIFETIME_S_MAX)
    except (ValueError, DecodeError):
        raise Unauthenticated("log in first") from None
    return Cookie(token, proof)


def delete_cookie(request: Request, response: Response, tls: Tls) -> None:
    """Tell the browser to delete what `write_cookie` would set."""
    for name, path, _ in _scopes(request.url.path, tls):
        response.delete_cookie(name, path)


def _statement(token: str) -> bytes:
    return f"session {token}".encode()


def _scopes(page: str, tls: Tls) -> list[tuple[str, str, Literal["strict", "lax"]]]:
    """Return the name, the path and SameSite of each cookie that a login on ``page`` sets, its own first."""
    # Browsers do not separate cookies by port, and one host may run the consoles of several clusters.
    cluster = hashlib.sha256(tls.ca_pem).hexdigest()[:8]
    if page.startswith(APPROVAL_PATH):
        return [(f"checkout-{cluster}", APPROVAL_PATH, "lax")]
    return [(f"session-{cluster}", "/", "strict"), (f"checkout-{cluster}", APPROVAL_PATH, "lax")]
