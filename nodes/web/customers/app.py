"""The web application: its routes, templates, static files and error pages."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from fastapi import APIRouter, FastAPI, Request, Response

from nodes.common.tasks import first_to_end
from nodes.http_server.gateway import Gateway, PasskeyPrompt
from nodes.http_server.problems import EXPECTED_ERRORS
from nodes.http_server.server import WebServer
from nodes.rpc.errors import PASSKEY_FIELD
from nodes.web.base import sessions
from nodes.web.base.banks import follow_banks
from nodes.web.base.cookies import APPROVAL_PATH
from nodes.web.base.forms import FormFailed, respond_to_failed_form
from nodes.web.base.i18n import with_negotiated_locale
from nodes.web.base.links import SEND_PATH
from nodes.web.base.pages import load_templates, page, respond_with_error
from nodes.web.base.problems import localize
from nodes.web.base.state import Console
from nodes.web.base.static_files import read_static_files, with_static_files
from nodes.web.base.targets import allowed_target
from nodes.web.base.trimming import with_trimmed_fields, with_trimmed_links
from nodes.web.customers.cashier import desk
from nodes.web.customers.login import activation, new_link, oidc, password
from nodes.web.customers.merchant import api_keys, checkout, pairing, receive, takings, till, webhooks
from nodes.web.customers.payer import approval, scan, send
from nodes.web.customers.wallet import account, manifest, passkeys, payment, payout, security, top_up
from nodes.web.options import ConsoleOptions


class Screens(NamedTuple):
    """The screens of one audience. Each of the packages has ``templates``, and may have ``static`` files."""

    packages: Sequence[str]
    routers: Sequence[APIRouter]
    exception_handlers: Sequence[tuple[type[Exception], Callable[[Request, Exception], Awaitable[Response]]]] = ()


CUSTOMER_SCREENS = Screens(
    [f"nodes.web.customers.{name}" for name in ("login", "payer", "wallet", "cashier", "merchant")],
    [
        screen.router
        for screen in (
            # Routes are tried in order, and a crowd of payers uses only the first three screens.
            approval,
            password,
            send,
            scan,
            sessions,
            passkeys,
            oidc,
            activation,
            new_link,
            security,
            account,
            webhooks,
            api_keys,
            checkout,
            desk,
            receive,
            top_up,
            payout,
            till,
            pairing,
            takings,
            payment,
            manifest,
        )
    ],
)


async def serve_customers(
    config: ConsoleOptions, server: WebServer, gateway: Gateway, stop: asyncio.Event
) -> None:
    """Serve only the pages for payers and customers, until ``stop`` is set."""
    console = Console(config, server, gateway)
    await first_to_end(server.serve(create_app(console, stop, [CUSTOMER_SCREENS]), stop), follow_banks(console))


def create_app(console: Console, stop: asyncio.Event, groups: Sequence[Screens]) -> FastAPI:
    """Return the web application that serves the screens in ``groups``.

    Routes of earlier groups take precedence. The application's event streams end when ``stop`` is set.
    """
    packages = [package for group in groups for package in group.packages] + ["nodes.web.base"]
    app = FastAPI(openapi_url=None, telemetry={"tracing": False})
    app.state.console, app.state.stop, app.state.templates = console, stop, load_templates(*packages)
    app.add_middleware(with_trimmed_fields)
    app.add_middleware(with_trimmed_links)
    app.add_middleware(with_negotiated_locale)
    app.add_middleware(with_static_files, read_static_files(packages))
    for group in groups:
        for router in group.routers:
            app.include_router(router)
        for kind, handler in group.exception_handlers:
            app.add_exception_handler(kind, handler)
    app.add_exception_handler(FormFailed, respond_to_failed_form)
    for kind in (*EXPECTED_ERRORS, Exception):
        app.add_exception_handler(kind, _respond_with_error)
    return app


async def _respond_with_error(request: Request, error: Exception) -> Response:
    problem = localize(error)
    is_from_script = request.headers.get("sec-fetch-mode") != "navigate"
    if (isinstance(error, PasskeyPrompt) and is_from_script) or PASSKEY_FIELD in dict(problem.violations):
        return problem.to_response()  # static/passkeys.js reads it
    if request.url.path.startswith((APPROVAL_PATH, SEND_PATH)):
        return await approval.respond_with_error(request, error)
    if request.method == "POST" and request.url.path.startswith(activation.router.prefix):
        return activation.respond_with_error(request, error)
    if problem.status == 401 and await sessions.is_cookie_withheld(request, request.app.state.console):
        target = allowed_target(f"{request.url.path}?{request.url.query}")
        if target.partition("?")[0] == request.url.path:
            return page(request, "logged_in.html.j2", target=target)
    if request.url.path == "/" or request.url.path.startswith(till.router.prefix):
        return await till.respond_with_error(request, error)
    return await respond_with_error(request, error)
