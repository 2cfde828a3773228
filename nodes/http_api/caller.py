"""The caller of the current request, on whose behalf the gateway is called."""

import ssl
from functools import lru_cache
from typing import Annotated

from fastapi import Depends, Request

from interbank.connection import CALL_TIMEOUT_S
from interbank.v1 import access_pb2, payment_pb2
from nodes.http_server.gateway import Gateway
from nodes.http_server.problems import Problem
from nodes.rpc.context import FORWARDED_FOR_KEY, select_traceparent
from nodes.security.tls import FORWARDED_CERTIFICATE_KEY, encode_forwarded_certificate

_TOKEN_MAX = 4096


class Caller:
    """Pass ``metadata`` with every call: without it, the gateway would see this node instead of its caller."""

    def __init__(self, request: Request) -> None:
        gateway: Gateway = request.app.state.gateway
        self.connect = gateway.connect
        self.metadata: tuple[tuple[str, str], ...] = (
            (FORWARDED_CERTIFICATE_KEY, _encode_certificate(request.state.client_certificate)),
            (FORWARDED_FOR_KEY, request.client.host if request.client else ""),
            *select_traceparent(request.headers.items()),
        )
        scheme, _, token = request.headers.get("authorization", "").partition(" ")
        if scheme.lower() == "bearer" and token.isascii() and token.isprintable() and len(token) <= _TOKEN_MAX:
            self.metadata += (("authorization", f"Bearer {token}"),)


async def _current_caller(request: Request) -> Caller:
    return Caller(request)


CurrentCaller = Annotated[Caller, Depends(_current_caller)]


async def _current_customer(caller: CurrentCaller) -> str:
    with caller.connect() as gateway:
        request = payment_pb2.ListSessionsRequest()
        session = await gateway.payments.ListSessions(request, metadata=caller.metadata, timeout=CALL_TIMEOUT_S)
    if session.role != access_pb2.ROLE_CUSTOMER:
        raise Problem(403, "permission_denied", "this needs the role customer")
    return session.user


CurrentCustomer = Annotated[str, Depends(_current_customer)]
"""The name of the customer whose session the gateway has just confirmed, for what this node stores itself."""


@lru_cache(maxsize=4096)
def _encode_certificate(der: bytes) -> str:
    return encode_forwarded_certificate(ssl.DER_cert_to_PEM_cert(der).encode())
