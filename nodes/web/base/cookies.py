"""The session cookie, the CSRF token and the device cookie.

The first two cannot be forged from an access token without the console's private key.

The cookie contains the access token, the CSRF token and the idle deadline. One replica of the console signs it
with its certificate's key, and any replica can verify it, so the replicas share no secret. The cookie stays valid
after a restart or a renewal of the certificate, but not after the certificate is revoked.

The idle timeout needs no state on any server. A cookie is rejected after its deadline, and only a cookie that is
still valid can be exchanged for a cookie with a later deadline. Once the newest cookie has expired, every copy has
expired too.

The console's cookie is SameSite=Strict, so a browser does not send it when following a link from a shop. The
approval page therefore has a second cookie, which is SameSite=Lax. The second cookie always contains an approval
token, which the gateway accepts only for the calls that the approval page needs. Logging in to the console sets
both cookies. Logging in on the approval page sets only the second, unless the payer has come from no other site
and will be sent to none (`nodes.web.customers.payer.approval_states.may_open_wallet`).

A device cookie outlasts the session. The console only stores it, and the gateway verifies it.
"""

import hashlib
import re
import ssl
from base64 import urlsafe_b64encode
from typing import Literal, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from fastapi import Request, Response
from google.protobuf.message import DecodeError

from interbank import Unauthenticated
from interbank.names import fold_user
from interbank.tls import Tls
from interbank.v1.certificate_pb2 import Proof
from nodes.common.base64url import decode_base64url
from nodes.common.clock import clock
from nodes.security.proofs import prove, verify_proof
from nodes.security.tokens import LIFETIME_S_MAX
from nodes.web.base import cookie_jar

APPROVAL_PATH = "/pay/"
_DEVICE_LIFETIME_S = 180 * 86_400
_DEVICE_TOKEN = re.compile("[0-9a-f.]{1,100}")

_Kind = Literal["session", "checkout"]
"""The kind of cookie: ``session`` for the console, or ``checkout`` for the approval page."""


class IdleTimeout(Unauthenticated):
    """Raised if the request's cookie is past its idle deadline."""


class Cookie(NamedTuple):
    """The contents of a session cookie.

    ``token`` is the access token for the gateway. ``csrf_token`` is the value that every form of the session must
    submit. ``idle_deadline_s`` is the Unix time at which the cookie expires unless the user is active.
    """

    token: str
    csrf_token: str
    idle_deadline_s: int

    @property
    def remaining_s(self) -> float:
        """The number of seconds until the idle deadline. It is zero or negative once the deadline has passed."""
        return self.idle_deadline_s - clock.now_s()


def write_cookie(request: Request, response: Response, tls: Tls, cookie: Cookie, page: str) -> None:
    """Sign ``cookie`` and set it in the response. The path ``page`` determines which kind of cookie is set."""
    kind, content = _kind_for(page), f"{cookie.token}.{cookie.csrf_token}.{cookie.idle_deadline_s}"
    proof = prove(tls, _statement(kind, content))
    # DER is shorter than PEM. A login sets both cookies, and nginx buffers only 4 KiB of headers.
    proof.certificate = x509.load_pem_x509_certificate(proof.certificate).public_bytes(Encoding.DER)
    value = f"{content}.{urlsafe_b64encode(proof.SerializeToString()).decode().rstrip('=')}"
    same_site: Literal["strict", "lax"] = "strict" if kind == "session" else "lax"
    cookie_jar.set_cookie(request, response, _name(kind, tls), value, same_site=same_site)


def read_cookie(request: Request, tls: Tls, page: str) -> Cookie:
    """Verify and return the request's cookie for the page with the path ``page``.

    Raises `IdleTimeout` if the cookie is past its idle deadline. Raises `Unauthenticated` if the cookie is missing
    or was not created by `write_cookie` on one of the console's replicas.
    """
    kind = _kind_for(page)
    content, _, encoded = cookie_jar.get_cookie(request, _name(kind, tls)).rpartition(".")
    try:
        token, csrf_token, deadline = content.rsplit(".", 2)
        cookie = Cookie(token, csrf_token, int(deadline))
        # Checked first, so that a person who returns after the signature has expired gets the same explanation.
        if cookie.remaining_s <= 0:
            raise IdleTimeout("this session has ended because it was idle: log in again")
        proof = Proof.FromString(decode_base64url(encoded))
        proof.certificate = ssl.DER_cert_to_PEM_cert(proof.certificate).encode()
        verify_proof(proof, _statement(kind, content), tls.identity, tls, lifetime_s=LIFETIME_S_MAX)
    except ValueError, OverflowError, DecodeError:
        raise Unauthenticated("log in first") from None
    return cookie


def has_timed_out(request: Request, tls: Tls, page: str) -> bool:
    """Return whether the request's cookie for ``page`` is past its idle deadline. The cookie may be forged."""
    try:
        read_cookie(request, tls, page)
    except Unauthenticated as error:
        return isinstance(error, IdleTimeout)
    return False


def delete_cookie(request: Request, response: Response, tls: Tls) -> None:
    """Tell the browser to delete both of its session cookies."""
    cookie_jar.delete_cookie(request, response, _name("session", tls))
    cookie_jar.delete_cookie(request, response, _name("checkout", tls))


def write_device_token(request: Request, response: Response, tls: Tls, user: str, token: str) -> None:
    """Keep a `LoginResponse.device_token` in the browser. A shared browser keeps one for each recent user."""
    cookie_jar.start_flow(request, response, _device_name(tls, user), token, _DEVICE_LIFETIME_S)


def read_device_token(request: Request, tls: Tls, user: str) -> str:
    """Return the browser's unverified device token for ``user``, or "" if it has none that gRPC could carry."""
    token = cookie_jar.get_cookie(request, _device_name(tls, user))
    return token if _DEVICE_TOKEN.fullmatch(token) else ""


def _device_name(tls: Tls, user: str) -> str:
    return cookie_jar.flow_cookie_name("device", f"{tls.identity.cluster} {fold_user(user)}")


def _kind_for(page: str) -> _Kind:
    return "checkout" if page.startswith(APPROVAL_PATH) else "session"


def _statement(kind: _Kind, content: str) -> bytes:
    # The kind is signed, so a renamed cookie is invalid.
    return f"{kind} cookie {content}".encode()


def till_cookie_name(tls: Tls) -> str:
    """Return the name of a till's cookie, which must not change when the cluster's CA is replaced."""
    return f"till-{tls.identity.cluster}"


def has_till_cookie(request: Request, tls: Tls) -> bool:
    """Return whether this browser has been paired as a till. The till may since have been unpaired."""
    return bool(cookie_jar.get_cookie(request, till_cookie_name(tls)))


def _name(kind: _Kind, tls: Tls) -> str:
    # Browsers do not separate cookies by port, and one host may run the consoles of several clusters.
    return f"{kind}-{hashlib.sha256(tls.ca_pem).hexdigest()[:8]}"
