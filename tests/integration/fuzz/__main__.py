"""Run the fuzzer: ``make fuzz FOR=60s SEED=0 TARGETS="Pay Transact"``.

Each target gets an equal share of the time. The output has the number of requests and the status codes returned. A
finding ends its target, prints the bytes that reproduce it, and makes the exit code 1.
"""

import asyncio
import random
import sys
import time

import click

from nodes.common.process import parse_duration_option
from tests.integration.fuzz.targets import Finding, Target, all_targets


async def fuzz(target: Target, rng: random.Random, *, for_s: float = float("inf"), requests: int = 2**63) -> int:
    """Send requests until the time or their number is used up; return how many were sent. Raises `Finding`."""
    deadline_s, sent = time.monotonic() + for_s, 0
    try:
        while sent < requests and (sent % 64 or time.monotonic() < deadline_s):
            await target.run(target.mutate(rng))
            sent += 1
    finally:
        await target.close()
    return sent


@click.command()
@click.option(
    "--for",
    "for_s",
    type=parse_duration_option,
    metavar="DURATION",
    default="60s",
    help="The total duration of the run, such as 30s or 5m, which is divided equally among the targets. The"
    " default is 60s.",
)
@click.option(
    "--seed", default=0, help="The random seed. The same seed generates the same requests. The default is 0."
)
@click.option(
    "--requests",
    default=2**63,
    help="The maximum number of requests to send to each target. By default, only the duration limits the run.",
)
@click.argument("targets", nargs=-1)
def main(for_s: float, seed: int, requests: int, targets: tuple[str, ...]) -> None:
    """Send randomly generated requests to the fuzzing targets, such as the RPCs, and report any failures.

    To fuzz only some targets, pass parts of their names as TARGETS, for example `Pay Transact`. By default, all
    targets are fuzzed. If the fuzzer finds a failure, it prints the input that reproduces the failure, and exits
    with status 1.
    """
    chosen = [target for target in all_targets() if not targets or any(part in target.name for part in targets)]
    found = 0
    for target in chosen:
        rng = random.Random(f"{seed} {target.name}")
        started_s = time.monotonic()
        try:
            asyncio.run(fuzz(target, rng, for_s=for_s / len(chosen), requests=requests))
        except Finding as finding:
            found += 1
            print(f"FINDING {finding}")
        codes = ", ".join(f"{code} {count:,}" for code, count in target.codes.most_common())
        sent = target.codes.total()
        print(f"{target.name:32} {sent:>10,} in {time.monotonic() - started_s:5.1f} s   {codes}", flush=True)
    sys.exit(1 if found else 0)


if __name__ == "__main__":
    main()
