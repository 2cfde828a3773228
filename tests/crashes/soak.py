"""A soak test of crash recovery, ``make torture``: chaos runs that only kill processes, until enough were killed.

Each round is a run with its own seed and cluster. ``rounds.jsonl`` gets a line for each finished round, and a
later invocation continues after the last one. The first failed round ends the test and leaves its report.
"""

import json
import sys
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import NamedTuple

import click

from orchestrator.lab.chaos.nemesis import Schedule
from orchestrator.lab.chaos.run import BANKS, cluster_spec, run_chaos
from orchestrator.lab.harness.cluster import TempCluster
from orchestrator.lab.harness.report import percentile
from orchestrator.output.errors import FAILED, OK

_KINDS = ("kill", "kill", "kill", "kill", "kill-all", "kill-supervisor", "kill-client")
_KILL_EVERY_S = 1.5
_ROUND_S = 40.0
_ON_DISK = Path("/var/tmp")


class Round(NamedTuple):
    """The result of a round; see `orchestrator.lab.chaos.run.RunStats`."""

    seed: int
    is_passed: bool
    kills: dict[str, int]
    acknowledged: int
    settled: int
    recovery_s: list[float]


def run_round(seed: int, folder: Path) -> Round:
    """Run one round. If it fails, write its report below ``folder`` and keep its cluster."""
    schedule = replace(Schedule.draw(seed, _ROUND_S, BANKS, _KINDS, _KILL_EVERY_S), awaits_recovery=True)
    with TempCluster(cluster_spec(BANKS), _ON_DISK) as cluster:
        result = run_chaos(cluster, schedule, lambda _: None)
        if not result.is_passed:
            cluster.keep()
            result.write_report(folder / f"round-{seed}")
            click.echo(f"round {seed} FAILED: see {folder}/round-{seed}/index.html and {cluster.folder.root}")
    stats = result.stats
    return Round(seed, result.is_passed, stats.faults, stats.acknowledged, stats.settled, stats.recovery_s)


def summarize(rounds: Sequence[Round]) -> str:
    """Return a line with the totals of the rounds."""
    kills = _count_kills(rounds)
    recovery_s = sorted(took_s for each in rounds for took_s in each.recovery_s)
    failed = ", ".join(str(each.seed) for each in rounds if not each.is_passed)
    return (
        f"{kills.total()} cycles ({', '.join(f'{times} {kind}' for kind, times in sorted(kills.items()))}), "
        f"{sum(each.acknowledged for each in rounds):,} acknowledged, "
        f"{sum(each.settled for each in rounds):,} unknown and then settled, "
        f"{'FAILED with seed ' + failed if failed else 'none lost'}; recovery of {len(recovery_s)}: "
        f"p50 {percentile(recovery_s, 50):.2f} s, p99 {percentile(recovery_s, 99):.2f} s"
    )


def _count_kills(rounds: Sequence[Round]) -> Counter[str]:
    return sum((Counter(each.kills) for each in rounds), Counter())


@click.command()
@click.option(
    "--cycles",
    default=500,
    show_default=True,
    help="The total number of times to kill a process, across all rounds.",
)
@click.option(
    "--seed",
    default=1,
    show_default=True,
    help="The random seed of the first round. Each later round uses the next number.",
)
@click.option(
    "--report",
    type=click.Path(path_type=Path),
    default="torture",
    help="The directory for the results. If it contains the results of an earlier run, the test continues"
    " where that run stopped.",
)
def main(cycles: int, seed: int, report: Path) -> None:
    """Test crash recovery by repeatedly killing processes while payments are running.

    The test runs in rounds, each with a new cluster, until it has reached the requested number of kills. It checks
    the cluster after each round. If a round fails, the command stops and exits with status 1.
    """
    report.mkdir(parents=True, exist_ok=True)
    with (report / "rounds.jsonl").open("a+", buffering=1) as log:
        log.seek(0)
        rounds = [Round(**json.loads(line)) for line in log]
        finished = {each.seed for each in rounds}
        seeds = (each for each in count(seed) if each not in finished)
        while _count_kills(rounds).total() < cycles:
            rounds.append(latest := run_round(next(seeds), report))
            log.write(json.dumps(latest._asdict()) + "\n")
            if not latest.is_passed:
                break
            click.echo(summarize(rounds), err=True)
    click.echo(summarize(rounds))
    sys.exit(OK if all(each.is_passed for each in rounds) else FAILED)


if __name__ == "__main__":
    main()
