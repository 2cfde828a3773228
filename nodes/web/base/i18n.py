"""Chooses the language of each request, and translates the text of customers' pages into it.

The source text is English. Each other language is one gettext catalogue in ``locales``, which is compiled in
memory when this module is imported. See docs/how-to/console.md.
"""

import re
from contextvars import ContextVar
from pathlib import Path

from babel import Locale
from starlette.datastructures import Headers, MutableHeaders
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from nodes.presentation.catalogues import ENGLISH as ENGLISH  # noqa: PLC0414 - the pages import it from here
from nodes.presentation.catalogues import load_catalogues

LOCALES_FOLDER = Path(__file__).parent / "locales"

current_locale = ContextVar("current_locale", default=ENGLISH)
"""The locale of the current request. An event stream inherits the locale of the request that opened it."""

_LANGUAGE_RANGE = re.compile(r"([a-z0-9-]{1,35})(?:;q=(0(?:\.[0-9]*)?|1(?:\.0*)?))?")
_RANGES_MAX = 32


def language_tag(locale: Locale) -> str:
    """Return the BCP 47 tag of a locale, such as ``de`` or ``pt-BR``."""
    return str(locale).replace("_", "-")


_CATALOGUES = load_catalogues(LOCALES_FOLDER)
_LOCALES = {language_tag(locale).lower(): locale for locale in _CATALOGUES}


def _(message: str, /, **values: object) -> str:
    """Translate a message, and fill its placeholders, which have the form ``%(name)s``, with ``values``."""
    text = _CATALOGUES[current_locale.get()].gettext(message) if message else ""  # "" is the catalogue's header
    return text % values if values else text


def ngettext(singular: str, plural: str, count: int) -> str:
    """Translate a message into the plural form for ``count``. The caller fills the placeholders."""
    return _CATALOGUES[current_locale.get()].ngettext(singular, plural, count)


def pgettext(context: str, message: str) -> str:
    """Translate a message that has several meanings in English. ``context`` names the intended meaning."""
    return _CATALOGUES[current_locale.get()].pgettext(context, message)


def N_(message: str) -> str:  # noqa: N802 - gettext's conventional name
    """Mark a constant for the catalogues without translating it. Pass the constant to `_` during a request."""
    return message


def negotiate(accept_language: str) -> Locale:
    """Return the available locale that an Accept-Language header prefers (RFC 4647, lookup), or English."""
    ranges = accept_language.lower().replace(" ", "").split(",")[:_RANGES_MAX]
    weights = {match[1]: float(match[2] or 1) for match in map(_LANGUAGE_RANGE.fullmatch, ranges) if match}
    for wanted in sorted(weights, key=weights.__getitem__, reverse=True):
        tag = wanted
        while tag and weights.get(tag) != 0:
            if tag in _LOCALES:
                return _LOCALES[tag]
            tag = tag.rpartition("-")[0]
    return ENGLISH


def with_negotiated_locale(app: ASGIApp) -> ASGIApp:
    """Wrap an application so that `current_locale` follows each request's Accept-Language header."""

    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        async def send_with_vary(message: Message) -> None:
            if message["type"] == "http.response.start":
                MutableHeaders(scope=message).add_vary_header("Accept-Language")
            await send(message)

        if scope["type"] == "http":
            # The value ends with the request's task. Resetting it here would leave the page for status 500,
            # which is rendered outside all middleware, in English.
            current_locale.set(negotiate(Headers(scope=scope).get("accept-language", "")))
        await app(scope, receive, send_with_vary)

    return serve
