"""A closed loop's real account: the section about the reconciliation, and the account's next statement."""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from datetime import datetime
from decimal import Decimal
from statistics import median
from zoneinfo import ZoneInfo

from interbank.money import format_money
from nodes.core.closed_loop.bank_transfers import BankTransfer
from nodes.core.closed_loop.real_account import RealAccount, add_days
from nodes.core.funding.top_up import reference_of
from nodes.core.process_names import GATEWAY
from nodes.core.settlement import Window
from nodes.storage import database_at
from nodes.storage.gateway_tables import BANK_TRANSFER
from orchestrator.lab.bench.campus import BANK
from orchestrator.supervisor.lifecycle import postgres
from tests.benchmarks.growth.figures import Figure, Settings
from tests.benchmarks.growth.pages import load_s
from tests.benchmarks.growth.shop import OPERATOR, TIMEOUT_S, History, Shop, require
from tests.support import camt

_PAGE_TARGET_MS = 2000
_TRANSFER_AMOUNT = "20.00"


def _read_records(shop: Shop) -> tuple[RealAccount, list[BankTransfer], Sequence[Window]]:
    """Return the real account of a stopped cluster, its entries, and the closed windows."""

    async def read() -> tuple[RealAccount, list[BankTransfer], Sequence[Window]]:
        async with await database_at(shop.config.database(GATEWAY)).open_gateway() as store:
            entries = [row async for change in store.tables.snapshot([BANK_TRANSFER]) for row in change.rows]
            [account] = await store.tables.real_accounts.read_rows()
            return account, entries, await store.windows()

    with postgres.running(shop.config):
        return asyncio.run(read())


def measure_reconciliation(history: History, settings: Settings) -> Iterator[Figure]:
    """Load the page for now, for a closed month, and for that month once signed, each directly after a start.

    A baseline loads the page of the same month, which it cannot sign.
    """
    with history.copy() as shop:
        account, entries, windows = _read_records(shop)
        zone = ZoneInfo(shop.config.time_zone)
        closes = {it.number: str(datetime.fromtimestamp(it.closed_at_us / 1e6, zone).date()) for it in windows}
        first_missing = add_days(account.imported_through, 1)
        number = max((number for number, day in closes.items() if day <= first_missing), default=0)
        require(number, "the statements cover no closed month")
        later_minor = sum(entry.signed_minor for entry in entries if entry.booking_date >= closes[number])
        month = f"/reconciliation?window={number}"

        def measure(title: str, path: str, balance_minor: int) -> Figure:
            shop.serve()
            with shop.browser(OPERATOR) as browser:
                expected = format_money(balance_minor, "EUR")
                first_ms, *later_ms = (1000 * load_s(browser, path, expected) for _ in range(1 + settings.rounds))
            note = f"Later loads took at most {max(later_ms):,.0f} ms. The account has {len(entries):,} entries."
            return Figure(f"{title} (ms)", history.payments, max(first_ms, *later_ms), note, _PAGE_TARGET_MS)

        yield measure("The reconciliation for now", "/reconciliation", account.balance_minor)
        shop.down()
        yield measure("The reconciliation of a closed month", month, account.balance_minor - later_minor)
        shop.run(
            "books", str(number), "--sign", "--allow-unresolved", "--yes", "--by", OPERATOR, timeout_s=TIMEOUT_S
        )
        shop.down()
        yield measure("The reconciliation of a signed month", month, account.balance_minor - later_minor)
        for baseline in settings.baselines[-1:]:
            with baseline.serving() as other:
                ours_s, theirs_s = _time_in_turns([shop, other], month, settings.rounds)
            title = "The reconciliation of a signed month, relative to the baseline's closed month"
            note = f"{1000 * ours_s:,.0f} against {1000 * theirs_s:,.0f} ms, as medians."
            yield Figure(title, history.payments, ours_s / theirs_s, note, at_most=1)


def _time_in_turns(shops: Sequence[Shop], path: str, rounds: int) -> list[float]:
    """Return each cluster's median time for a page. They take turns, so that the machine's speed affects all."""
    with ExitStack() as stack:
        browsers = [stack.enter_context(shop.browser(OPERATOR)) for shop in shops]
        loads_s = [[load_s(browser, path, "Total held") for browser in browsers] for _ in range(rounds)]
    return [median(times_s) for times_s in zip(*loads_s, strict=True)]


def next_statement(account: RealAccount, members: Sequence[str]) -> bytes:
    """Return the statement of the next day, on which the ``members`` top up."""
    day = add_days(account.imported_through, 1)
    entries = [camt.booking(day, _TRANSFER_AMOUNT, reference_of(f"{member}@{BANK}")) for member in members]
    return camt.file_of(*entries, opening=str(Decimal(account.balance_minor) / 100))
