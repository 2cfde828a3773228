"""The sections about reads: searches for the needles at the start of the history, pages, and statements."""

import csv
import html
import math
import re
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from functools import partial
from typing import IO, Any

import httpx

from interbank import Client
from interbank.names import transaction_id_from_key
from orchestrator.lab.bench.history import (
    DAY_US,
    DURATION_US,
    NEEDLE_AMOUNT_MINOR,
    NEEDLE_CHARGE_KEY,
    NEEDLE_DECLINE_KEY,
    NEEDLE_END_TO_END_ID,
    NEEDLE_KEY,
    NEEDLE_REQUEST_KEY,
    NEEDLE_VOID_KEY,
)
from tests.benchmarks.growth.figures import Figure, Settings
from tests.benchmarks.growth.memory import NodeMemory, describe_largest, run_command
from tests.benchmarks.growth.shop import (
    AUDITOR,
    MERCHANT,
    NEEDLE_ID,
    OPERATOR,
    RARE_BANK,
    RARE_CUSTOMER,
    History,
    Shop,
    require,
)

_SEARCH_TARGET_MS, _PAGE_TARGET_MS, _STATEMENT_TARGET_MB = 50, 200, 50
_VOID_ID = transaction_id_from_key(NEEDLE_VOID_KEY, MERCHANT)
_ROWS_PER_PAYMENT = 0.85
"""Slightly fewer than the rows that each payment of the history adds to the merchant's statement."""
_SALES_PER_PAYMENT = 0.83
_TAKINGS_SALES, _TAKINGS_TARGET_MS = 2000, 1000
_BLOCK_BYTES = 2**20

# -- searches -------------------------------------------------------------------------

Search = Callable[[], int]
"""Finds a needle, and returns the number of calls that this took."""


def _find_payment(client: Client, needle_id: str, conditions: dict[str, Any]) -> int:
    calls, page = 1, client.history_page(**conditions)
    while not any(payment.transaction_id == needle_id for payment in page.payments):
        require(page.next_page_token, f"the filter {conditions} has not found its needle")
        calls, page = calls + 1, client.history_page(page_token=page.next_page_token)
    return calls


def _find_request(api: httpx.Client) -> int:
    calls, query = 1, {"end_to_end_id": NEEDLE_REQUEST_KEY.upper()}
    while not (page := api.get("/payment_requests", params=query).raise_for_status().json())["data"]:
        require(page["has_more"], "the list of payment requests has not found its needle")
        calls, query["cursor"] = calls + 1, page["next_cursor"]
    require(page["data"][0]["end_to_end_id"] == query["end_to_end_id"], "another payment request was found")
    return calls


def _find_in_console(browser: httpx.Client, needle_id: str, query: str) -> int:
    calls, path = 1, f"/payments?{query}"
    while needle_id not in (page := browser.get(path).raise_for_status().text):
        links = re.findall(r'rel="next" href="([^"]+)"', page)
        require(links, f"the console's search {query} has not found its needle")
        calls, path = calls + 1, html.unescape(links[0])
    return calls


def _list_searches(
    history: History, client: Client, api: httpx.Client, browser: httpx.Client
) -> dict[str, Search]:
    midnight = datetime.combine(history.first_day + timedelta(days=1), datetime.min.time(), UTC)
    charge_id = transaction_id_from_key(NEEDLE_CHARGE_KEY, MERCHANT)
    filters = [
        ("kind", "void", _VOID_ID),
        ("outcome", "declined", transaction_id_from_key(NEEDLE_DECLINE_KEY, MERCHANT)),
        ("counterparty", RARE_CUSTOMER, NEEDLE_ID),
        ("end_to_end_id", NEEDLE_END_TO_END_ID, NEEDLE_ID),
        ("decided_before", midnight, NEEDLE_ID),
        ("request_id", NEEDLE_REQUEST_KEY, _VOID_ID),
        ("mandate_id", client.payment(charge_id).mandate_id, charge_id),
    ]
    queries = [
        ("user", f"q={RARE_CUSTOMER}", NEEDLE_ID),
        ("idempotency key", f"q={NEEDLE_KEY}", NEEDLE_ID),
        ("bank", f"bank={RARE_BANK}", NEEDLE_ID),
        ("kind", "kind=void", _VOID_ID),
        ("amount", f"amount={Decimal(NEEDLE_AMOUNT_MINOR).scaleb(-2)}", NEEDLE_ID),
        ("end-to-end ID", f"end_to_end_id={NEEDLE_END_TO_END_ID}", NEEDLE_ID),
        ("day", f"last={history.first_day}", NEEDLE_ID),
    ]
    return {
        **{
            f"an old payment by `{name}`": partial(_find_payment, client, needle_id, {name: value})
            for name, value, needle_id in filters
        },
        "an old payment request by `end_to_end_id`": partial(_find_request, api),
        **{
            f"an old payment in the console by {name}": partial(_find_in_console, browser, needle_id, query)
            for name, query, needle_id in queries
        },
    }


def measure_searches(history: History, settings: Settings) -> Iterator[Figure]:
    """Find a needle by each single filter, as the merchant and in the operator's console."""
    with (
        history.serving() as shop,
        shop.connect(MERCHANT, retry=True) as client,
        shop.api(MERCHANT) as api,
        shop.browser(OPERATOR) as browser,
    ):
        calls = {}
        for name, search in _list_searches(history, client, api, browser).items():
            times_ms: list[float] = []
            while len(times_ms) < settings.rounds and sum(times_ms) < 1000:
                started_s = time.monotonic()
                calls[name] = search()
                times_ms.append((time.monotonic() - started_s) * 1000)
            note = f"The first search took {times_ms[0]:,.0f} ms. Calls per search: {calls[name]:,}."
            median_ms = statistics.median(times_ms)
            yield Figure(f"Search for {name} (ms)", history.payments, median_ms, note, at_most=_SEARCH_TARGET_MS)
        yield Figure(
            "Most calls needed by any of these searches", history.payments, max(calls.values()), at_most=1
        )


def _measure_takings(history: History, browser: httpx.Client) -> Figure:
    """Load the takings of a period in the middle of the history, which the gateway has not yet counted."""
    start = datetime.combine(history.first_day, datetime.min.time()) + timedelta(microseconds=DURATION_US / 2)
    end = start + timedelta(microseconds=DURATION_US * _TAKINGS_SALES / (history.payments * _SALES_PER_PAYMENT))
    period = {"start": f"{start:%Y-%m-%dT%H:%M}", "end": f"{end:%Y-%m-%dT%H:%M}"}
    response = browser.get("/account/takings", params=period).raise_for_status()
    [sales] = re.findall(r"([\d,]+) payments", response.text)
    title, elapsed_ms = "First load of a period's takings (ms)", response.elapsed.total_seconds() * 1000
    return Figure(
        title, history.payments, elapsed_ms, f"The period has {sales} sales.", at_most=_TAKINGS_TARGET_MS
    )


def measure_pages(history: History, settings: Settings) -> Iterator[Figure]:
    """Load the console's pages, and each fragment that a page loads at once. The first request counts too."""
    searches = "before=100", "outcome=declined", "kind=refund&bank=SBI", "window=1", "q=no+such+key"
    pages = [
        *((OPERATOR, f"/{name}") for name in ("overview", "payments", "settlement", "settlement/1", "chaos")),
        *((OPERATOR, f"/payments?{query}") for query in (*searches, f"q={MERCHANT}&kind=refund")),
        *((user, f"/payments/{NEEDLE_ID}") for user in (OPERATOR, MERCHANT)),
        (MERCHANT, "/account"),
        (AUDITOR, f"/account?user={MERCHANT}"),
    ]
    worst_ms = {}
    with history.serving() as shop, ExitStack() as stack:
        browsers = {user: stack.enter_context(shop.browser(user)) for user in (OPERATOR, AUDITOR, MERCHANT)}
        yield _measure_takings(history, browsers[MERCHANT])
        for user, path in pages:
            responses = [browsers[user].get(path).raise_for_status() for _ in range(settings.rounds)]
            fragments = re.findall(r'hx-get="([^"]+)" hx-trigger="load', responses[0].text)
            pages += [(user, html.unescape(fragment)) for fragment in fragments]
            title = f"`{path.replace(NEEDLE_ID, 'ID')}` as {user}"
            worst_ms[title] = max(response.elapsed.total_seconds() * 1000 for response in responses)
    slowest = max(worst_ms, key=worst_ms.__getitem__)
    median_ms = statistics.median(worst_ms.values())
    note = f"The slowest page is {slowest}. The median of {len(worst_ms)} pages is {median_ms:.0f} ms."
    yield Figure(
        "Load time of the slowest console page (ms)",
        history.payments,
        worst_ms[slowest],
        note,
        at_most=_PAGE_TARGET_MS,
    )


# -- statements -----------------------------------------------------------------------

Download = Callable[[date, IO[bytes]], float]
"""Writes the merchant's statement from a day until today. Returns the peak memory of a client process, or 0."""


def _download(client: httpx.Client, path: str, first: date, file: IO[bytes]) -> float:
    with client.stream("GET", path.format(first=first, last=_today())) as response:
        file.writelines(response.raise_for_status().iter_bytes())
    return 0


def _export_in_shell(shop: Shop, first: date, file: IO[bytes]) -> float:
    line = f"statement {first}..{_today()}"
    return run_command(shop, "shell", "-u", MERCHANT, "-o", "csv", "-e", line, stdout=file).peak_mb


def _today() -> date:
    return datetime.now(UTC).date()


def _count_csv_rows(balance_minor: int, file: IO[bytes]) -> int:
    """Return the number of movements. They must lead from the opening balance to the balance at the bank."""
    rows, total, closing = 0, Decimal(), None
    for row in csv.DictReader(line.decode("utf-8-sig") for line in file):
        if row["kind"] == "opening":
            total = Decimal(row["balance"])
        elif row["kind"] == "closing":
            closing = Decimal(row["balance"])
        else:
            rows, total = rows + 1, total + Decimal(row["amount"])
    expected = Decimal(balance_minor).scaleb(-2)
    require(
        total == closing == expected, f"a statement adds up to {total} and closes at {closing}, not {expected}"
    )
    return rows


def _count_marks(mark: bytes, file: IO[bytes]) -> int:
    found, tail = 0, b""
    while block := file.read(_BLOCK_BYTES):
        found += (tail + block).count(mark)
        tail = block[1 - len(mark) :]
    return found


def measure_statements(history: History, settings: Settings) -> Iterator[Figure]:
    """Download the merchant's newest rows in each format, after a statement of one day as a warm-up."""
    rows_per_day = history.payments * _ROWS_PER_PAYMENT / (DURATION_US / DAY_US)
    last_day = history.first_day + timedelta(microseconds=DURATION_US)
    first = max(history.first_day, last_day - timedelta(days=math.ceil(settings.statement_rows / rows_per_day)))
    count_csv = partial(_count_csv_rows, history.balance_minor)
    with history.serving() as shop, shop.api(MERCHANT) as api, shop.browser(MERCHANT) as browser:

        def from_api(suffix: str) -> Download:
            return partial(_download, api, f"/statements{suffix}?first_date={{first}}&last_date={{last}}")

        console_path = "/account/statement?first={first}&last={last}&output=csv"
        formats: dict[str, tuple[Download, Callable[[IO[bytes]], int]]] = {
            "CSV over HTTP": (from_api(".csv"), count_csv),
            "JSON over HTTP": (from_api(""), partial(_count_marks, b'"change_minor"')),
            "camt.053 over HTTP": (from_api(".camt053"), partial(_count_marks, b"<Ntry>")),
            "CSV in the console": (partial(_download, browser, console_path), count_csv),
            "CSV in the shell": (partial(_export_in_shell, shop), count_csv),
        }
        expected_rows = 0
        for name, (download, count_rows) in formats.items():
            with tempfile.TemporaryFile(dir=history.scratch) as file:
                idle_client_mb = download(_today(), file)
            with tempfile.TemporaryFile(dir=history.scratch) as file:
                nodes, started_s = NodeMemory(shop), time.monotonic()
                client_mb = download(first, file)
                duration_s, extra_mb = time.monotonic() - started_s, nodes.extra_mb()
                file.seek(0)
                rows = count_rows(file)
            expected_rows = expected_rows or rows
            require(0 < rows == expected_rows, f"the statement as {name} has {rows:,} of {expected_rows:,} rows")
            extra_mb |= {"shell": client_mb - idle_client_mb} if client_mb else {}
            note = f"{rows:,} rows took {duration_s:,.0f} s. Largest increases: {describe_largest(extra_mb)}"
            title = f"Statement as {name}: extra memory (MB)"
            yield Figure(title, history.payments, max(extra_mb.values()), note, at_most=_STATEMENT_TARGET_MB)
