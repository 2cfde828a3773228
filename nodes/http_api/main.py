"""The command line, application and main loop of the HTTP API process."""

import asyncio
import re
import sys
from contextlib import aclosing
from dataclasses import dataclass
from http import HTTPMethod, HTTPStatus
from pathlib import Path
from typing import Any

import click
from fastapi import FastAPI, Request, Response
from starlette.routing import Match

from interbank.deadlines import scale_deadlines
from interbank.errors import IdempotencyConflict, Rejected
from interbank.names import PeerKind
from nodes.common.clock import clock
from nodes.common.failpoints import enable_failpoints
from nodes.common.process import (
    DatabaseOptions,
    database_options,
    exit_with_parent,
    failpoints_option,
    payment_timeout_option,
    run_node,
)
from nodes.common.tasks import first_to_end
from nodes.http_api import accounts, api_keys, checkout, payment_files, payment_groups, payments, webhooks
from nodes.http_api.election import Election
from nodes.http_api.forwarding import PaymentForwarder
from nodes.http_api.openapi import add_documentation
from nodes.http_api.webhook_client import WebhookClient
from nodes.http_api.webhook_sender import Sender, Webhooks
from nodes.http_server.confinement import confine
from nodes.http_server.gateway import Gateway
from nodes.http_server.problems import EXPECTED_ERRORS, to_problem
from nodes.http_server.server import WebOptions, WebServer, web_options
from nodes.security.outgoing_proxy import Proxy, proxy_options
from nodes.storage import database_at
from nodes.storage.webhooks import WebhookStore

_HTTP_NAMES = {
    "after": "cursor",
    "page_token": "cursor",
    "next_page_token": "next_cursor",
    "duration": "duration_seconds",
    "is_manual_capture": "capture",
    "link": "url",
    "mandate_id": "mandate",
}
"""Maps gRPC field names to their HTTP names, where the two differ."""
_HTTP_NAMES_WITH_ID = _HTTP_NAMES | {"mandate_id": "id", "request_id": "id"}
"""The same mapping for routes that have an ``id`` in their path."""
_GRPC_NAME = r"(^|(?<=; ))\w+(?=: )|\b(next_)?page_token\b"
"""Matches the places in a gateway error message where a field name can appear."""


@dataclass(frozen=True, kw_only=True)
class ApiOptions(WebOptions, DatabaseOptions):
    """The values of the API's command-line options."""

    payment_timeout: float
    failpoints: Path | None
    webhook_allow: tuple[str, ...]
    outgoing_proxy: str | None
    outgoing_proxy_credentials: Path | None


@click.command()
@web_options
@database_options(
    "The database in which webhook deliveries are stored, as the path of a SQLite file or a"
    " PostgreSQL URL. All replicas of the API share one PostgreSQL database."
)
@click.option(
    "--webhook-allow",
    multiple=True,
    metavar="CIDR",
    help="A private network to which webhooks may be sent, such as 10.1.0.0/16. Repeat this option for each"
    " network. By default, webhooks are sent only to public addresses.",
)
@proxy_options
@payment_timeout_option
@failpoints_option
def main(**values: Any) -> None:
    """Run the HTTP API, which forwards requests to the gateway and sends webhooks.

    The API runs until it receives SIGTERM or SIGINT. You normally do not start this program yourself: `cluster up`
    starts it with options derived from cluster.yaml.
    """
    options = ApiOptions(**values)
    confine(options)
    clock.start(options.max_clock_offset, options.clock_fault)
    scale_deadlines(options.payment_timeout)
    enable_failpoints(options.failpoints)
    exit_with_parent(options.lifeline_fd)
    sys.exit(run_node(lambda stop: _serve(options, stop)))


def create_app(gateway: Gateway) -> FastAPI:
    """Return the FastAPI application, with its routes, documentation and error handlers."""
    app = FastAPI(
        openapi_url=None,
        redirect_slashes=False,
        generate_unique_id_function=lambda route: route.name,
        telemetry={"tracing": False, "metrics": False, "logs": False},
    )
    app.include_router(payments.router)
    app.include_router(payment_groups.router)
    app.include_router(payment_files.router)
    app.include_router(checkout.router)
    app.include_router(accounts.router)
    app.include_router(api_keys.router)
    app.include_router(webhooks.router)
    add_documentation(app)
    app.state.gateway = gateway
    for kind in (*EXPECTED_ERRORS, Exception):
        app.add_exception_handler(kind, _respond_with_problem)
    return app


async def _respond_with_problem(request: Request, error: Exception) -> Response:
    problem = to_problem(error)
    if isinstance(error, Rejected):
        names = _HTTP_NAMES_WITH_ID if "id" in request.path_params else _HTTP_NAMES
        problem.detail = _rename(problem.detail, names, error)
        problem.violations = [
            (names.get(field, field), _rename(text, names, error)) for field, text in error.violations
        ]
    elif problem.status == HTTPStatus.METHOD_NOT_ALLOWED:  # Starlette names only the methods of one route
        problem.headers = {"Allow": ", ".join(each for each in HTTPMethod if _has_route(request, each))}
    return problem.to_response()


def _has_route(request: Request, method: str) -> bool:
    return any(route.matches({**request.scope, "method": method})[0] is Match.FULL for route in request.app.routes)


def _rename(message: str, names: dict[str, str], error: Rejected) -> str:
    # A conflict names its field within a sentence.
    fields = error.violations if isinstance(error, IdempotencyConflict) else ()
    pattern = "|".join([_GRPC_NAME, *(rf"\b{re.escape(field)}\b" for field, _ in fields)])
    return re.sub(pattern, lambda name: names.get(name[0], name[0]), message)


async def _serve(options: ApiOptions, stop: asyncio.Event) -> None:
    server = WebServer("api", options, PeerKind.API, "mutual")
    proxy = Proxy.load(options.outgoing_proxy, options.outgoing_proxy_credentials)
    database, client = database_at(options.location), WebhookClient(options.webhook_allow, proxy=proxy)
    async with (
        aclosing(Gateway(options.gateway, lambda: server.tls)) as gateway,
        aclosing(PaymentForwarder(gateway, server.log)) as forwarder,
        aclosing(WebhookStore(database)) as store,
        aclosing(client),
    ):
        election = Election(
            database, options.listen, lambda own: Sender(own, gateway, client, server.log), server.log
        )
        app = create_app(gateway)
        app.state.server, app.state.webhooks = server, Webhooks(store, gateway, client)
        app.state.forwarder = forwarder
        server.describe = lambda status: election.describe(status, store)
        await first_to_end(server.serve(app, stop), store.monitor(), election.run(store))
