"""The load generator: ``python -m orchestrator.chaos.bench.generator``, configured by an `Order`.

It logs its users in, reports that, waits for the signal to start, and pays until its time is over.
Each caller sends its next payment as soon as the last is answered, so the load is as high as the
cluster allows and no higher. Then it waits for another signal, because its own cost can only be
read while it is still running.
"""

import argparse
import asyncio
import sys
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from itertools import cycle, islice
from multiprocessing.connection import Connection
from typing import Any

import grpc
from uuid_utils import uuid7

from interbank import AsyncClient, ClientError, PaymentRequest
from interbank.names import Identity, PeerKind
from interbank.tls import Tls, dial, load_tls
from interbank.v1 import payment_pb2 as pb
from interbank.v1 import payment_pb2_grpc
from nodes.common.parent_watch import exit_with_parent
from orchestrator.chaos.bench.callers import (
    Metadata,
    Recorder,
    pay_by_call,
    pay_by_client,
    pay_on_stream,
    pay_one_by_one,
    write_requests,
)
from orchestrator.chaos.bench.loads import Call
from orchestrator.chaos.bench.orders import MEASURED, MEASURING, READY, Order, Tally
from orchestrator.chaos.bench.routes import Route, circle, draw_routes

_LOGIN_TIMEOUT_S = 10.0

Payer = Callable[[Recorder], Coroutine[Any, Any, None]]
"""Pays as one user until the recorder is over, then finishes payments in flight. May run many times at once."""


async def generate(order: Order, line: Connection) -> Tally:
    """Carry out an order and report its progress on the line; return when no payment is in flight."""
    tls = load_tls(order.files, kind=PeerKind.CLIENT)
    recorder = Recorder()
    open_payers = _open_clients if order.load.call is Call.CLIENT else _open_plain
    async with open_payers(order, tls) as payers:
        await _say_and_wait(line, READY)
        tasks = [asyncio.create_task(pay(recorder)) for pay in islice(cycle(payers), order.load.callers)]
        await asyncio.sleep(order.warm_up_s)
        line.send(MEASURING)
        recorder.begin()
        await asyncio.sleep(order.for_s)
        recorder.end()
        await _say_and_wait(line, MEASURED)
        await asyncio.gather(*tasks)
    return recorder.tally


@asynccontextmanager
async def _open_plain(order: Order, tls: Tls) -> AsyncIterator[list[Payer]]:
    """Log all payers in over one shared channel, on which they call the gateway directly."""
    gateway = Identity(tls.identity.cluster, PeerKind.GATEWAY)
    async with dial(order.address, tls, gateway) as channel:
        stub = payment_pb2_grpc.PaymentServiceStub(channel)
        payers: list[Payer] = []
        for payer in order.payers:
            login = await _log_in(stub, payer, order.password)
            requests = write_requests(_routes_of(payer, order), order.currency)
            if order.load.call is Call.STREAM:
                payers.append(partial(pay_on_stream, stub, login, requests, order.load.batch))
            else:
                payers.append(partial(pay_one_by_one, partial(pay_by_call, stub, login), requests))
        yield payers


@asynccontextmanager
async def _open_clients(order: Order, tls: Tls) -> AsyncIterator[list[Payer]]:
    """Log each payer in with a separate client, which all callers of that payer share."""
    async with AsyncExitStack() as stack:
        payers: list[Payer] = []
        for payer in order.payers:
            client = await stack.enter_async_context(AsyncClient(order.address, tls))
            await client.log_in(payer, order.password)
            requests = (
                PaymentRequest(str(uuid7()), *route, 1, order.currency) for route in _routes_of(payer, order)
            )
            payers.append(partial(pay_one_by_one, partial(pay_by_client, client), requests))
        yield payers


def _routes_of(payer: str, order: Order) -> Iterator[Route]:
    return draw_routes(payer, order.payees, order.banks) if order.payees else circle(payer, order.banks)


async def _log_in(stub: "payment_pb2_grpc.PaymentServiceAsyncStub", user: str, password: str) -> Metadata:
    answer = await stub.Login(pb.LoginRequest(user=user, password=password), timeout=_LOGIN_TIMEOUT_S)
    return [("authorization", f"Bearer {answer.token}")]


async def _say_and_wait(line: Connection, word: str) -> None:
    line.send(word)
    await asyncio.to_thread(line.recv)


def main() -> int:
    """Carry out one order; print an error as one line on standard error."""
    parser = argparse.ArgumentParser(prog="python -m orchestrator.chaos.bench.generator", description=__doc__)
    parser.add_argument("--lifeline-fd", type=int)
    parser.add_argument("--line-fd", type=int, required=True, help="where the `Order` comes from")
    flags = parser.parse_args()
    exit_with_parent(flags.lifeline_fd)
    line = Connection(flags.line_fd)
    try:
        line.send(asyncio.run(generate(line.recv(), line)))
    except grpc.aio.AioRpcError as error:
        sys.stderr.write(f"{error.code().name}: {error.details()}\n")
        return 1
    except ClientError as error:
        sys.stderr.write(f"{error}\n")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
