"""One process of the DBOS peer, with its callers. It runs in .venv-dbos, and `callers.DbosWorkers` drives it.

A transfer is a durable workflow that debits the payer and then credits the payee, in the fair peer's schema. Both
statements are idempotent, so they share one step, which DBOS would run again after a crash.

The first line of the input has the settings in JSON. Each further line requests a slice, and is answered by a line
with the latency in seconds, the commits and the declines of each workflow.
"""

import gc
import json
import os
import random
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import cache
from queue import LifoQueue
from threading import Semaphore
from typing import Any

import psycopg
from dbos import DBOS, SetWorkflowID

from tests.benchmarks.batches import COMMITTED, DECLINED, Batch, Order, make_batches

_POST = "SELECT post(%s, %s, %s, %s, %s)"
_Lane = tuple[int, list[psycopg.Connection[Any]]]
_Sample = tuple[float, int, int]

_settings = json.loads(sys.stdin.readline())
_idle = LifoQueue[_Lane]()
_running = Semaphore(len(_settings["lanes"]))
_threads = ThreadPoolExecutor(128)
_batches = cache(make_batches)


@contextmanager
def _take_lane() -> Iterator[_Lane]:
    lane = _idle.get()
    try:
        yield lane
    finally:
        _idle.put(lane)


def _move_one(payer: int, order: Order) -> dict[str, str]:
    key, bank, payee, amount = order
    with _take_lane() as (lane, banks):
        try:
            with suppress(psycopg.errors.UniqueViolation):
                banks[bank].execute(_POST, (key, lane, payer, payee, -amount))
        except psycopg.errors.RaiseException:
            return {key: DECLINED}
        with suppress(psycopg.errors.UniqueViolation):
            banks[1 - bank].execute(_POST, (key, lane, payee, payer, amount))
    return {}


def _move_many(payer: int, batch: Sequence[Order], bank: int) -> dict[str, str]:
    """Make the payments of the batch that are paid from ``bank``."""
    orders = [order for order in batch if order[1] == bank]
    with _take_lane() as (lane, banks):
        keys, payers, payees, amounts = _format_columns(payer, orders)
        found = banks[bank].execute(
            "SELECT * FROM debit_many(%s, %s, %s, %s, %s)", (keys, lane, payers, payees, amounts)
        )
        # A payment that is already debited may still lack its credit, if the step was interrupted.
        refused = {key: outcome for key, outcome in found if outcome != COMMITTED}
        keys, payers, payees, amounts = _format_columns(payer, [row for row in orders if row[0] not in refused])
        banks[1 - bank].execute("SELECT credit_missing(%s, %s, %s, %s, %s)", (keys, lane, payees, payers, amounts))
    return refused


def _format_columns(payer: int, orders: Sequence[Order]) -> list[str]:
    """Return the arrays as text, which is cheaper than psycopg's conversion of each element."""
    keys, _, payees, amounts = list(zip(*orders, strict=True)) or [()] * 4
    return ["{" + json.dumps(column)[1:-1] + "}" for column in (keys, [payer] * len(keys), payees, amounts)]


@DBOS.step()
def _move(payer: int, orders: Sequence[Order]) -> dict[str, str]:
    if len(orders) == 1:
        return _move_one(payer, orders[0])
    other_direction = _threads.submit(_move_many, payer, orders, 1)
    return _move_many(payer, orders, 0) | other_direction.result()


@DBOS.workflow()
def transfer(payer: int, orders: Sequence[Order]) -> dict[str, str]:
    """Return the outcome of each payment that has not committed, by its ID."""
    refused: dict[str, str] = _move(payer, orders)
    return refused


def _pay(payer: int, batch: Batch) -> _Sample:
    sent_s = time.monotonic()
    # The newest ID of a batch is never a repeat.
    with _running, SetWorkflowID(max(batch.orders)[0]):
        refused = transfer(payer, batch.orders)
    latency_s = time.monotonic() - sent_s
    batch.check((order[0], refused.get(order[0], COMMITTED)) for order in batch.orders)
    return latency_s, batch.commits, batch.declines


def _call(caller: int, *, payers: int, payees: int, size: int, per_s: float, until_s: float) -> list[_Sample]:
    """Pay in a closed loop, or with ``per_s`` at random times. The payers' numbers follow those of the payees."""
    payer, batches = payees + caller % payers, _batches(caller, payees, size)
    samples, arrivals, due_s = [], [], time.monotonic()
    while time.monotonic() < until_s:
        if per_s:
            due_s += random.expovariate(per_s)
            time.sleep(max(0, due_s - time.monotonic()))
            arrivals.append(_threads.submit(_pay, payer, next(batches)))
        else:
            samples.append(_pay(payer, next(batches)))
    return samples + [arrival.result() for arrival in arrivals]


def _open_lane(number: int) -> None:
    _idle.put((number, [psycopg.connect(bank, autocommit=True) for bank in _settings["banks"]]))


def main() -> None:
    """Serve until the input ends."""
    DBOS(
        config={
            "name": "transfer",
            "executor_id": str(os.getpid()),
            "system_database_url": _settings["system_database"],
            "log_level": "ERROR",
            "use_listen_notify": False,
            "db_engine_kwargs": {"pool_pre_ping": False, "pool_use_lifo": True, "pool_size": 12},
        }
    )
    DBOS.launch()
    try:
        list(_threads.map(_open_lane, _settings["lanes"]))
        gc.freeze()
        gc.set_threshold(100_000, 20, 50)
        sys.stdout.write("[]\n")
        for load in map(json.loads, sys.stdin):
            calls = [_threads.submit(_call, caller, **load) for caller in load.pop("callers")]
            sys.stdout.write(json.dumps([sample for call in calls for sample in call.result()]) + "\n")
    finally:
        DBOS.destroy()


if __name__ == "__main__":
    main()
