"""The rate of commits when one process offers ten times what the cluster can take, relative to that capacity."""

import asyncio
import itertools
import json
import ssl
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress

from interbank import AsyncClient, ClientError, new_payment_id
from interbank.names import split_address
from nodes.common.tasks import cancel_all
from orchestrator.lab.bench.generator import GeneratorConfig

Pay = Callable[[], Awaitable[bool]]
"""Makes a payment, and returns whether it has committed."""

_FACTOR, _TIMEOUT_S, _TICK_S = 10, 10.0, 0.01
_CALLERS = 128


async def measure_capacity(pay: Pay, for_s: float) -> float:
    """Return the commits a second of callers that each wait for their answers."""
    started_s, commits = time.monotonic(), 0

    async def call() -> None:
        nonlocal commits
        while time.monotonic() < started_s + for_s:
            is_committed = await pay()
            commits += is_committed

    await asyncio.gather(*(call() for _ in range(_CALLERS)))
    return commits / (time.monotonic() - started_s)


async def measure_overload(pay: Pay, capacity_per_s: float) -> float:
    """Return the commits a second that callers see, once the first payments have had time to time out.

    If the process cannot start the payments on time, it starts them as fast as it can.
    """
    started_s, committed_at_s, tasks = time.monotonic(), list[float](), set[asyncio.Task[None]]()

    async def call() -> None:
        if await pay():
            committed_at_s.append(time.monotonic())

    per_tick = max(1, round(_FACTOR * capacity_per_s * _TICK_S))
    for tick in itertools.count(1):
        for _ in range(per_tick):
            tasks.add(task := asyncio.create_task(call()))
            task.add_done_callback(tasks.discard)
        await asyncio.sleep(started_s + tick * _TICK_S - time.monotonic())
        if (now_s := time.monotonic()) > started_s + 2 * _TIMEOUT_S:
            break
    rate = sum(at_s > started_s + _TIMEOUT_S for at_s in committed_at_s) / (now_s - started_s - _TIMEOUT_S)
    await asyncio.wait(tasks, timeout=2 * _TIMEOUT_S)
    await cancel_all(*tasks)
    return rate


def pay_by_library(client: AsyncClient, config: GeneratorConfig) -> Pay:
    """Return a function that pays as the client's user."""
    pairs = config.account_pairs(config.payers[0])

    async def pay() -> bool:
        with suppress(ClientError):
            result = await client.pay(*next(pairs), currency=config.currency, amount_minor=1, timeout=_TIMEOUT_S)
            return result.outcome == "committed"
        return False

    return pay


def pay_by_http(address: str, context: ssl.SSLContext, api_key: str, config: GeneratorConfig) -> Pay:
    """Return a function that pays over a bounded pool of connections, as HTTP clients do.

    It writes the requests itself, because httpx needs more CPU time for a payment than the cluster does.
    """
    pairs, pool = config.account_pairs(config.payers[0]), asyncio.Semaphore(_CALLERS)
    idle: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = []

    async def exchange() -> bool:
        reader, writer = (
            idle.pop() if idle else await asyncio.open_connection(*split_address(address), ssl=context)
        )
        payer, payee = next(pairs)
        body = json.dumps(
            {"payer_account": payer, "payee_account": payee, "amount_minor": "1", "currency": config.currency}
        )
        writer.write(
            f"POST /v1/payments HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {api_key}\r\n"
            f"Idempotency-Key: {new_payment_id()}\r\nContent-Type: application/json\r\n"
            f"Content-Length: {len(body)}\r\n\r\n{body}".encode()
        )
        head = (await reader.readuntil(b"\r\n\r\n")).lower()
        await reader.readexactly(int(head.partition(b"content-length:")[2].partition(b"\r")[0]))
        idle.append((reader, writer))
        return head.startswith(b"http/1.1 201")

    waiting = 0

    async def pay() -> bool:
        nonlocal waiting
        if waiting >= _FACTOR * _CALLERS:  # The pool's queue is bounded too.
            return False
        waiting += 1
        try:
            async with pool:
                return await exchange()
        except OSError, asyncio.IncompleteReadError:
            return False
        finally:
            waiting -= 1

    return pay
