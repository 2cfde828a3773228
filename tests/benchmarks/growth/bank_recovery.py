"""The section in which the merchant's bank recovers from nothing, while customers pay between two other banks."""

import asyncio
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import AsyncExitStack

from interbank import AsyncClient, PaymentOrder, PaymentResult
from nodes.storage import database_at
from orchestrator.supervisor.lifecycle.maintenance import bank_stopped
from tests.benchmarks.growth.figures import Figure, Settings
from tests.benchmarks.growth.memory import Cost, run_command
from tests.benchmarks.growth.operating import RECOVER_BANK, cost_figures
from tests.benchmarks.growth.shop import MERCHANT_BANK, PASSWORD, History, Shop, customer, require

_PAYEES = {1: 2, 2: 1, 4: 5, 5: 4}
"""The payee of each payer, by customer number. None of them has an account at the merchant's bank."""
_LOADS = {"in batches of 1,024": (len(_PAYEES), 1024), "for a single payer": (1, 1)}
"""The number of payers, and the number of payments that each has in flight."""


class _Payers:
    """Counts the commits and the elapsed time of each load in each period, and all other outcomes."""

    def __init__(self, slice_s: float) -> None:
        self.clients: dict[int, AsyncClient] = {}
        self.committed, self.failures = Counter[tuple[str, str]](), Counter[str]()
        self._elapsed_s, self._slice_s = defaultdict[tuple[str, str], float](float), slice_s

    def rate(self, load: str, period: str) -> float:
        """Return the mean in payments per second, because a median of slices would hide a stall."""
        return self.committed[load, period] / self._elapsed_s[load, period]

    async def pay(self, period: str, rounds: int = 1) -> None:
        """Run one slice of each load in each round."""
        for load, (payers, size) in [*_LOADS.items()] * rounds:
            started_s = time.monotonic()
            counts = await asyncio.gather(*(self._pay_slice(payer, size) for payer in [*_PAYEES][:payers]))
            self.committed[load, period] += sum(counts)
            self._elapsed_s[load, period] += time.monotonic() - started_s

    async def _pay_slice(self, payer: int, size: int) -> int:
        source, target = ("@".join(customer(number)) for number in (payer, _PAYEES[payer]))
        committed, end_s = 0, time.monotonic() + self._slice_s
        while time.monotonic() < end_s:
            orders = [PaymentOrder.create(source, target, currency="INR", amount_minor=100) for _ in range(size)]
            for result in await self.clients[payer].pay_many(orders):
                if not isinstance(result, PaymentResult):
                    self.failures[type(result).__name__] += 1
                elif result.outcome != "committed":
                    self.failures[result.reason] += 1
                else:
                    committed += 1
        return committed


def _lose_and_recover(shop: Shop) -> Cost:
    with bank_stopped(shop.config, MERCHANT_BANK, kill=True):
        database_at(shop.config.database(MERCHANT_BANK)).destroy()
    return run_command(shop, "recover", MERCHANT_BANK, "--reason", "benchmark")


async def _pay_throughout(shop: Shop, payers: _Payers, rounds: int) -> Cost:
    async with AsyncExitStack() as stack:
        for payer in _PAYEES:
            client = AsyncClient(shop.address, shop.load_tls(), retry=False)  # A retry would hide a failure.
            payers.clients[payer] = await stack.enter_async_context(client)
            await client.login(customer(payer)[0], PASSWORD)
        await payers.pay("warm-up")
        await payers.pay("before", rounds)
        recovery = asyncio.create_task(asyncio.to_thread(_lose_and_recover, shop))
        while not recovery.done():
            await payers.pay("during")
        await payers.pay("after", rounds)
        return recovery.result()


def measure_bank_recovery(history: History, settings: Settings) -> Iterator[Figure]:
    """Compare the other banks' rates during the recovery with the mean of their rates before and after it."""
    payers = _Payers(settings.slice_s)
    with history.serving() as shop:
        cost = asyncio.run(_pay_throughout(shop, payers, settings.rounds))
        require(shop.merchant_balance_minor() == history.balance_minor, "the merchant's balance has changed")
    yield from cost_figures(RECOVER_BANK, history, cost)
    for load in _LOADS:
        before, during, after = (payers.rate(load, period) for period in ("before", "during", "after"))
        title = f"Other banks' rate {load} during that recovery, relative to before and after"
        note = f"Payments/s: {before:,.0f} before, {during:,.0f} during, {after:,.0f} after."
        yield Figure(title, history.payments, 2 * during / (before + after), note, at_least=0.6)
    note = f"{payers.committed.total():,} payments committed."
    yield Figure("Other banks' failed payments", history.payments, payers.failures.total(), note, at_most=0)
    require(not payers.failures, f"payments between the other banks failed: {dict(payers.failures)}")
