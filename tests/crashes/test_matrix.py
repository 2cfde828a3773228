"""The crash matrix covers every failpoint, and a case passes only if it crashed and recovered."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from nodes.common.errors import CommandError
from orchestrator.config.paths import ClusterFolder
from orchestrator.lab.chaos.failpoints import FAILPOINTS, Crash, Scenario, get_failpoint, match_failpoints
from tests.crashes import matrix
from tests.crashes.matrix import CaseResult, Matrix, make_cases, summarize
from tests.crashes.scenarios import BANKS, SCENARIOS

pytestmark = pytest.mark.slow

CONFIG = SimpleNamespace(banks=BANKS, addresses=("gateway", *BANKS))
CRASH = Crash("gateway", get_failpoint("gateway.decision.before-write"), "full")
PASSED = CaseResult(CRASH, is_hit=True, recovered_after_s=1.0)


def test_the_cases_cover_every_failpoint_with_kills_and_disk_errors():
    cases = list(make_cases(CONFIG, FAILPOINTS, 0, every_bank=False))
    assert {case.point for case in cases} == set(FAILPOINTS)
    assert {case.action for case in cases} == {"kill", "kill-twice", "full", "commit-then-error"}


def test_a_pattern_that_matches_no_failpoint_is_one_clear_error():
    result = CliRunner().invoke(matrix.main, ["--points", "nowhere.*"], catch_exceptions=False)
    assert result.exit_code == 2
    assert "no failpoint matches nowhere.*; run `cluster chaos points` to list all failpoints" in result.stderr


def test_every_scenario_is_implemented_and_used():
    assert set(SCENARIOS) == set(Scenario) == {point.scenario for point in FAILPOINTS}


@pytest.mark.parametrize(("every_bank", "count"), [(True, 3), (False, 1)])
def test_one_bank_crashes_at_each_failpoint_or_on_request_all(every_bank, count):
    cases = make_cases(CONFIG, match_failpoints(["bank.vote.after-send"]), 0, every_bank=every_bank)
    assert len({case.process for case in cases}) == count


def test_a_seed_draws_the_same_cases_whichever_part_is_run():
    cases = list(make_cases(CONFIG, FAILPOINTS, 7, every_bank=False))
    assert cases != list(make_cases(CONFIG, FAILPOINTS, 8, every_bank=False))
    part = list(make_cases(CONFIG, match_failpoints(["bank.*"]), 7, every_bank=False))
    assert part == [case for case in cases if case.point.name.startswith("bank.")]


@pytest.mark.parametrize(
    "change",
    [
        {"is_hit": False},
        {"recovered_after_s": None},
        *({name: ["wrong"]} for name in ("money", "in_doubt", "outcomes", "errors")),
    ],
)
def test_a_case_passes_only_if_it_was_hit_and_recovered_without_findings(change):
    assert summarize([PASSED, replace(PASSED, **change)], [], 0).startswith("1 of 2 crashes passed")


def test_the_summary_shows_a_failed_final_audit():
    assert summarize([PASSED], ["money: 5 is missing"], 1).endswith("THE DATABASES DISAGREE (1 findings)")


@pytest.mark.parametrize(
    ("crash", "fired_at_s", "starts", "finding"),
    [
        (CRASH, None, [1, 1], "not reached; that should happen when payments are being made"),
        (CRASH, 1.0, [1, 1], "gateway kept running after the action full"),
        (CRASH, 1.0, [1, 2], "the checks have run"),
        # The scenario itself kills the node once.
        (Crash("gateway", get_failpoint("gateway.start.listening")), 1.0, [1, 2], "gateway kept running"),
        (Crash("gateway", get_failpoint("gateway.start.listening")), 1.0, [1, 3], "the checks have run"),
    ],
)
def test_a_case_fails_if_its_failpoint_is_not_reached_or_its_node_keeps_running(
    tmp_path, monkeypatch, crash, fired_at_s, starts, finding
):
    def check_in_doubt(*_):
        raise CommandError("the checks have run")

    def do_nothing(*_):
        return 1.0

    counts = iter(starts)
    cluster = SimpleNamespace(
        folder=ClusterFolder(tmp_path),
        config=CONFIG,
        nodes=lambda: {"gateway": SimpleNamespace(starts=next(counts))},
    )
    cluster.connect = cluster.control = cluster.restore_service = cluster.deadline = do_nothing
    cluster.poll = lambda probe: probe()
    monkeypatch.setattr("orchestrator.lab.chaos.failpoints.fired_at_s", lambda _: fired_at_s)
    monkeypatch.setattr(matrix, "poll", cluster.poll)
    monkeypatch.setattr(matrix, "_EXIT_GRACE_S", 0)
    monkeypatch.setattr(matrix.Workload, "start", do_nothing)
    monkeypatch.setattr(matrix.History, "wait_for_commits", do_nothing)
    monkeypatch.setattr(matrix.checker, "check_in_doubt", check_in_doubt)
    result = Matrix(cluster, cluster).run_case(crash)
    assert not result.is_passed
    assert result.findings[0].startswith(finding)
