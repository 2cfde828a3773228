"""Repeated campaigns that only kill processes: ``python -m orchestrator.chaos.run.torture`` (`make torture`).

Each round is a separate campaign with its own seed, judged by its files. ``rounds.jsonl`` gets a line for
each finished round, and a later run continues after the last one. The first failed round ends the run; its
report is kept beside that file.
"""

import argparse
import json
import sys
from collections import Counter
from dataclasses import asdict, dataclass, replace
from itertools import count, filterfalse
from pathlib import Path

from orchestrator.chaos.harness.scratch import scratch_folder
from orchestrator.chaos.run import schedule
from orchestrator.chaos.run.campaign import Campaign, Result
from orchestrator.chaos.run.figures import percentile
from orchestrator.chaos.run.report import write_report
from orchestrator.chaos.run.stage import set_up

_BANKS = ("HDFC", "ICICI", "SBI")
_KINDS = ("kill", "kill", "kill", "kill", "kill-all", "kill-supervisor", "kill-client")
_EVERY_S = 1.5
_ROUND_S = 40.0


@dataclass(frozen=True, slots=True)
class Round:
    """The result of a round. ``recoveries`` has (victim, seconds until a payment that involves it committed)."""

    seed: int
    is_passed: bool
    kills: dict[str, int]
    acknowledged: int
    settled: int
    recoveries: list[tuple[str, float]]

    @property
    def cycles(self) -> int:
        """The number of kills."""
        return sum(self.kills.values())


def main() -> int:
    """Run rounds until there were enough kills; return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m orchestrator.chaos.run.torture", description=__doc__)
    parser.add_argument("--cycles", type=int, default=500, help="total number of kills")
    parser.add_argument("--seed", type=int, default=1, help="seed of the first round; each further round adds 1")
    parser.add_argument(
        "--report", type=Path, default=Path("torture"), help="folder for the results of the rounds"
    )
    flags = parser.parse_args()
    flags.report.mkdir(parents=True, exist_ok=True)
    rounds = read_rounds(flags.report)
    done = {each.seed for each in rounds}
    for seed in filterfalse(done.__contains__, count(flags.seed)):
        if sum(each.cycles for each in rounds) >= flags.cycles:
            break
        rounds.append(_run_round(seed, flags.report))
        _say(describe(rounds))
        if not rounds[-1].is_passed:
            _say(f"round {seed} FAILED: {flags.report}/round-{seed}/index.html")
            return 1
    _say(describe(rounds))
    return 0 if all(each.is_passed for each in rounds) else 1


def read_rounds(folder: Path) -> list[Round]:
    """Return the rounds of earlier runs."""
    path = folder / "rounds.jsonl"
    lines = path.read_text().splitlines() if path.exists() else []
    return [Round(**json.loads(line)) for line in lines]


def describe(rounds: list[Round]) -> str:
    """Return a line with the totals so far."""
    kills = sum((Counter(each.kills) for each in rounds), Counter())
    recovery = sorted(took_s for each in rounds for _, took_s in each.recoveries)
    failed = ", ".join(str(each.seed) for each in rounds if not each.is_passed)
    return (
        f"{kills.total()} cycles ({', '.join(f'{times} {kind}' for kind, times in sorted(kills.items()))}), "
        f"{sum(each.acknowledged for each in rounds):,} acknowledged, "
        f"{sum(each.settled for each in rounds):,} unknown and then settled, "
        f"{'FAILED with seed ' + failed if failed else 'none lost'}; recovery of {len(recovery)}: "
        f"p50 {percentile(recovery, 0.5):.2f} s, p99 {percentile(recovery, 0.99):.2f} s"
    )


def summarise(result: Result) -> Round:
    """Return the part of a result that is kept."""
    return Round(
        seed=result.schedule.seed,
        is_passed=result.is_passed,
        kills=result.figures.deeds,
        acknowledged=result.figures.acknowledged,
        settled=result.figures.settled,
        recoveries=[
            (each.target or each.kind, each.took_s)
            for each in result.figures.recoveries
            if each.took_s is not None and each.is_alone
        ],
    )


def _run_round(seed: int, folder: Path) -> Round:
    drawn = schedule.draw(seed, _ROUND_S, _BANKS, kinds=_KINDS, every_s=_EVERY_S)
    # Wait for each recovery to complete, however slow the machine is.
    plan = replace(drawn, is_patient=True)
    with scratch_folder(Path("/var/tmp"), "torture") as scratch:  # noqa: S108 - made by mkdtemp below it
        result = Campaign(plan, set_up(scratch, plan.banks), scratch.root, lambda _: None).run()
        summary = summarise(result)
        with (folder / "rounds.jsonl").open("a") as file:
            file.write(json.dumps(asdict(summary)) + "\n")
        if not result.is_passed:
            scratch.keep()
            write_report(result, folder / f"round-{seed}")
            _say(f"the cluster's folder is kept: {scratch.root}")
    return summary


def _say(line: str) -> None:
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
