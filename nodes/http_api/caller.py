"""The caller of the current HTTP request, on whose behalf the API calls the gateway."""

import ssl
from collections.abc import AsyncIterable, Awaitable, Callable
from contextlib import AbstractContextManager
from functools import lru_cache
from typing import Annotated

from fastapi import Depends, Request

from interbank.api_key_format import API_KEY_PREFIX
from interbank.v1 import access_pb2, api_key_pb2
from nodes.http_server.gateway import Gateway, Metadata
from nodes.http_server.problems import Problem
from nodes.http_server.request_notes import request_notes
from nodes.rpc.calls import StreamRequest, UnaryRequest
from nodes.rpc.context import FORWARDED_FOR_KEY, select_traceparent
from nodes.security.tls import FORWARDED_CERTIFICATE_KEY, encode_forwarded_certificate

_TOKEN_MAX = 4096
_NO_CREDENTIALS = "send 'Authorization: Bearer KEY' with an API key; a login or a token needs a client certificate"


class Caller:
    """The credentials of an HTTP request, in the form in which the gateway expects them.

    Call the gateway through this object. A call without its ``metadata`` would authenticate this node instead of
    the caller. For the same reason, the constructor raises `Problem` if the request has neither a client
    certificate nor an API key.
    """

    def __init__(self, request: Request) -> None:
        self.gateway: Gateway = request.app.state.gateway
        self.metadata: Metadata = (
            (FORWARDED_FOR_KEY, request.client.host if request.client else ""),
            *select_traceparent(request.headers.items()),
            *request_notes().metadata,
        )
        scheme, _, token = request.headers.get("authorization", "").partition(" ")
        has_token = (
            scheme.lower() == "bearer" and token.isascii() and token.isprintable() and len(token) <= _TOKEN_MAX
        )
        if has_token:
            self.metadata += (("authorization", f"Bearer {token}"),)
        self.certificate: bytes | None = request.scope["state"].get("client_certificate")
        """The caller's client certificate in DER format, or None if the caller presented none."""
        if self.certificate:
            self.metadata += ((FORWARDED_CERTIFICATE_KEY, _encode_certificate(self.certificate)),)
        elif not (has_token and token.startswith(API_KEY_PREFIX)):
            raise Problem(401, "unauthenticated", _NO_CREDENTIALS, headers={"WWW-Authenticate": "Bearer"})

    async def call[Response](self, request: UnaryRequest[Response], timeout_s: float | None = None) -> Response:
        """Make a call like `Gateway.call`, as this caller."""
        return await self.gateway.call(request, timeout_s, metadata=self.metadata)

    def stream[Response](
        self, request: StreamRequest[Response], timeout_s: float | None = None
    ) -> AbstractContextManager[AsyncIterable[Response]]:
        """Open a stream like `Gateway.stream`, as this caller."""
        return self.gateway.stream(request, timeout_s, metadata=self.metadata)


async def _current_caller(request: Request) -> Caller:
    return Caller(request)


CurrentCaller = Annotated[Caller, Depends(_current_caller)]


def customer_with(scope: access_pb2.Scope.ValueType) -> Callable[[Caller], Awaitable[str]]:
    """Return a FastAPI dependency that authenticates the calling customer and provides the user name.

    Use it for operations that this node performs itself instead of forwarding them. The gateway verifies the
    session or the API key, and checks that an API key has ``scope``.
    """

    async def confirm(caller: CurrentCaller) -> str:
        request = api_key_pb2.CheckScopeRequest(scope=scope)
        response = await caller.call(request)
        return response.user

    return confirm


@lru_cache(maxsize=4096)
def _encode_certificate(der: bytes) -> str:
    return encode_forwarded_certificate(ssl.DER_cert_to_PEM_cert(der).encode())
