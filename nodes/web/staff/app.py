"""Adds the screens for operators and auditors, and their background tasks, to the pages for customers."""

import asyncio
from contextlib import AsyncExitStack, aclosing

from nodes.common.tasks import first_to_end
from nodes.core.process_names import GATEWAY
from nodes.http_server.gateway import Gateway, Proposed
from nodes.http_server.server import WebServer
from nodes.web.base.banks import follow_banks
from nodes.web.customers.app import CUSTOMER_SCREENS, Screens, create_app
from nodes.web.options import ConsoleOptions
from nodes.web.staff.cluster import chaos, in_doubt, overview
from nodes.web.staff.demo_load import DemoLoad
from nodes.web.staff.members import member_import, payout_iban, user_tasks, users
from nodes.web.staff.money import (
    accounts,
    drawers,
    payment_recalls,
    payments,
    payout_evidence,
    payouts,
    reconciliation,
    rescued,
    reversals,
    settlement,
    top_ups,
    unmatched,
)
from nodes.web.staff.monitor import Monitor
from nodes.web.staff.oversight import audit_log, proposals
from nodes.web.staff.state import StaffConsole

_STAFF_SCREENS = Screens(
    ["nodes.web.staff", *(f"nodes.web.staff.{name}" for name in ("cluster", "money", "members", "oversight"))],
    [
        screen.router
        for screen in (
            overview,
            chaos,
            accounts,
            rescued,  # before the route of a drawer's account
            drawers,
            users,
            top_ups,
            unmatched,
            member_import,
            user_tasks,
            payout_iban,
            settlement,
            payout_evidence,  # before the route of a run's ID
            payouts,
            reconciliation,
            payments,
            reversals,
            payment_recalls,
            in_doubt,
            proposals,
            audit_log,
        )
    ],
    [(Proposed, proposals.respond_with_proposal)],
)
ALL_SCREENS = (_STAFF_SCREENS, CUSTOMER_SCREENS)
"""The staff screens come first, because the customers' route /payments/{name} would also
match /payments/export."""


async def serve_everyone(config: ConsoleOptions, server: WebServer, gateway: Gateway, stop: asyncio.Event) -> None:
    """Serve all screens and monitor the cluster, until ``stop`` is set."""
    async with AsyncExitStack() as stack:

        async def connect(address: str) -> Gateway:
            return await stack.enter_async_context(aclosing(Gateway(address, lambda: server.tls)))

        replicas = {
            process.name: gateway if process.name == GATEWAY else await connect(process.address)
            for process in config.processes
            if process.node == GATEWAY
        }
        monitor, load = Monitor(config, lambda: server.tls), DemoLoad(config, gateway)
        console = StaffConsole(config, server, gateway, replicas, monitor, load)
        app = create_app(console, stop, ALL_SCREENS)
        await first_to_end(server.serve(app, stop), monitor.run(), load.run(), follow_banks(console))
