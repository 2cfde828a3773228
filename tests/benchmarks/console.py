"""``make bench-console``: how fast each page answers with a long history, and what an open console costs."""

import html
import json
import re
import statistics
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from pathlib import Path
from threading import Event

import click
import httpx
import psutil

from orchestrator.chaos.bench import BenchLoad, bench_cluster
from orchestrator.chaos.harness.cluster import ClusterHandle, poll
from orchestrator.chaos.harness.generator import CallStyle
from orchestrator.config.paths import ClusterFolder
from orchestrator.config.ports import reserve_port
from orchestrator.ops.admin_client import connect_gateway
from orchestrator.output.errors import CommandError
from tests.benchmarks.slices import (
    Slice,
    System,
    alternate,
    audit,
    errors_as_messages,
    median,
    median_ratio,
    node_pids,
)
from tests.benchmarks.table import format_table, judge

_UNARY = BenchLoad("unary", CallStyle.UNARY, callers=64)
_BATCH = BenchLoad("batch", CallStyle.STREAM, callers=4, batch=1024)
_PAGE_TARGET_MS, _RATE_TARGET = 200, 0.9
_OPERATOR, _AUDITOR, _CUSTOMER = "operator", "auditor", "payer-0"
_SCREENS = (
    *((_OPERATOR, f"/{each}") for each in ("overview", "payments", "settlement", "chaos")),
    (_CUSTOMER, "/account"),
)
_SEARCHES = (
    "before=100", "outcome=declined", "kind=refund&bank=BANK02", "window=1",
    "q=no+such+key", "q=payer-0&kind=refund", "q=payee-0@BANK02",
)  # fmt: skip

Browsers = Mapping[str, httpx.Client]


def _time_pages(browsers: Browsers, payment_id: str, rounds: int) -> Iterator[list[str]]:
    """Yield a line for each page, and for each fragment that it loads at once. The first request counts too."""
    pages = [
        *_SCREENS,
        *((_OPERATOR, f"/payments?{each}") for each in _SEARCHES),
        *((user, f"/payments/{payment_id}") for user in (_OPERATOR, _CUSTOMER)),
        *((_OPERATOR, f"/settlement/{number}") for number in (1, 2)),
        (_AUDITOR, f"/account?user={_CUSTOMER}"),
    ]
    for user, path in pages:
        responses = [browsers[user].get(path).raise_for_status() for _ in range(rounds)]
        fragments = re.findall(r'hx-get="([^"]+)" hx-trigger="load', responses[0].text)
        pages += [(user, html.unescape(each)) for each in fragments]
        times_ms = [each.elapsed.total_seconds() * 1000 for each in responses]
        verdict = judge(max(times_ms), _PAGE_TARGET_MS, is_maximum=True)
        title = f"{path.replace(payment_id, 'ID')} as {user}"
        yield [title, f"{statistics.median(times_ms):.0f}", f"**{max(times_ms):.0f}**", verdict]


@contextmanager
def _open_screens(browsers: Browsers) -> Iterator[None]:
    """Load all five screens, and read their live streams as a browser would."""
    is_closed = Event()

    def follow(response: httpx.Response) -> None:
        if not any(is_closed.is_set() for _ in response.iter_bytes()):
            raise CommandError(f"the stream {response.url.path} has ended")

    with ExitStack() as streams, ThreadPoolExecutor(2 * len(_SCREENS)) as threads:
        try:
            readers = [
                threads.submit(
                    follow, streams.enter_context(browser.stream("GET", html.unescape(url))).raise_for_status()
                )
                for browser, path in ((browsers[user], path) for user, path in _SCREENS)
                for url in re.findall(r'hx-sse:connect="([^"]+)"', browser.get(path).raise_for_status().text)
            ]
            if not readers:
                raise CommandError("no screen has a live stream")
            yield
        finally:
            is_closed.set()
    for reader in readers:
        reader.result()


def _compare_rates(
    cluster: ClusterHandle, system: System, browsers: Browsers, rounds: int, slice_s: float
) -> Iterator[list[str]]:
    """Yield a line for each load. In a slice without the console its process is stopped, with all its polling."""
    console = psutil.Process(node_pids(cluster)["console"])
    for name, load in (("64 callers", _UNARY), ("batches of 1,024", _BATCH)):
        with system.load(load.generator_config(cluster), slice_s) as measure, _open_screens(browsers):

            def without() -> Slice:
                console.suspend()
                try:
                    return measure()
                finally:
                    console.resume()

            slices = alternate({"with": measure, "without": without}, rounds)
        rates = [f"{median(each).payments_per_s:,.0f}" for each in slices.values()]
        ratio = median_ratio(slices["with"], slices["without"]).payments_per_s
        yield [name, *rates, f"**{ratio:.2f}**", judge(ratio, _RATE_TARGET, is_maximum=False)]


@click.command(context_settings={"show_default": True})
@click.option("--payments", type=click.IntRange(1), default=1_000_000, help="The payments on record.")
@click.option("--rounds", type=click.IntRange(1), default=10, help="The requests of a page, and slices of a load.")
@click.option("--slice", "slice_s", type=click.FloatRange(0.1), default=2.0, help="The seconds in a slice.")
@click.option("--scratch", type=click.Path(path_type=Path), default="/var/tmp", help="Where to put the cluster.")
@errors_as_messages()
def main(payments: int, rounds: int, slice_s: float, scratch: Path) -> None:
    """Print the time of each page, and the payment rate with five open screens and without, in Markdown."""
    address = f"localhost:{reserve_port()}"

    def add_staff(folder: ClusterFolder) -> None:
        file = folder.root / "users.json"
        users = json.loads(file.read_text())["users"]
        password_hash = users[0]["password_hash"]
        users += [{"name": role, "role": role, "password_hash": password_hash} for role in (_OPERATOR, _AUDITOR)]
        file.write_text(json.dumps({"users": users}))

    load = replace(_BATCH, history=payments)
    settings = f"demo: true\nconsole: {{address: {address}}}"
    with bench_cluster(load, scratch, settings, add_staff) as cluster, ExitStack() as stack:
        with connect_gateway(cluster.config) as operator, cluster.connect(_CUSTOMER) as payer:
            operator.close_window(1, "benchmark")
            payment_id = payer.pay(f"{_CUSTOMER}@BANK01", "payee-0@BANK02", "1.00", "INR").payment_id
        poll(lambda: cluster.nodes()["console"]["is_ready"], 60)
        browsers = {}
        for user in (_OPERATOR, _AUDITOR, _CUSTOMER):
            browser = httpx.Client(base_url=f"http://{address}", timeout=60, trust_env=False)
            browsers[user] = stack.enter_context(closing(browser))
            browser.post("/login", data={"user": user, "password": cluster.password})
        lines = list(_time_pages(browsers, payment_id, rounds))
        click.echo(format_table([f"page, {payments:,} payments", "median ms", "worst ms", "target"], lines) + "\n")
        system = System("console", [*node_pids(cluster).values()])
        lines = list(_compare_rates(cluster, system, browsers, rounds, slice_s))
        click.echo(format_table(["payments/s", "five open screens", "no console", "ratio", "target"], lines))
        click.echo(audit(cluster, payments + 1 + system.committed), err=True)


if __name__ == "__main__":
    main()
