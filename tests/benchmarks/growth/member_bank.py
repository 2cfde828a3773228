"""The section about a member bank's own commands, alone and beside a payer."""

import asyncio
import json
import statistics
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from interbank.v1.settlement_pb2 import GetWindowRequest
from orchestrator.admin.client import connect_gateway
from orchestrator.output.errors import NEEDS_ATTENTION
from tests.benchmarks.growth.figures import Figure, Settings
from tests.benchmarks.growth.paying import Payers, log_in_payers
from tests.benchmarks.growth.shop import MERCHANT_BANK, TIMEOUT_S, History, Shop, require

_ITEMS_MAX = 100_000
_PAYMENTS_PER_ITEM = 4
"""A small history gets a small report, so that a trial run stays short."""
_FILLING_SLICE_S = 0.05


def measure_own_view(history: History, settings: Settings) -> Iterator[Figure]:
    """Time the commands of the merchant's bank, from the start of their processes to their exit."""
    size = history.payments
    with history.serving() as shop, asyncio.Runner() as runner, log_in_payers(shop, runner) as payers:
        window = _close_large_window(shop, payers, min(_ITEMS_MAX, size // _PAYMENTS_PER_ITEM))
        run = partial(_run_as_bank, shop, write_bank_directory(shop, MERCHANT_BANK))
        report = json.loads(run("report", window, "-o", "json"))
        items = report["out_count"] + report["in_count"] + report["within_count"]

        def download() -> None:
            # The command itself fails unless the items add up to the report.
            require(len(run("report", window, "-o", "csv").splitlines()) == 1 + items, "the report lacks items")

        commands = {
            "`cluster bank status`": (partial(run, "status"), "", 1),
            "`cluster bank report` as CSV": (download, f"The report has {items:,} items.", 10),
        }
        for title, (command, note, target_s) in commands.items():
            alone_s, beside_s, ratios = [], [], []
            for _ in range(settings.rounds):
                alone_s.append(_time(command))
                _, undisturbed = _beside_payer(partial(time.sleep, settings.slice_s), payers)
                duration_s, rate = _beside_payer(command, payers)
                beside_s.append(duration_s)
                ratios.append(rate / undisturbed)
            yield Figure(f"{title} (s)", size, statistics.median(alone_s), note, at_most=target_s)
            yield Figure(f"{title}, beside a payer (s)", size, statistics.median(beside_s), at_most=target_s)
            rate_title = f"Single payer's rate beside {title}, relative to no readers"
            yield Figure(rate_title, size, statistics.median(ratios), at_least=0.6)


def _close_large_window(shop: Shop, payers: Payers, transfers: int) -> str:
    """Close a window with at least this many transfers, and return its number. The history's windows are small."""
    with connect_gateway(shop.config) as gateway:
        first = gateway.call(GetWindowRequest()).window.transfers
        while (window := gateway.call(GetWindowRequest()).window).transfers < first + transfers:
            payers.in_batches(_FILLING_SLICE_S)
    shop.run("settlement", "close", str(window.number))
    return str(window.number)


def write_bank_directory(shop: Shop, bank: str) -> Path:
    """Return a directory as a bank on its own host has it, without the cluster.yaml that takes long to load."""
    directory = shop.folder.root / "bank"
    directory.mkdir()
    (directory / "certs").symlink_to(shop.folder.certs)
    addresses = shop.config.addresses
    (directory / "start").write_text(f"bank --gateway {addresses['gateway']} --listen {addresses[bank]}")
    return directory


def _run_as_bank(shop: Shop, directory: Path, *arguments: str) -> str:
    options = "--folder", str(directory), "--bank", MERCHANT_BANK
    done = shop.run("bank", *arguments, *options, check=False, timeout_s=TIMEOUT_S)
    require(done.returncode in (0, NEEDS_ATTENTION) and "unknown" not in done.stdout, done.stderr or done.stdout)
    return done.stdout


def _time(command: Callable[[], object]) -> float:
    started_s = time.monotonic()
    command()
    return time.monotonic() - started_s


def _beside_payer(command: Callable[[], object], payers: Payers) -> tuple[float, float]:
    """Return the seconds that a command takes while one customer pays, and that customer's payments per second."""
    with ThreadPoolExecutor(1) as thread:
        timing = thread.submit(_time, command)
        rate = payers.singly_until(timing.done)
        return timing.result(), rate
