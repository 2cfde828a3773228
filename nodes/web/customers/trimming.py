"""Trims every field of a form or a query before a route sees it.

A phone's keyboard adds a space after a word, and copied text often brings a line break or an invisible character.
Passwords are left alone: a space may be part of one, and the shell and the APIs must accept the same password.
"""

from urllib.parse import parse_qsl, urlencode

from starlette.requests import Request
from starlette.types import ASGIApp, Message, Receive, Scope, Send

_PASSWORD_FIELDS = "password", "new_password", "repeated", "operator_password"
_INVISIBLE = "\u200b\u200e\u200f\u202a\u202b\u202c\u202d\u2060\u2066\u2067\u2068\u2069\ufeff"
"""The zero-width spaces and the marks of text direction that mail and chat programs put around text."""
_PADDING = "".join(filter(str.isspace, map(chr, range(ord("\N{IDEOGRAPHIC SPACE}") + 1)))) + _INVISIBLE


def with_trimmed_fields(app: ASGIApp) -> ASGIApp:
    """Wrap an application so that it receives the fields of each query and URL-encoded form trimmed."""

    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        request = Request(scope, receive)
        is_form_unread = request.headers.get("content-type", "").startswith("application/x-www-form-urlencoded")

        # The body is read on demand, so that the application's error pages report one that is too large.
        async def receive_trimmed() -> Message:
            nonlocal is_form_unread
            if not is_form_unread:
                return await receive()
            is_form_unread = False
            return {"type": "http.request", "body": _trim(await request.body())}

        scope["query_string"] = _trim(scope["query_string"])
        await app(scope, receive_trimmed, send)

    return serve


def _trim(encoded: bytes) -> bytes:
    fields = parse_qsl(encoded.decode("latin-1"), keep_blank_values=True)
    trimmed = [(name, text if name in _PASSWORD_FIELDS else text.strip(_PADDING)) for name, text in fields]
    return urlencode(trimmed).encode()
