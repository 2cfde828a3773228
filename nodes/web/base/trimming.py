"""Trims every field of a form or a query, and the end of a link, before a route sees it.

A phone's keyboard adds a space after a word, and copied text often brings a line break or an invisible character.
Passwords are left alone: a space may be part of one, and the shell and the APIs must accept the same password.

A mail program may take the punctuation after a link for part of it. All our links end with a letter or a digit.
"""

import re
from typing import Annotated
from urllib.parse import parse_qsl, unquote, urlencode

from pydantic import AfterValidator
from starlette.requests import Request
from starlette.responses import RedirectResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from nodes.core.users.mail import restore_dots
from nodes.web.base.targets import PAGES, allowed_target

_PASSWORD_FIELDS = "password", "new_password", "repeated", "operator_password"
_INVISIBLE = "\u200b\u200e\u200f\u202a\u202b\u202c\u202d\u2060\u2066\u2067\u2068\u2069\ufeff"
"""The zero-width spaces and the marks of text direction that mail and chat programs put around text."""
_PADDING = "".join(filter(str.isspace, map(chr, range(ord("\N{IDEOGRAPHIC SPACE}") + 1)))) + _INVISIBLE
_UP_TO_LAST_ALPHANUMERIC = re.compile(".*[A-Za-z0-9]", re.DOTALL)


def _trim_link(text: str) -> str:
    found = _UP_TO_LAST_ALPHANUMERIC.match(text)
    return found[0] if found else ""


LinkToken = Annotated[str, AfterValidator(lambda fragment: _trim_link(unquote(fragment)))]
"""A field that contains the fragment of an activation or pairing link, in which a browser escapes quotes."""


def with_trimmed_links(app: ASGIApp) -> ASGIApp:
    """Wrap an application so that a payment link or a screen's address redirects to itself without punctuation."""

    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        path = _trim_link(scope["path"]) or "/"
        # In other paths, the punctuation may belong to a name or to an idempotency key.
        is_link = path in PAGES or path.startswith(("/pay/", "/send/", "/to/"))
        if (
            path != scope["path"]
            and scope["method"] in ("GET", "HEAD")
            and is_link
            and allowed_target(path) == path
        ):
            target = allowed_target(f"{path}?{scope['query_string'].decode('latin-1')}")
            return await RedirectResponse(target, 303)(scope, receive, send)
        return await app(scope, receive, send)

    return serve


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
    return urlencode(
        [(name, text if name in _PASSWORD_FIELDS else restore_dots(text.strip(_PADDING))) for name, text in fields]
    ).encode()
