"""The session cookie and the CSRF token, neither of which can be made from a token without a key of the console.

The cookie is the token, signed by the replica that served the login, with that replica's certificate. Any replica
can verify it, so they share no secret. It survives a restart and a renewal, but not that certificate's revocation.
"""

import hashlib
import hmac
from base64 import urlsafe_b64decode, urlsafe_b64encode
from typing import NamedTuple

from fastapi import Request, Response
from google.protobuf.message import DecodeError

from interbank import Unauthenticated
from interbank.tls import Tls
from interbank.v1.certificate_pb2 import Proof
from nodes.security.proofs import prove, verify_proof
from nodes.security.tokens import LIFETIME_S_MAX


class Cookie(NamedTuple):
    """An access token, and the console's signature of it, which only the browser keeps."""

    token: str
    proof: Proof

    @property
    def csrf_token(self) -> str:
        """The value that each form of the session must have."""
        return hmac.digest(self.proof.signature, b"console csrf", "sha256").hex()


def write_cookie(request: Request, response: Response, tls: Tls, token: str) -> Cookie:
    """Give the browser ``token`` in a signed cookie."""
    proof = prove(tls, _statement(token))
    value = f"{token}.{urlsafe_b64encode(proof.SerializeToString()).decode().rstrip('=')}"
    response.set_cookie(_name(tls), value, secure=request.url.scheme == "https", httponly=True, samesite="strict")
    return Cookie(token, proof)


def read_cookie(request: Request, tls: Tls) -> Cookie:
    """Return the request's cookie. Raises `Unauthenticated` unless `write_cookie` made that, at any replica."""
    token, _, encoded = request.cookies.get(_name(tls), "").rpartition(".")
    try:
        proof = Proof.FromString(urlsafe_b64decode(f"{encoded}=="))
        verify_proof(proof, _statement(token), tls.identity, tls, lifetime_s=LIFETIME_S_MAX)
    except (ValueError, DecodeError):
        raise Unauthenticated("log in first") from None
    return Cookie(token, proof)


def delete_cookie(response: Response, tls: Tls) -> None:
    """Tell the browser to delete the cookie."""
    response.delete_cookie(_name(tls))


def _statement(token: str) -> bytes:
    return f"session {token}".encode()


def _name(tls: Tls) -> str:
    """Browsers do not separate cookies by port, and one host may run the consoles of several clusters."""
    return f"session-{hashlib.sha256(tls.ca_pem).hexdigest()[:8]}"
