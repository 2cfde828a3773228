"""Periodically compares the gateway's clock with the banks' clocks (see `nodes.core.clocks`)."""

import asyncio
from contextlib import suppress

from nodes.common.clock import clock
from nodes.common.tasks import cancel_all
from nodes.gateway.banks.connection import BankConnection
from nodes.gateway.engine import PaymentEngine


async def compare_clocks(engine: PaymentEngine) -> None:
    """Ask each connected bank for its time periodically, until cancelled. A slow bank delays no other bank."""
    calls: dict[str, asyncio.Task[None]] = {}
    try:
        while True:
            await clock.wait_for_next_comparison()
            engine.judge_clocks()
            for name, connection in engine.banks.connections.items():
                if name in clock.evidence.banks and (name not in calls or calls[name].done()):
                    calls[name] = asyncio.create_task(_compare(engine, connection))
    finally:
        await cancel_all(*calls.values())
        clock.evidence.banks.clear()


async def _compare(engine: PaymentEngine, connection: BankConnection) -> None:
    with suppress(ConnectionError):
        sample = await connection.get_time()
        if connection.is_connected:
            engine.record_bank_time(connection.name, sample)
