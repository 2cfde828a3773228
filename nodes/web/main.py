"""The main loop of the console process."""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from contextlib import aclosing
from typing import Any

import click

from interbank.deadlines import scale_deadlines
from interbank.names import PeerKind
from nodes.common.clock import clock
from nodes.common.process import exit_with_parent, run_node
from nodes.common.startup import quick_imports
from nodes.http_server.confinement import confine
from nodes.http_server.gateway import Gateway
from nodes.http_server.server import WebServer
from nodes.web.customers.app import serve_customers
from nodes.web.options import ConsoleOptions, console_options

# This code controls the supervisor, so a console for customers must never load it.
lazy from nodes.web.staff.app import serve_everyone

_Serve = Callable[[ConsoleOptions, WebServer, Gateway, asyncio.Event], Awaitable[None]]


@click.command()
@console_options
def main(**values: Any) -> None:
    """Run the web console, which serves the pages for operators, auditors, customers and payers.

    The console runs until it receives SIGTERM or SIGINT. You normally do not start this program yourself: `cluster
    up` starts it with options derived from cluster.yaml.
    """
    options = ConsoleOptions(**values)
    if options.demo_users and (options.customers_only or not options.demo):
        raise click.UsageError("--demo-user requires --demo, and cannot be combined with --customers-only")
    confine(options)
    clock.start(options.max_clock_offset, options.clock_fault)
    scale_deadlines(options.payment_timeout)
    exit_with_parent(options.lifeline_fd)
    with quick_imports():
        serve = serve_customers if options.customers_only else serve_everyone
    sys.exit(run_node(lambda stop: _run(options, serve, stop)))


async def _run(options: ConsoleOptions, serve: _Serve, stop: asyncio.Event) -> None:
    server = WebServer("console", options, PeerKind.CLIENT, "tls" if options.tls else "plain")
    async with aclosing(Gateway(options.gateway, lambda: server.tls)) as gateway:
        await serve(options, server, gateway, stop)
