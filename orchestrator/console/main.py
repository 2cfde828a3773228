"""The process of the console."""

import asyncio
import sys
from contextlib import AsyncExitStack, aclosing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click
from fastapi import FastAPI, Request, Response
from fastapi.staticfiles import StaticFiles

from interbank.names import PeerKind
from nodes.common.process import FILE, exit_with_parent, run_node
from nodes.common.tasks import first_to_end
from nodes.http_server.gateway import Gateway
from nodes.http_server.problems import EXPECTED_ERRORS
from nodes.http_server.server import WebOptions, WebServer, web_options
from orchestrator.chaos.harness.report import STATIC_FOLDER
from orchestrator.config.cluster_yaml import load_config
from orchestrator.console import (
    account,
    accounts,
    api_keys,
    approval,
    audit_log,
    chaos,
    checkout,
    in_doubt,
    oidc,
    overview,
    payments,
    security,
    sessions,
    settlement,
    users,
    webhooks,
)
from orchestrator.console.cookies import APPROVAL_PATH
from orchestrator.console.demo_load import DemoLoad
from orchestrator.console.demo_users import read_demo_users
from orchestrator.console.monitor import Monitor
from orchestrator.console.pages import respond_with_error
from orchestrator.console.state import Console
from orchestrator.proxy.addresses import GATEWAY

_CUSTOMER_SCREENS = (sessions, oidc, security, account, webhooks, api_keys, checkout, approval)
_OPERATOR_SCREENS = (overview, chaos, accounts, users, settlement, payments, in_doubt, audit_log)


@dataclass(frozen=True, kw_only=True)
class ConsoleOptions(WebOptions):
    """The values of the command line."""

    file: Path
    tls: bool
    customers_only: bool
    public_url: str
    trusted_proxies: tuple[str, ...]


@click.command()
@web_options
@click.option("--file", type=FILE, required=True, help="cluster.yaml.")
@click.option("--tls", is_flag=True, help="Serve HTTPS. Only loopback may do without.")
@click.option("--customers-only", is_flag=True, help="Refuse operators and auditors, and omit their screens.")
@click.option("--public-url", default="", metavar="https://HOST", help="Where browsers reach a reverse proxy.")
@click.option(
    "--trusted-proxy",
    "trusted_proxies",
    multiple=True,
    metavar="CIDR",
    help="May set X-Forwarded-For. Repeatable.",
)
def main(**values: Any) -> None:
    """Serve the console until SIGTERM or SIGINT."""
    options = ConsoleOptions(**values)
    exit_with_parent(options.lifeline_fd)
    sys.exit(run_node(lambda stop: _serve(options, stop)))


async def _serve(options: ConsoleOptions, stop: asyncio.Event) -> None:
    config = load_config(options.file)
    server = WebServer(
        "console",
        options,
        PeerKind.CLIENT,
        "tls" if options.tls else "plain",
        options.public_url,
        options.trusted_proxies,
    )
    async with AsyncExitStack() as stack:

        async def connect(address: str) -> Gateway:
            return await stack.enter_async_context(aclosing(Gateway(address, lambda: server.tls)))

        gateway = await connect(options.gateway)
        replicas = {
            each.name: await connect(each.address) if each.is_replica else gateway
            for each in config.members_of(GATEWAY)
        }
        demo_users = [] if options.customers_only else read_demo_users(config)
        monitor, load = Monitor(config, lambda: server.tls), DemoLoad(config, gateway, demo_users)
        console = Console(config, server, gateway, replicas, demo_users, monitor, load, options.customers_only)
        app = create_app(console, is_customers_only=options.customers_only)
        app.state.stop = stop
        background = () if options.customers_only else (monitor.run(), load.run())
        await first_to_end(server.serve(app, stop), *background)


def create_app(console: Console, *, is_customers_only: bool = False) -> FastAPI:
    """Return the application."""
    app = FastAPI(openapi_url=None, telemetry={"tracing": False})
    app.state.console = console
    for screen in _CUSTOMER_SCREENS + (() if is_customers_only else _OPERATOR_SCREENS):
        app.include_router(screen.router)
    app.include_router(payments.payment_router)
    app.mount("/static/shared", StaticFiles(directory=STATIC_FOLDER))
    app.mount("/static", StaticFiles(directory=Path(__file__).parent / "static"))
    for kind in (*EXPECTED_ERRORS, Exception):
        app.add_exception_handler(kind, _respond_with_error)
    return app


async def _respond_with_error(request: Request, error: Exception) -> Response:
    if request.url.path.startswith(APPROVAL_PATH):
        return approval.respond_with_error(request, error)
    return await respond_with_error(request, error)
