"""The section about checkouts during the supervisor's weekly backup, which audits the whole history."""

import asyncio
import json
import statistics
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import chain

import psutil

from nodes.control.client import fetch_supervisor
from nodes.control.codes import EventCode
from orchestrator.lab.bench.generator import Samples
from orchestrator.lab.bench.shoppers import CheckoutStyle, Shoppers
from orchestrator.lab.harness.report import percentile
from orchestrator.lab.harness.workload import COMMITTED
from tests.benchmarks.growth.figures import Figure, Settings
from tests.benchmarks.growth.shop import MERCHANT_ACCOUNT, PASSWORD, History, Shop, customer, require

_LATENCY_TARGET = 2
_PAYER, _PAYER_BANK = customer(1)


class _Customer(Shoppers):
    """One customer of the history's merchant, at another bank than the merchant's."""

    def __init__(self, shop: Shop) -> None:
        super().__init__(shop, 1, CheckoutStyle())
        self.payer_bank, self.shop_account = _PAYER_BANK, MERCHANT_ACCOUNT

    def _credentials(self, number: int) -> dict[str, str]:
        return {"user": _PAYER, "password": PASSWORD}


def _find_backup(shop: Shop) -> list[psutil.Process]:
    """Return the processes of the scheduled backup, if it is running."""
    for child in psutil.Process(fetch_supervisor(shop.folder.control_socket)["pid"]).children():
        with suppress(psutil.NoSuchProcess):
            if "backup" in child.cmdline():
                return [child, *child.children(recursive=True)]
    return []


@contextmanager
def _suspended(processes: list[psutil.Process]) -> Iterator[None]:
    try:
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.suspend()
        yield
    finally:
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.resume()


async def _alternate(shop: Shop, slice_s: float) -> list[tuple[list[float], list[float]]]:
    """Return the latencies in milliseconds with the backup running and suspended, for each round until it ends."""
    shopper, samples, rounds = _Customer(shop), Samples(), []

    async def buy() -> list[float]:
        from_s = time.monotonic()
        await shopper.buy(slice_s, samples)
        return samples.window(from_s, time.monotonic()).latencies_ms

    async with shopper.prepared(samples):
        while not shop.folder.job_record(EventCode.BACKUP).exists():
            if _find_backup(shop):
                during = await buy()
                with _suspended(_find_backup(shop)):
                    rounds.append((during, await buy()))
            else:
                await asyncio.sleep(0.02)
    require(set(samples.outcomes) == {COMMITTED}, f"not every checkout was paid: {dict(samples.outcomes)}")
    return rounds


def measure_checkout_during_backup(history: History, settings: Settings) -> Iterator[Figure]:
    """Compare a checkout's latency while the backup runs with its latency while the backup is suspended."""
    with history.copy() as shop:
        shop.folder.config.write_text(shop.folder.config.read_text() + "backups: {directory: backups}\n")
        shop.start()
        rounds = asyncio.run(_alternate(shop, settings.slice_s))
        error = json.loads(shop.folder.job_record(EventCode.BACKUP).read_text())["error"]
    require(rounds and not error, f"the backup failed: {error or 'it ended before the first checkout'}")
    ratios = [statistics.median(during) / statistics.median(usual) for during, usual in rounds]
    during_ms, usual_ms = (sorted(chain.from_iterable(side)) for side in zip(*rounds, strict=True))
    title, size = "Checkout during the weekly backup", history.payments
    note = (
        f"The worst of {len(ratios)} rounds had {max(ratios):.2f}. The usual is {percentile(usual_ms, 50):.0f} ms."
    )
    yield Figure(
        f"{title}: median latency, relative to none", size, statistics.median(ratios), note, _LATENCY_TARGET
    )
    tail = percentile(during_ms, 99) / percentile(usual_ms, 99)
    note = f"The slowest checkout took {during_ms[-1]:,.0f} ms."
    yield Figure(f"{title}: 99th percentile, relative to none", size, tail, note, _LATENCY_TARGET)
