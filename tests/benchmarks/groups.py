"""``make bench-groups``: the time of a payment group, as a ratio to that of a batch of the same payments."""

import statistics
import time
from collections.abc import Callable, Sequence
from functools import partial
from itertools import cycle, islice
from operator import truediv
from pathlib import Path

import click

from interbank import Client, PaymentOrder, PaymentResult
from nodes.common.errors import CommandError
from orchestrator.lab.harness.cluster import ClusterSpec, TempCluster
from orchestrator.lab.harness.workload import COMMITTED, new_request
from tests.benchmarks.slices import alternate, errors_as_messages
from tests.benchmarks.table import format_table

_BANKS = "HDFC", "ICICI", "SBI", "AXIS"
_PAYEES = [f"payee-{number}" for number in range(5)]


def pay_group(client: Client, orders: Sequence[PaymentOrder]) -> bool:
    """Return whether all payments have committed."""
    return client.pay_group(orders).outcome == COMMITTED


def pay_batch(client: Client, orders: Sequence[PaymentOrder]) -> bool:
    """Return whether all payments have committed."""
    return all(isinstance(it, PaymentResult) and it.outcome == COMMITTED for it in client.pay_many(orders))


def time_ms(pay: Callable[[Sequence[PaymentOrder]], bool], count: int) -> float:
    """Return how long the call for ``count`` new payments takes. Raises `CommandError` unless they commit."""
    accounts = cycle(f"{payee}@{bank}" for payee in _PAYEES for bank in _BANKS)
    orders = [new_request(f"payer@{_BANKS[0]}", account, 1, "salary") for account in islice(accounts, count)]
    time.sleep(0.02)  # The banks are still posting the previous call.
    started_s = time.perf_counter()
    if not pay(orders):
        raise CommandError("a payment has not committed")
    return (time.perf_counter() - started_s) * 1000


@click.command(context_settings={"show_default": True})
@click.option("--rounds", type=click.IntRange(1), default=100, help="The number of calls of each kind and size.")
@click.option("--replicated", is_flag=True, help="Run two replicas of each node on PostgreSQL.")
@click.option(
    "--scratch",
    type=click.Path(path_type=Path),
    default="/var/tmp",
    help="The directory in which to create the temporary cluster.",
)
@errors_as_messages()
def main(*, rounds: int, replicated: bool, scratch: Path) -> None:
    """Compare payment groups with batches of independent payments, across four banks, through the library."""
    balances = dict.fromkeys(("payer", *_PAYEES), "1,000,000.00")
    lines = []
    with TempCluster(
        ClusterSpec(_BANKS, balances, "", "groups.local", replicas=2 * replicated), scratch
    ) as cluster:
        cluster.up()
        with cluster.connect("payer") as client:
            for count in (2, 10, 100):
                calls = {
                    pay.__name__: partial(time_ms, partial(pay, client), count) for pay in (pay_group, pay_batch)
                }
                groups, batches = alternate(calls, rounds).values()
                ratio = statistics.median(map(truediv, groups, batches, strict=True))
                lines.append(
                    [str(count), *(f"{statistics.median(it):.1f}" for it in (groups, batches)), f"**{ratio:.2f}**"]
                )
        cluster.run("audit")
    click.echo(format_table(["payments", "group, ms", "batch, ms", "ratio"], lines))


if __name__ == "__main__":
    main()
