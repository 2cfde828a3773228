"""The sections about a closed loop's real account: the reconciliation, and the import of a day's statement."""

import asyncio
import json
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from datetime import date, datetime, timedelta
from decimal import Decimal
from statistics import median
from zoneinfo import ZoneInfo

from interbank.money import format_money
from nodes.core.closed_loop.bank_transfers import BankTransfer
from nodes.core.closed_loop.real_account import RealAccount, add_days
from nodes.core.closed_loop.top_up import reference_of
from nodes.core.process_names import GATEWAY
from nodes.core.settlement import Window
from nodes.storage import database_at
from nodes.storage.gateway_tables import BANK_TRANSFER
from orchestrator.lab.bench.campus import BANK, MEMBERS
from orchestrator.lab.bench.statements import IBAN, LAG_DAYS
from orchestrator.supervisor.lifecycle import postgres
from tests.benchmarks.growth.closed_loop import load_s, time_pages
from tests.benchmarks.growth.figures import Figure, Settings
from tests.benchmarks.growth.memory import run_command
from tests.benchmarks.growth.shop import OPERATOR, REAL_ACCOUNT, TIMEOUT_S, History, Shop, require
from tests.support import camt

_PAGE_TARGET_MS = 2000
_TRANSFERS_PER_DAY = 440
"""The campus has that many at its full size."""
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
                [figure] = time_pages(
                    history, settings, browser, [(title, path, format_money(balance_minor, "EUR"))]
                )
            note = f"{figure.note} The account has {len(entries):,} entries."
            return figure._replace(note=note, at_most=_PAGE_TARGET_MS)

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


def measure_import(history: History, settings: Settings) -> Iterator[Figure]:
    """Import the next daily statements with the command. Let a baseline import the same files."""
    with ExitStack() as stack:
        shops = [stack.enter_context(copied.copy()) for copied in (history, *settings.baselines[-1:])]
        account, _, _ = _read_records(shops[0])
        for shop in shops:
            if IBAN not in (text := shop.folder.config.read_text()):
                shop.folder.config.write_text(text.replace("ceiling:", f"{REAL_ACCOUNT}, ceiling:"))
            shop.serve()
        # The two take turns, so that a change in the machine's speed affects both.
        files = _next_statements(account, min(settings.rounds, LAG_DAYS))
        days_s = [[_import_s(shop, content) for shop in shops] for content in files]
    ours_s, *others_s = map(median, zip(*days_s, strict=True))
    title = f"Import of a day's {_TRANSFERS_PER_DAY} bank transfers: duration"
    yield Figure(f"{title} (s)", history.payments, ours_s, f"This is the median of {len(days_s)} days.")
    for theirs_s in others_s:
        note = f"{ours_s:.2f} against {theirs_s:.2f} s. The history of release 3.1 has no earlier statements."
        yield Figure(f"{title} relative to release 3.1", history.payments, ours_s / theirs_s, note, at_most=1)


def _next_statements(account: RealAccount, days: int) -> Iterator[bytes]:
    opening = Decimal(account.balance_minor) / 100
    for number in range(days):
        day = str(date.fromisoformat(account.imported_through) + timedelta(days=1 + number))
        members = MEMBERS[number * _TRANSFERS_PER_DAY :][:_TRANSFERS_PER_DAY]
        entries = [camt.booking(day, _TRANSFER_AMOUNT, reference_of(f"{member}@{BANK}")) for member in members]
        yield camt.file_of(*entries, opening=str(opening))
        opening += camt.total(*entries)


def _import_s(shop: Shop, content: bytes) -> float:
    (path := shop.folder.root.with_name("statement.xml")).write_bytes(content)
    with tempfile.TemporaryFile() as output:
        cost = run_command(
            shop, "account", "deposit-statement", str(path), "--yes", "--output", "json", stdout=output
        )
        output.seek(0)
        require(len(json.load(output)["credited"]) == _TRANSFERS_PER_DAY, "not every transfer was credited")
    return cost.duration_s
