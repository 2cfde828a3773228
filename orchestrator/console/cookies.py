"""The session cookie and the CSRF token, neither of which can be made from a token without the console's key.

Their keys are derived from the console's TLS key. They therefore survive a restart, are the same at all replicas,
and change together with the certificate to which the tokens are bound.
"""

import hmac
from base64 import urlsafe_b64encode

from cryptography.fernet import Fernet, InvalidToken
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from fastapi import Request, Response

from interbank import Unauthenticated
from interbank.tls import Tls


def write_token(request: Request, response: Response, tls: Tls, token: str) -> None:
    """Give the browser ``token`` in an encrypted cookie."""
    value, is_tls = _cipher(tls).encrypt(token.encode()).decode(), request.url.scheme == "https"
    response.set_cookie(_name(tls), value, secure=is_tls, httponly=True, samesite="strict")


def read_token(request: Request, tls: Tls) -> str:
    """Return the token in the request's cookie. Raises `Unauthenticated` unless `write_token` made that."""
    try:
        return _cipher(tls).decrypt(request.cookies.get(_name(tls), "").encode()).decode()
    except InvalidToken:
        raise Unauthenticated("log in first") from None


def delete_token(response: Response, tls: Tls) -> None:
    """Tell the browser to delete the cookie."""
    response.delete_cookie(_name(tls))


def csrf_token(tls: Tls, token: str) -> str:
    """Return the value that each form of the session must have."""
    return hmac.digest(_derive_key(tls, b"console csrf"), token.encode(), "sha256").hex()


def _cipher(tls: Tls) -> Fernet:
    return Fernet(urlsafe_b64encode(_derive_key(tls, b"console cookie")))


def _derive_key(tls: Tls, purpose: bytes) -> bytes:
    return HKDF(SHA256(), length=32, salt=None, info=purpose).derive(tls.key_pem)


def _name(tls: Tls) -> str:
    """Browsers do not separate cookies by port, and one host may run the consoles of several clusters."""
    return f"session-{_derive_key(tls, b'console cookie name')[:4].hex()}"
