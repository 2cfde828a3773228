"""The command line and main loop of the console process."""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from contextlib import aclosing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click

from interbank.names import PeerKind
from nodes.common.clock import clock
from nodes.common.process import FILE, exit_with_parent, parse_duration, run_node
from nodes.common.startup import quick_imports
from nodes.http_server.gateway import Gateway
from nodes.http_server.server import WebOptions, WebServer, web_options
from nodes.web.customers.app import serve_customers
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.schema import IDLE_TIMEOUT_DEFAULT_S
from orchestrator.config.topology import ClusterConfig

_Serve = Callable[[ClusterConfig, WebServer, Gateway, float, asyncio.Event], Awaitable[None]]


@dataclass(frozen=True, kw_only=True)
class ConsoleOptions(WebOptions):
    """The values of the console's command-line options."""

    file: Path
    tls: bool
    customers_only: bool
    idle_timeout: float


@click.command()
@web_options
@click.option(
    "--file", type=FILE, required=True, help="The path of the cluster's configuration file, cluster.yaml."
)
@click.option(
    "--tls",
    is_flag=True,
    help="Serve HTTPS instead of plain HTTP. Use this option unless the console listens only on a loopback"
    " address.",
)
@click.option(
    "--customers-only",
    is_flag=True,
    help="Serve only customers. Operators and auditors cannot log in, and their pages are not available.",
)
@click.option(
    "--idle-timeout",
    type=parse_duration,
    metavar="DURATION",
    show_default=True,
    default=f"{IDLE_TIMEOUT_DEFAULT_S:g}s",
    help="How long a user may be inactive before the console logs them out.",
)
def main(**values: Any) -> None:
    """Run the web console, which serves the pages for operators, auditors, customers and payers.

    The console runs until it receives SIGTERM or SIGINT. You normally do not start this program yourself: `cluster
    up` starts it with options derived from cluster.yaml.
    """
    options = ConsoleOptions(**values)
    clock.start(options.max_clock_offset, options.clock_fault)
    exit_with_parent(options.lifeline_fd)
    serve = serve_customers if options.customers_only else _import_staff_console()
    sys.exit(run_node(lambda stop: _run(options, serve, stop)))


def _import_staff_console() -> _Serve:
    """Import the code that controls the supervisor, which a console for customers must never load."""
    with quick_imports():
        from nodes.web.staff.app import serve_everyone
    return serve_everyone


async def _run(options: ConsoleOptions, serve: _Serve, stop: asyncio.Event) -> None:
    config = load_config(options.file)
    server = WebServer("console", options, PeerKind.CLIENT, "tls" if options.tls else "plain")
    async with aclosing(Gateway(options.gateway, lambda: server.tls)) as gateway:
        await serve(config, server, gateway, options.idle_timeout, stop)
