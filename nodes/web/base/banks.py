"""Keeps the console's list of banks current, because banks join and retire while it runs."""

import asyncio
from contextlib import aclosing, suppress
from dataclasses import replace

from interbank import ClientError
from interbank.v1.operator_pb2 import GatewayStatus, GetStatusRequest
from nodes.http_server.gateway import Gateway
from nodes.web.base.state import Console

_POLL_S = 1.0


async def follow_banks(console: Console) -> None:
    """Adopt the gateway's banks until cancelled. While the gateway is unavailable, the last answer stands."""
    known = console.config.banks
    while True:
        with suppress(ClientError):
            status = await _ask_leader(console)
            if names := [bank.name for bank in status.banks]:
                console.is_switch_only = status.is_switch_only
                if set(names) != set(known):
                    # The first bank is the forms' default, so the known banks keep their order.
                    known = tuple(name for name in dict.fromkeys([*known, *names]) if name in names)
                    console.config = replace(console.config, banks=known)
        await asyncio.sleep(_POLL_S)


async def _ask_leader(console: Console) -> GatewayStatus:
    status = await console.gateway.call(GetStatusRequest())
    if not status.HasField("gateway") and status.replica.leader_address:  # A follower does not forward this call.
        async with aclosing(Gateway(status.replica.leader_address, lambda: console.server.tls)) as leader:
            status = await leader.call(GetStatusRequest())
    return status.gateway
