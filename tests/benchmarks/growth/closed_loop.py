"""The sections about a closed loop: its screens, its searches, the month's report, and a steady load."""

import asyncio
import csv
import random
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import date, datetime, timedelta
from decimal import Decimal
from functools import cache
from zoneinfo import ZoneInfo

import httpx
import psutil

from interbank import PaymentOrder, PaymentResult
from interbank.api_key_format import api_key_id
from interbank.models import new_payment_id
from interbank.money import format_money
from interbank.names import format_transaction_id
from nodes.common.errors import CommandError
from nodes.core.closed_loop.short_references import short_reference
from nodes.core.models import THE_BANK, Decision, Kind
from nodes.core.process_names import GATEWAY
from nodes.storage import database_at
from nodes.web.base.cookies import till_cookie_name
from orchestrator.config.topology import ClusterConfig
from orchestrator.lab.bench.campus import BANK, MEMBERS, NEEDLE_NAME, NEEDLE_PAYER, STALLS, display_names, till_key
from orchestrator.supervisor.lifecycle import postgres
from tests.benchmarks.growth.figures import Figure, Settings
from tests.benchmarks.growth.memory import NodeMemory, describe_largest, run_command
from tests.benchmarks.growth.operating import MEMORY_TARGET_MB, cost_figures, duration_title
from tests.benchmarks.growth.shop import MERCHANT, NEEDLE_ID, OPERATOR, History, require
from tests.benchmarks.slices import node_pids

_PAGE_TARGET_MS, _GROWTH_TARGET_MB = 1000, 5
_COUNTING_TIMEOUT_S = 120
_SCAN_ROWS = 2000
_STEADY_PAYMENTS_MAX = 500_000
_PAYERS, _CALLERS, _BATCH_SIZE = 40, 4, 250
_SAMPLES = 10
_NO_RESULTS = 'class="empty'
_STALL_IBAN = "NL91ABNA0417164300"
_DAY = timedelta(days=1)
_TILL_ID = api_key_id(till_key(MERCHANT))


class _Books:
    """The correct answers, added up from all decisions without the search index or the stored turnover."""

    def __init__(self, zone: ZoneInfo) -> None:
        self.zone = zone
        self.sales_minor = Counter[date]()
        self.takings_minor, self.till_minor = Counter[date](), Counter[date]()
        """The takings of the busiest stall and of its first till, after refunds."""
        self.changes_minor = defaultdict[date, Counter[str]](Counter)
        """The change of each user's balance, by the first day of the month."""
        self.newest_id = self.newest_payer = self._newest_till = ""
        """The last sale of the busiest stall."""
        self.unused_references = {f"000-{number:03}" for number in range(1000)}

    def add(self, decision: Decision) -> None:
        transaction, day = (
            decision.transaction,
            datetime.fromtimestamp(decision.decided_at_us / 1e6, self.zone).date(),
        )
        transaction_id, amount_minor = format_transaction_id(*transaction.key), transaction.amount_minor
        self.unused_references.discard(short_reference(transaction_id))
        changes_minor = self.changes_minor[day.replace(day=1)]
        changes_minor[transaction.payer] -= amount_minor
        changes_minor[transaction.payee] += amount_minor
        if transaction.kind is Kind.PAYMENT and transaction.payee in STALLS:
            self.sales_minor[day] += amount_minor
            if transaction.payee == MERCHANT:
                self.newest_id, self.newest_payer = transaction_id, transaction.payer
                self._newest_till = transaction.till_id
                self._add_takings(day, amount_minor)
        elif transaction.kind is Kind.REFUND and transaction.payer == MERCHANT:
            self._add_takings(day, -amount_minor)  # In this history, a refund directly follows its sale.

    def _add_takings(self, day: date, amount_minor: int) -> None:
        self.takings_minor[day] += amount_minor
        if self._newest_till == _TILL_ID:
            self.till_minor[day] += amount_minor

    def balance_minor(self, user: str, month: date = date.max) -> int:
        """Return a balance at the end of a month, or of the history."""
        return sum(changes[user] for first, changes in self.changes_minor.items() if first <= month)


@cache
def _read_books(history: History) -> _Books:
    async def read(config: ClusterConfig) -> _Books:
        books = _Books(ZoneInfo(config.time_zone))
        async with await database_at(config.database(GATEWAY)).open_gateway() as store:
            for after in range(0, (await store.chain_head()).last_sequence, _SCAN_ROWS):
                for decision in await store.read_decisions(after, after + _SCAN_ROWS):
                    books.add(decision)
        return books

    with history.copy() as shop, postgres.running(shop.config):
        return asyncio.run(read(shop.config))


def _euros(amount_minor: int) -> str:
    return format_money(amount_minor, "EUR")


def _total(amounts_minor: Counter[date], first: date, end: date = date.max) -> str:
    """Return the HTML with which a page shows the total from ``first`` until before ``end``."""
    return f"<strong>{_euros(sum(minor for day, minor in amounts_minor.items() if first <= day < end))}</strong>"


def load_s(browser: httpx.Client, path: str, expected: str) -> float:
    """Return the seconds until a page or a stream has shown ``expected``. A page that times out is reloaded."""
    started_s, status = time.monotonic(), 503
    while status == 503 and time.monotonic() - started_s < _COUNTING_TIMEOUT_S:
        with browser.stream("GET", path) as response:
            status = response.status_code
            for line in response.iter_lines():
                if response.is_success and expected in line:
                    return time.monotonic() - started_s
                if time.monotonic() - started_s > _COUNTING_TIMEOUT_S:
                    break
    raise CommandError(f"{path} responded with status {status}, and does not show {expected}")


def time_pages(
    history: History, settings: Settings, browser: httpx.Client, pages: Iterable[tuple[str, str, str]]
) -> Iterator[Figure]:
    """Load each page, given as a title, a path and an expected text. The first load finds nothing cached."""
    for title, path, expected in pages:
        first_ms, *later_ms = (1000 * load_s(browser, path, expected) for _ in range(1 + settings.rounds))
        note = f"The first load took {first_ms:,.0f} ms, and later ones at most {max(later_ms):,.0f} ms."
        yield Figure(f"{title} (ms)", history.payments, max(first_ms, *later_ms), note, at_most=_PAGE_TARGET_MS)


def _peak_figure(operation: str, history: History, nodes: NodeMemory) -> Figure:
    title, peaks_mb = f"{operation}: peak memory of the largest node (MB)", nodes.peaks_mb()
    return Figure(title, history.payments, max(peaks_mb.values()), describe_largest(peaks_mb), MEMORY_TARGET_MB)


def measure_screens(history: History, settings: Settings) -> Iterator[Figure]:
    """Load the screens of a member, of the busiest stall and its till, and of an operator, after a start."""
    books = _read_books(history)
    day, (month, next_month) = max(books.sales_minor) - _DAY, sorted(books.changes_minor)[-2:]

    def takings(first: date, end: date) -> tuple[str, str]:
        path = f"/account/takings?start={first}T00:00&end={end}T00:00"
        return path, f"Total {_total(books.takings_minor, first, end)}"

    with history.serving() as shop:
        nodes = NodeMemory(shop)
        with shop.browser(MEMBERS[0]) as browser:
            pages = [("A member's wallet", "/account", _euros(books.balance_minor(MEMBERS[0])))]
            yield from time_pages(history, settings, browser, pages)
        with shop.browser(MERCHANT) as browser:
            pages = [
                ("The busiest stall's wallet", "/account", _euros(books.balance_minor(MERCHANT))),
                ("That stall's takings of a day", *takings(day, day + _DAY)),
                ("That stall's takings of a month", *takings(month, next_month)),
            ]
            yield from time_pages(history, settings, browser, pages)
        shift_us = int(datetime.combine(day, datetime.min.time(), books.zone).timestamp()) * 1_000_000
        for started_at_us, title, path, expected in (
            (0, "sale screen", "/till", 'name="amount"'),
            (shift_us, "payments, in a shift since yesterday", "/till/payments", _total(books.till_minor, day)),
            (
                0,
                "payments, in a shift as long as the history",
                "/till/payments",
                _total(books.till_minor, date.min),
            ),
        ):
            with shop.browser() as browser:
                browser.headers["Cookie"] = (
                    f"{till_cookie_name(shop.load_tls())}={started_at_us}.{till_key(MERCHANT)}"
                )
                yield from time_pages(history, settings, browser, [(f"A till's {title}", path, expected)])
        with shop.browser(OPERATOR) as browser:
            today, stream = datetime.now(books.zone).date(), "/overview/figures/live"
            pages = [
                ("The overview", "/overview", stream),
                (
                    "The overview's figures of today",
                    stream,
                    f"Sales today</span>{_total(books.sales_minor, today)}",
                ),
            ]
            yield from time_pages(history, settings, browser, pages)
        yield _peak_figure("Screens", history, nodes)
        shop.down()  # The loads of today's figures have counted a part of the chart.
        shop.serve()
        with shop.browser(OPERATOR) as browser:
            chart = (
                "The overview's chart of 30 days",
                stream,
                f"Sales {_total(books.sales_minor, today - 29 * _DAY)}",
            )
            yield from time_pages(history, settings, browser, [chart])


def measure_searches(history: History, settings: Settings) -> Iterator[Figure]:
    """Search for names and receipts, as an operator and as the busiest stall. Only the first page counts."""
    books = _read_books(history)
    day, name, unused = min(books.sales_minor), display_names()[books.newest_payer], min(books.unused_references)
    recent, old, sales = short_reference(books.newest_id), short_reference(NEEDLE_ID), "/account/takings/search"
    searches = {
        OPERATOR: [
            ("a name", f"/users?q={NEEDLE_NAME}", f"{NEEDLE_PAYER}@campus.example"),
            ("an unknown name", "/users?q=Nobody", _NO_RESULTS),
            ("a recent receipt", f"/payments?q={recent}", books.newest_id),
            ("the oldest receipt, with its day", f"/payments?q={old}&first={day}&last={day}", NEEDLE_ID),
            ("an unknown receipt", f"/payments?q={unused}", _NO_RESULTS),
        ],
        MERCHANT: [
            ("a recent payer's name", f"{sales}?q={name}", books.newest_id),
            ("the name on its oldest sale", f"{sales}?q={NEEDLE_NAME}", NEEDLE_ID),
            ("an unknown name", f"{sales}?q=Nobody", _NO_RESULTS),
            ("a recent receipt", f"{sales}?q={recent}", books.newest_id),
            ("the oldest receipt, with its day", f"{sales}?q={old}&day={day}", NEEDLE_ID),
            ("an unknown receipt", f"{sales}?q={unused}", _NO_RESULTS),
        ],
    }
    with history.serving() as shop:
        for user, whose in ((OPERATOR, "Staff's"), (MERCHANT, "A stall's")):
            with shop.browser(user) as browser:
                pages = [(f"{whose} search for {what}", path, expected) for what, path, expected in searches[user]]
                yield from time_pages(history, settings, browser, pages)


def measure_report(history: History, _: Settings) -> Iterator[Figure]:
    """Export the last whole month with the command and in the console, and open its pages."""
    books = _read_books(history)
    window, month = len(books.changes_minor) - 1, sorted(books.changes_minor)[-2]
    holders = books.changes_minor[min(books.changes_minor)].keys() - {THE_BANK}
    expected_minor = {f"{user}@{BANK}": books.balance_minor(user, month) for user in holders}

    def require_balances(export: bytes) -> None:
        rows = csv.DictReader(export.decode("utf-8-sig").splitlines())
        found_minor = {row["account"]: int(Decimal(row["closing_balance"]) * 100) for row in rows}
        require(found_minor == expected_minor, "the month's report has wrong closing balances")

    with history.serving() as shop, shop.browser(OPERATOR) as browser:
        nodes, file = NodeMemory(shop), shop.folder.root.with_name("month.csv")
        # The history has paid out every closed month by hand, so even a stall with an IBAN is owed nothing.
        shop.run("user", "iban", MERCHANT, "--set", _STALL_IBAN, "--account-holder", "Stall")
        for title, path, expected in (
            ("page", f"/settlement/{window}", _euros(books.balance_minor(MERCHANT, month))),
            ("payouts page", f"/payouts/new?window={window}", _NO_RESULTS),
        ):
            duration_s = load_s(browser, path, expected)
            yield Figure(duration_title(f"The month's {title}"), history.payments, duration_s)
        cost = run_command(shop, "settlement", "export", str(window), str(file))
        require_balances(file.read_bytes())
        yield from cost_figures("The month's report with `settlement export`", history, cost)
        download = browser.get(f"/settlement/{window}/export").raise_for_status()
        require_balances(download.content)
        title = duration_title("The month's report as a download")
        yield Figure(title, history.payments, download.elapsed.total_seconds())
        yield _peak_figure("The month's report", history, nodes)


def measure_steady_load(history: History, _: Settings) -> Iterator[Figure]:
    """Let members pay the stalls a cent at a time, and sample the gateway's memory after each tenth."""
    payers = MEMBERS[:_PAYERS]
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
                stalls = random.choices(STALLS, k=min(_BATCH_SIZE, share - done))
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
