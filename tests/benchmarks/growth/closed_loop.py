"""The sections about a closed loop's payments: their cost, and the memory under a steady load."""

import asyncio
import random
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack
from functools import partial

import psutil

from interbank import AsyncClient, PaymentOrder, PaymentResult
from interbank.arguments import new_payment_id
from nodes.common.errors import CommandError
from nodes.core.process_names import GATEWAY
from orchestrator.lab.bench.campus import BANK
from orchestrator.lab.bench.generator import Samples
from tests.benchmarks.growth.figures import Figure, Settings
from tests.benchmarks.growth.memory import NodeMemory, describe_largest
from tests.benchmarks.growth.operating import MEMORY_TARGET_MB
from tests.benchmarks.growth.paying import log_in_readers
from tests.benchmarks.growth.shop import MERCHANT, PASSWORD, History, Shop
from tests.benchmarks.growth.visit import PAYEE, PAYER, fund_payer
from tests.benchmarks.slices import Slice, System, alternate, median, median_ratio, node_pids

_GROWTH_TARGET_MB = 5
_STEADY_PAYMENTS_MAX = 500_000
_PAYERS, _CALLERS, _BATCH_SIZE = 40, 4, 250
_SAMPLES = 10
_READERS = 16


def _prepare_loads(
    shop: Shop, runner: asyncio.Runner, stack: ExitStack, slice_s: float
) -> list[Callable[[], Slice]]:
    """Return what measures a member who pays without a pause: alone, and beside readers of a stall's history."""

    async def pay(for_s: float) -> Samples:
        samples, end_s = Samples(), time.monotonic() + for_s
        while (sent_s := time.monotonic()) < end_s:
            order = PaymentOrder(new_payment_id(), f"{PAYER}@{BANK}", f"{PAYEE}@{BANK}", 1, "EUR")
            [result] = await client.pay_many([order])
            samples.record(result.outcome if isinstance(result, PaymentResult) else str(result), sent_s)
        return samples

    fund_payer(shop)
    clients, system = AsyncExitStack(), System("the payer", [*node_pids(shop).values()])
    stack.callback(lambda: runner.run(clients.aclose()))
    client = runner.run(clients.enter_async_context(AsyncClient(shop.address, shop.load_tls())))
    runner.run(client.login(PAYER, PASSWORD))
    readers = runner.run(log_in_readers(shop, [MERCHANT] * _READERS, clients))
    alone = partial(system.measure, lambda for_s: runner.run(pay(for_s)), slice_s)
    return [alone, partial(readers.beside, runner, alone)]


def measure_payments(histories: Sequence[History], settings: Settings) -> Iterator[Figure]:
    """Measure a payment's CPU time, and the rate of payments beside readers. A baseline takes turns with that."""
    contestants, size = dict[str, Callable[[], Slice]](), histories[-1].payments
    with asyncio.Runner() as runner, ExitStack() as stack:
        for name, history in zip(("ours", "theirs"), (histories[-1], *settings.baselines[-1:]), strict=False):
            loads = _prepare_loads(stack.enter_context(history.serving()), runner, stack, settings.slice_s)
            contestants[f"{name} alone"], contestants[f"{name} beside"] = loads
        alternate(contestants, 1)
        slices = alternate(contestants, settings.rounds)
    cpu, rate = "A payment's CPU time", f"A payer's rate beside {_READERS} readers"
    yield Figure(f"{cpu} (µs)", size, median(slices["ours alone"]).cpu_us)
    yield Figure(f"{rate} (payments/s)", size, median(slices["ours beside"]).payments_per_s)
    if settings.baselines:
        alone, beside = (median_ratio(slices[f"ours {it}"], slices[f"theirs {it}"]) for it in ("alone", "beside"))
        yield Figure(f"{cpu} relative to the baseline", size, alone.cpu_us, at_most=1)
        yield Figure(f"{rate} relative to the baseline", size, beside.payments_per_s, at_least=1)


def _peak_figure(operation: str, history: History, nodes: NodeMemory) -> Figure:
    title, peaks_mb = f"{operation}: peak memory of the largest node (MB)", nodes.peaks_mb()
    return Figure(title, history.payments, max(peaks_mb.values()), describe_largest(peaks_mb), MEMORY_TARGET_MB)


def measure_steady_load(history: History, _: Settings) -> Iterator[Figure]:
    """Let members pay the stalls a cent at a time, and sample the gateway's memory after each tenth."""
    payers, all_stalls = history.campus.list_members()[:_PAYERS], history.campus.list_stalls()
    share = max(1, min(_STEADY_PAYMENTS_MAX, history.payments // 4) // (_SAMPLES * _PAYERS))
    with history.serving() as shop, ExitStack() as stack:
        file = shop.folder.root.with_name("top-ups.csv")
        file.write_text(
            "account,amount\n" + "".join(f"{user}@{BANK},{share * _SAMPLES / 100}\n" for user in payers)
        )
        shop.run("account", "deposit-file", str(file), "--id", "steady", "--reason", "top-up", "--yes")
        clients = {user: stack.enter_context(shop.connect(user, retry=True, renew=True)) for user in payers}

        def pay(user: str) -> None:
            for done in range(0, share, _BATCH_SIZE):
                stalls = random.choices(all_stalls, k=min(_BATCH_SIZE, share - done))
                orders = [
                    PaymentOrder(new_payment_id(), f"{user}@{BANK}", f"{to}@{BANK}", 1, "EUR") for to in stalls
                ]
                for result in clients[user].pay_many(orders):
                    if not (isinstance(result, PaymentResult) and result.outcome == "committed"):
                        raise CommandError(f"a payment has not committed: {result}")

        nodes, gateway = NodeMemory(shop), psutil.Process(node_pids(shop)[GATEWAY])
        callers, sizes_mb = stack.enter_context(ThreadPoolExecutor(_CALLERS)), []
        for _sample in range(_SAMPLES):
            list(callers.map(pay, payers))
            sizes_mb.append(gateway.memory_info().rss / 2**20)
        title = f"Steady load of {share * _SAMPLES * _PAYERS:,} payments"
        yield _peak_figure(title, history, nodes)
    growth_mb = max(sizes_mb) - max(sizes_mb[: _SAMPLES // 2])
    note = f"After each tenth, it had {', '.join(f'{size_mb:.0f}' for size_mb in sizes_mb)} MB."
    title += ": the gateway's growth in the second half (MB)"
    yield Figure(title, history.payments, growth_mb, note, at_most=_GROWTH_TARGET_MB)
