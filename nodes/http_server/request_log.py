"""Gives each HTTP request an ID, which its response carries, and logs the request under that ID.

The line omits the query, the headers and the body, any of which may contain a secret. Only the gateway can verify
credentials, and many requests fail before they reach it. The line therefore has ``user`` only if this process
knows that the gateway accepted them. Otherwise it has ``claimed_user``, which anybody can forge.
"""

import asyncio
import os
import re
import time
from collections.abc import Collection
from contextlib import suppress

import jwt
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from interbank.api_key_format import API_KEY_PREFIX, api_key_id, user_of_api_key
from interbank.names import is_user_name
from nodes.http_server.problems import Problem, to_problem
from nodes.http_server.request_notes import RequestNotes, current_notes
from nodes.telemetry.logs import EventLog, truncate

_HEADER = b"request-id"
_AUTHORIZATION_MAX = 2048
_LINK_SECRET = re.compile(r"(?i)(?<=/pay/)/*[^/]+")
"""The part of a payment link that lets its holder see and pay the request."""


def with_request_log(app: ASGIApp, log: EventLog, probes: Collection[str] = ()) -> ASGIApp:
    """Wrap ``app``, so that each response has a Request-Id header, and ``log`` has a line with that ID.

    A response that is passed on from another server keeps its ID. A request for a path in ``probes`` is logged
    only if it results in a `Problem`.
    """

    async def handle(scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await app(scope, receive, send)
            return
        started_s, status, notes = time.perf_counter(), 0, RequestNotes(_new_id())

        async def send_with_id(message: Message) -> None:
            nonlocal status
            if message["type"] == "http.response.start":
                status, headers = message["status"], message.get("headers", ())
                if passed_on := dict(headers).get(_HEADER):
                    notes.id = passed_on.decode()
                else:
                    message["headers"] = [*headers, (_HEADER, notes.id.encode())]
            await send(message)

        previous = current_notes.set(notes)
        try:
            await app(scope, receive, send_with_id)
        except (Exception, asyncio.CancelledError) as error:
            if not status:  # uvicorn's own response would have no ID
                await to_problem(error).to_response()(scope, receive, send_with_id)
            raise
        finally:
            if notes.code or scope["path"] not in probes:
                log.info(
                    "http",
                    method=scope["method"],
                    path=truncate(_LINK_SECRET.sub("-", scope["path"])),
                    status=status,
                    **_describe(scope, notes),
                    duration_ms=round((time.perf_counter() - started_s) * 1000, 3),
                    request_id=notes.id,
                )
            current_notes.reset(previous)

    return handle


def log_unparsed_request(log: EventLog, problem: Problem) -> tuple[bytes, bytes]:
    """Log the refusal of a request that could not be parsed, and return the Request-Id header for the response."""
    request_id = _new_id()
    log.info("http", status=problem.status, code=problem.code, request_id=request_id)
    return _HEADER, request_id.encode()


def _new_id() -> str:
    # The usual prefix, req_, would suggest a payment request.
    return f"http_{os.urandom(12).hex()}"


def _describe(scope: Scope, notes: RequestNotes) -> dict[str, str]:
    authorization = next((value for name, value in scope["headers"] if name == b"authorization"), b"")
    claimed, key_id = read_claim(authorization.decode("latin-1"))
    user = claimed if notes.is_bearer_accepted else notes.user
    fields = {"code": notes.code, "user": user, "claimed_user": "" if user else claimed, "api_key": key_id}
    return {name: value for name, value in fields.items() if value}


def read_claim(authorization: str) -> tuple[str, str]:
    """Return the unverified user and the API key's public ID from an Authorization header. Either may be empty."""
    if not (token := authorization[:_AUTHORIZATION_MAX].partition(" ")[2]):
        return "", ""
    with suppress(ValueError, RecursionError, jwt.PyJWTError):
        if token.startswith(API_KEY_PREFIX):
            return user_of_api_key(token), api_key_id(token)
        user = jwt.decode(token, options={"verify_signature": False}).get("sub")
        if isinstance(user, str) and is_user_name(user):
            return user, ""
    return "", ""
