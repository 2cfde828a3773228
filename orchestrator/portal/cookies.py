"""The session cookie and the CSRF token, neither of which can be made from a token without a key of the console.

The cookie is the token, signed by the replica that served the login, with that replica's certificate. Any replica
can verify it, so they share no secret. It survives a restart and a renewal, but not that certificate's revocation.

The console's cookie is SameSite=Strict, so a browser withholds it when it follows a shop's link. The approval page
therefore has a second, Lax cookie. A login to the console sets both, and one on that page only the second.
The second cookie always contains an approval token, which the gateway accepts only for what that page needs.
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
from orchestrator.portal import cookie_jar

APPROVAL_PATH = "/pay/"

_Kind = Literal["session", "checkout"]
"""The console's cookie, or the approval page's."""


class Cookie(NamedTuple):
    """An access token, and the console's signature of it, which only the browser keeps."""

    token: str
    proof: Proof

    @property
    def csrf_token(self) -> str:
        """The value that each form of the session must have."""
        return hmac.digest(self.proof.signature, b"console csrf", "sha256").hex()


def write_cookie(request: Request, response: Response, tls: Tls, token: str, page: str) -> Cookie:
    """Give the browser ``token`` in the signed cookie that the page with the path ``page`` reads."""
    kind = _kind_for(page)
    proof = prove(tls, _statement(kind, token))
    value = f"{token}.{urlsafe_b64encode(proof.SerializeToString()).decode().rstrip('=')}"
    same_site: Literal["strict", "lax"] = "strict" if kind == "session" else "lax"
    cookie_jar.set_cookie(request, response, _name(kind, tls), value, same_site=same_site)
    return Cookie(token, proof)


def read_cookie(request: Request, tls: Tls) -> Cookie:
    """Return the request's cookie. Raises `Unauthenticated` unless `write_cookie` made that, at any replica."""
    kind = _kind_for(request.url.path)
    token, _, encoded = cookie_jar.get_cookie(request, _name(kind, tls)).rpartition(".")
    try:
        proof = Proof.FromString(urlsafe_b64decode(f"{encoded}=="))
        verify_proof(proof, _statement(kind, token), tls.identity, tls, lifetime_s=LIFETIME_S_MAX)
    except (ValueError, DecodeError):
        raise Unauthenticated("log in first") from None
    return Cookie(token, proof)


def delete_cookie(request: Request, response: Response, tls: Tls) -> None:
    """Tell the browser to delete the approval page's cookie and, on any other page, the console's too."""
    if _kind_for(request.url.path) == "session":
        cookie_jar.delete_cookie(request, response, _name("session", tls))
    cookie_jar.delete_cookie(request, response, _name("checkout", tls))


def _kind_for(page: str) -> _Kind:
    return "checkout" if page.startswith(APPROVAL_PATH) else "session"


def _statement(kind: _Kind, token: str) -> bytes:
    # The kind is signed, so a renamed cookie is invalid. Release 1.1 signed "session TOKEN" for both kinds,
    # so its cookies must not match either.
    return f"{kind} cookie {token}".encode()


def _name(kind: _Kind, tls: Tls) -> str:
    # Browsers do not separate cookies by port, and one host may run the consoles of several clusters.
    return f"{kind}-{hashlib.sha256(tls.ca_pem).hexdigest()[:8]}"
