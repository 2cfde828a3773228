"""The invariants hold in many schedules, schedules are reproducible, and they reach every intended fault."""

import os
import signal
import subprocess
import sys

import pytest

from tests.simulation.simulator.coverage import ROWS
from tests.simulation.simulator.schedule import (
    CEILING_SEEDS,
    GROUP_SEEDS,
    OWN_LEDGER_SEEDS,
    PLAIN_EVERY,
    RECOVERY_SEEDS,
    run_schedule,
)
from tests.simulation.simulator.scripts import ALL_SCRIPTS

# Seconds of work, on a core that others may need as well.
pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

_SEEDS = [
    *range(360),
    *range(OWN_LEDGER_SEEDS, OWN_LEDGER_SEEDS + 40),
    *range(RECOVERY_SEEDS, RECOVERY_SEEDS + 40),
    *(CEILING_SEEDS + first + number for first in (0, OWN_LEDGER_SEEDS, RECOVERY_SEEDS) for number in range(10)),
    *range(GROUP_SEEDS, GROUP_SEEDS + 40),
    *(GROUP_SEEDS + first + number for first in (OWN_LEDGER_SEEDS, RECOVERY_SEEDS) for number in range(5)),
]
"""The short simulation, which CI runs."""
_FURTHER_SEEDS = [seed for seed in range(360, 6000) if seed < 750 or seed % PLAIN_EVERY == 0]
"""The rare rows of the state tables need many plain schedules."""
_FURTHER_SEEDS += range(OWN_LEDGER_SEEDS + 40, OWN_LEDGER_SEEDS + 200)
_FURTHER_SEEDS += range(RECOVERY_SEEDS + 40, RECOVERY_SEEDS + 200)
_SITUATIONS = (
    "arm crash gateway",
    "arm crash alice",
    "crash gateway before answering a client",
    "crash gateway before sending to a bank",
    "crash HDFC before answering",
    "wait gateway before commit",
    "wait gateway after load_decisions",
    "wait HDFC before load_accounts",
    "crash gateway before commit",
    "crash gateway after commit",
    "crash HDFC before commit",
    "crash HDFC after commit",
    "before sending",
    "down gateway",
    "pause or resume gateway",
    "partition or heal",
    "break",
    "suspend",
    "reuse id",
    "cancel",
    "VoteKind.NO",
    "commit=True",
    "commit=False",
    "request snapshot True",
    "taken",
    "is unavailable",
    "disconnected",
    "the snapshot was aborted",
    "inquire during snapshot",
    "wait gateway after fence",
    "wait gateway-1 after begin_epoch",
    "write gateway lost",
    "write HDFC unacknowledged",
    "late write gateway",
    "failover gateway takes back True",
    "failover ICICI takes back False",
    "down deposed gateway",
    "down deposed HDFC",
    "resign",
    "wait gateway after load_follow_ons",
    "wait HDFC before load_follow_ons",
    "scenario: reach deadline",
    "scenario: empty and close",
    "scenario: open in doubt",
    "forge",
    "request group",
    "scenario: close window before the votes",
    "scenario: race to end request",
    "scenario: reach request deadline",
    "scenario: reach end of period",
    "scenario: reach end of mandate",
    "scenario: refund and charge",
    "scenario: revoke among charges",
    "crash HDFC before calling",
    "crash ledger",
    "restore ledger",
    "lose outbox",
    "restore node",
    "connector HDFC",
    "reference='correction",
    " in place of ",
    "scenario: interrupt debit",
)
"""Each must occur in the log of some schedule."""


def _observe(seed, missing):
    """Run a schedule, and remove the situations that its log contains from the set ``missing``."""
    log: list[str] = []
    result = run_schedule(seed, log if missing else None, is_observed=True)
    text = "\n".join(log)
    missing -= {situation for situation in missing if situation in text}
    return result


@pytest.fixture(scope="module")
def survey():
    """Return the result of each schedule, and the situations that are in none of their logs."""
    missing = {*_SITUATIONS}
    return [_observe(seed, missing) for seed in _SEEDS], missing


@pytest.fixture
def results(survey):
    return survey[0]


@pytest.mark.ci
def test_no_schedule_violates_an_invariant(results):
    for result in results:
        assert not result.violation, (
            f"replay: .venv/bin/python -m tests.simulation.simulator --seed {result.seed} --log"
        )


@pytest.mark.release
def test_every_row_of_the_state_tables_and_every_intended_situation_is_reached(survey):
    """What is never reached is not tested: a fault that never happens proves nothing."""
    results, missing = survey
    reached = {row for result in results for row in result.reached}
    reached.update(*(script.run() for script in ALL_SCRIPTS))
    for seed in _FURTHER_SEEDS:
        result = _observe(seed, missing)
        assert not result.violation, seed
        reached.update(result.reached)
    assert [row for row in ROWS if row not in reached] == []
    assert reached <= set(ROWS), "a row that only a lost disk can bring about"
    assert not missing


@pytest.mark.parametrize(("first", "count"), [(0, 150), (OWN_LEDGER_SEEDS, 40), (RECOVERY_SEEDS, 40)])
def test_the_same_seed_gives_the_same_events_in_other_processes(results, first, count):
    """This also holds where sets and dictionaries of strings are ordered differently."""
    command = [
        sys.executable,
        "-m",
        "tests.simulation.simulator",
        "--schedules",
        str(count),
        "--seed",
        str(first),
        "--digests",
        "--jobs",
        "2",
    ]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path), "PYTHONHASHSEED": "7"}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=True, timeout=500)
    assert done.stdout.split()[:count] == [result.digest for result in results if result.seed >= first][:count]
    assert len({result.digest for result in results}) == len(_SEEDS)


def test_an_interrupted_run_prints_the_seed_to_continue_from():
    command = [sys.executable, "-m", "tests.simulation.simulator", "--schedules", "1000000", "--digests"]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as run:
        assert run.stdout is not None
        try:
            first = run.stdout.readline()
            run.send_signal(signal.SIGINT)
            *digests, done, last = (first + run.stdout.read()).splitlines()
            assert run.wait(60) == 130
        finally:
            run.kill()
    assert done.startswith(f"{len(digests):,} schedules, ")
    assert last == f"interrupted; go on from --seed {len(digests)}"


def test_stale_copies_of_disks_are_detected(results):
    """Each schedule itself checks that none goes undetected."""
    results = [result for result in results if result.seed < RECOVERY_SEEDS]  # The others make no such copies.
    assert sum(result.noticed for result in results) > len(results) / 9


def test_snapshots_are_taken_during_faults(results):
    """Each schedule checks the contents of its own snapshots."""
    assert sum(result.snapshots > 1 for result in results) > len(results) / 27, "one follows the faults"


def test_a_log_does_not_change_the_schedule():
    log: list[str] = []
    result = run_schedule(7, is_observed=True)
    assert run_schedule(7, log, is_observed=True)._replace(cpu_s=result.cpu_s) == result
    assert len(log) == result.events
