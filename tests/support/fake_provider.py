"""An OpenID provider on loopback, whose documents and ID tokens a test can falsify."""

import json
import ssl
import threading
import time
from base64 import urlsafe_b64encode
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from hashlib import sha256
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import jwt
from cryptography.hazmat.primitives.asymmetric import rsa
from jwt.algorithms import RSAAlgorithm

from interbank.v1 import oidc_pb2
from tests.support.server_thread import in_thread

CLIENT_ID = "payments"


@cache
def rsa_key(name: str) -> rsa.RSAPrivateKey:
    return rsa.generate_private_key(65537, 1024 if name == "weak" else 2048)


def public_jwk(name: str) -> dict[str, Any]:
    return {**RSAAlgorithm.to_jwk(rsa_key(name).public_key(), as_dict=True), "kid": name}


def sign(claims: dict[str, Any], key: str = "first", kid: str = "") -> str:
    """Return a token of any claims, even those that PyJWT would refuse."""
    return jwt.PyJWS().encode(
        json.dumps(claims).encode(), jwt.Key.load(rsa_key(key), "RS256"), "RS256", {"kid": kid or key}
    )


class FakeProvider(ThreadingHTTPServer):
    """Serves ``documents`` by path: JSON, bytes, a status, or a whole response as a bytearray.

    It responds only while ``may_respond`` is set.
    """

    def __init__(self, tls: ssl.SSLContext | None) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.issuer = f"{'https' if tls else 'http'}://localhost:{self.server_port}"
        endpoints = {"authorization_endpoint": "auth", "token_endpoint": "token", "jwks_uri": "keys"}
        self.discovery: dict[str, Any] = {name: f"{self.issuer}/{path}" for name, path in endpoints.items()}
        self.discovery["issuer"] = self.issuer
        self.documents: dict[str, Any] = {
            "/.well-known/openid-configuration": self.discovery,
            "/keys": {"keys": [public_jwk("first")]},
        }
        self.requests: list[tuple[str, str, dict[str, str]]] = []
        """The path, the header Authorization and the form of each."""
        self.codes: dict[str, tuple[str, str]] = {}
        """The PKCE challenge and the ID token. A code stays valid, so that only the gateway stops a replay."""
        self.clock_offset_s = 0
        """Of the header Date."""
        self.accepts_client: Callable[[str, dict[str, str]], bool] = lambda _authorization, _form: True
        self.may_respond = threading.Event()
        self.may_respond.set()

    def log_in(
        self,
        name: str,
        begun: oidc_pb2.BeginLoginResponse,
        subject: str,
        encode: Callable[[dict[str, Any]], str] = sign,
        **changes: Any,
    ) -> oidc_pb2.CompleteLoginRequest:
        """Return what the console sends for a browser that has logged in. A claim that is None is left out."""
        asked, now = dict(parse_qsl(urlsplit(begun.authorization_url).query)), int(time.time())
        claims = {"iss": self.issuer, "sub": subject, "aud": asked["client_id"], "nonce": asked["nonce"]}
        claims |= {"iat": now, "auth_time": now, "exp": now + 300, **changes}
        code = f"code-{len(self.codes)}"
        token = encode({claim: value for claim, value in claims.items() if value is not None})
        self.codes[code] = asked["code_challenge"], token
        return oidc_pb2.CompleteLoginRequest(
            provider=name, redirect_uri=asked["redirect_uri"], ticket=begun.ticket, code=code, state=asked["state"]
        )

    def redeem(self, authorization: str, form: dict[str, str]) -> tuple[int, Any]:
        if not self.accepts_client(authorization, form):
            return 401, {"error": "invalid_client"}
        challenge, token = self.codes.get(form["code"], ("", ""))
        if challenge != urlsafe_b64encode(sha256(form["code_verifier"].encode()).digest()).decode().rstrip("="):
            return 400, {"error": "invalid_grant"}
        return 200, {"id_token": token, "access_token": "access", "error": None}


class _Handler(BaseHTTPRequestHandler):
    server: FakeProvider

    def do_GET(self) -> None:
        form = dict(parse_qsl(self.rfile.read(int(self.headers.get("content-length", 0))).decode()))
        authorization = self.headers.get("authorization", "")
        self.server.requests.append((self.path, authorization, form))
        self.server.may_respond.wait()
        found = self.server.documents.get(self.path)
        if found is None and not form:
            found = self.server.documents.get(urlsplit(self.path).path, 404)
        status, body = self.server.redeem(authorization, form) if found is None else (200, found)
        with suppress(OSError):
            if isinstance(body, bytearray):
                self.wfile.write(body)
                return
            self.send_response(body if isinstance(body, int) else status)
            self.send_header("location", "/keys")
            self.end_headers()
            self.wfile.write(body if isinstance(body, bytes) else json.dumps(body).encode())

    def do_POST(self) -> None:
        self.do_GET()

    def date_time_string(self, timestamp: float | None = None) -> str:
        return super().date_time_string(time.time() + self.server.clock_offset_s)

    def log_message(self, *_: Any) -> None:
        pass


@contextmanager
def fake_provider(tls: ssl.SSLContext | None = None) -> Iterator[FakeProvider]:
    with in_thread(FakeProvider(tls)) as provider:
        try:
            yield provider
        finally:
            provider.may_respond.set()
