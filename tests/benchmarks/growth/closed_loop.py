"""The section about a closed loop's memory under a steady load."""

import random
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import psutil

from interbank import PaymentOrder, PaymentResult
from interbank.models import new_payment_id
from nodes.common.errors import CommandError
from nodes.core.process_names import GATEWAY
from orchestrator.lab.bench.campus import BANK
from tests.benchmarks.growth.figures import Figure, Settings
from tests.benchmarks.growth.memory import NodeMemory, describe_largest
from tests.benchmarks.growth.operating import MEMORY_TARGET_MB
from tests.benchmarks.growth.shop import History
from tests.benchmarks.slices import node_pids

_GROWTH_TARGET_MB = 5
_STEADY_PAYMENTS_MAX = 500_000
_PAYERS, _CALLERS, _BATCH_SIZE = 40, 4, 250
_SAMPLES = 10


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
