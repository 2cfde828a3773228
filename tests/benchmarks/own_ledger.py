"""``make bench-own-ledger``: the rate of 64 callers at a bank with its own ledger, and at the banks beside it.

One cluster has two banks with the built-in ledger. Another has those two, one on the plain table, and one on the
same table with a delay. Each contestant pays in both directions between the first bank and one other.
"""

import shutil
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import click

from orchestrator.chaos.bench import BenchLoad, describe_machine
from orchestrator.chaos.harness.checker import count_committed
from orchestrator.chaos.harness.cluster import TempCluster, poll
from orchestrator.chaos.harness.generator import CallStyle
from orchestrator.config.ledger import EXAMPLE
from orchestrator.config.users import read_example_balances
from orchestrator.example.institution import link_accounts
from orchestrator.output.errors import CommandError
from tests.benchmarks import slow_ledger
from tests.benchmarks.slices import System, alternate, audit, errors_as_messages, median, median_ratio, node_pids
from tests.benchmarks.table import format_table, judge
from tests.support.own_ledger import example_dsn, execute

_LOAD = BenchLoad("unary", CallStyle.UNARY, callers=64)
_FIRST, _SECOND = _LOAD.cluster_spec.banks
_TABLE, _SLOW = "TABLE", "SLOW"
_BASELINE = "built-in ledger"
_CONTESTANTS = {
    "plain table": (_TABLE, 0.5),
    f"plain table, {slow_ledger.DELAY_S * 1000:g} ms added": (_SLOW, 1 / 3),
    "built-in ledger, beside those": (_SECOND, 0.95),
}
"""The other bank, and the least ratio to the rate of the baseline."""
_TIMEOUT_S = 60.0


def _start_clusters(stack: ExitStack, scratch: Path) -> tuple[TempCluster, TempCluster]:
    spec = _LOAD.cluster_spec
    payees = {f"payee-{number}": "0" for number in range(_LOAD.payees)}
    spec = replace(spec, opening_balances={**spec.opening_balances, **payees})
    plain = stack.enter_context(TempCluster(spec, scratch))
    plain.up()

    slow = {"connector": "slow_ledger:SlowLedger", "options": {"example": "EXAMPLE_OPTIONS"}}
    spec = replace(spec, banks=[*spec.banks, _TABLE, _SLOW], ledgers={_TABLE: EXAMPLE, _SLOW: slow})
    mixed = stack.enter_context(TempCluster(spec, scratch))
    folder = mixed.folder
    options = str(folder.example_ledger(_TABLE).options)
    folder.config.write_text(folder.config.read_text().replace("EXAMPLE_OPTIONS", options))
    shutil.copy(slow_ledger.__file__, folder.root)
    mixed.up()
    execute(folder.root, f"CREATE SCHEMA {slow_ledger.SCHEMA_NAME}", _TABLE)
    dsn = slow_ledger.in_own_schema(example_dsn(folder.root, _TABLE))
    link_accounts(dsn, read_example_balances(mixed.config, _TABLE))
    if error := poll(lambda: mixed.leader_status(_SLOW).bank.own_ledger.error, _TIMEOUT_S, lambda text: not text):
        raise CommandError(f"{_SLOW} cannot use its ledger: {error}")
    return plain, mixed


def measure(scratch: Path, rounds: int, slice_s: float) -> str:
    """Let the contestants take turns, audit both clusters and their ledgers, and return a table."""
    with ExitStack() as stack:
        plain, mixed = clusters = _start_clusters(stack, scratch)
        systems = {each: System(each.folder.root.name, [*node_pids(each).values()]) for each in clusters}
        openings = {each: count_committed(each) for each in clusters}
        places = {_BASELINE: (plain, _SECOND)} | {name: (mixed, bank) for name, (bank, _) in _CONTESTANTS.items()}
        with ExitStack() as generators:
            contestants = {}
            for name, (cluster, bank) in places.items():
                config = replace(_LOAD.generator_config(cluster), banks=[_FIRST, bank])
                contestants[name] = generators.enter_context(systems[cluster].load(config, slice_s))
            slices = alternate(contestants, rounds)
        mixed.run("audit", timeout_s=10 * _TIMEOUT_S)  # Only that of a running cluster reads its ledgers.
        for cluster in clusters:
            click.echo(audit(cluster, openings[cluster] + systems[cluster].committed), err=True)
    lines = []
    for name, each in slices.items():
        ratio, (rate, p50_ms, cpu_us) = median_ratio(each, slices[_BASELINE]).payments_per_s, median(each)
        comparison = ["", ""]
        if name in _CONTESTANTS:
            comparison = [f"**{ratio:.2f}**", judge(ratio, round(_CONTESTANTS[name][1], 3), is_maximum=False)]
        lines.append([name, f"{rate:,.0f}", *comparison, f"{p50_ms:.0f}", f"{cpu_us:,.0f}"])
    return format_table(["64 callers", "payments/s", "ratio", "target", "median ms", "CPU µs"], lines)


@click.command(context_settings={"show_default": True})
@click.option("--rounds", type=click.IntRange(1), default=8, help="The number of slices of each contestant.")
@click.option("--slice", "slice_s", type=click.FloatRange(0.1), default=3.0, help="The seconds in a slice.")
@click.option("--scratch", type=click.Path(path_type=Path), default="/var/tmp", help="Where to put the clusters.")
@errors_as_messages()
def main(rounds: int, slice_s: float, scratch: Path) -> None:
    """Compare banks that have their own ledger with those that have the built-in one, in a table in Markdown."""
    machine = describe_machine(scratch)
    click.echo(measure(scratch, rounds, slice_s))
    click.echo(
        f"\n{machine['cores']} cores shared with the callers, fsync of {machine['fsync_ms']:.2f} ms."
        f" Medians of {rounds} rounds."
    )


if __name__ == "__main__":
    main()
