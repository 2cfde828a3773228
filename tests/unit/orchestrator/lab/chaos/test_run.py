"""The statistics and the report of a chaos run, and what its command rejects."""

import json
from dataclasses import replace
from uuid import uuid4

import pytest

from interbank import PaymentOrder
from orchestrator.lab.chaos.nemesis import KINDS, FaultEvent, FaultStep, Schedule
from orchestrator.lab.chaos.run import RecoveryTime, RunResult, compute_stats
from orchestrator.lab.harness.checker import Verdict
from orchestrator.lab.harness.workload import COMMITTED, DECLINED, UNKNOWN, Attempt, History
from tests.support.lazy_names import replace_everywhere
from tests.unit.orchestrator.lab.report_page import ReportPage

GOOD = Verdict("holds", "nothing is held or in doubt", 12, ())
BAD = Verdict("money", "no money was created or lost", 1, ("INR: 5 was lost <script>alert(1)</script>",))


def attempt(sent_s, ended_s, outcome=COMMITTED, key="", bank="HDFC", **fields):
    request = PaymentOrder(key or str(uuid4()), f"alice@{bank}", f"bob@{bank}", 1, "INR")
    return Attempt("alice-0", request, sent_s, ended_s, outcome, **fields)


def event(at_s, kind, target="", lasts_s=0.0, error=""):
    killed_s = at_s if kind in ("kill", "kill-all") else None
    return FaultEvent(FaultStep(at_s, kind, target, lasts_s), at_s, at_s + lasts_s, error, killed_s)


def make_result(folder, *verdicts):
    schedule, history = Schedule.draw(5, 40, ("HDFC", "SBI"), KINDS, 3.0), History()
    history.attempts += [attempt(number, number + 0.01 * number) for number in range(1, 41)]
    events = [event(step.at_s, step.kind, step.target, step.lasts_s) for step in schedule.steps]
    events[0].error = "no supervisor runs in <here>"
    (folder / "cluster.yaml").write_text("name: chaos.local\n")
    stats = compute_stats(history.attempts, events, 40.0)
    return RunResult(schedule, events, list(verdicts), stats, history, folder / "cluster.yaml")


def test_a_payment_counts_once_with_the_latency_from_its_first_attempt_to_its_first_outcome():
    history = [
        attempt(0.0, 0.1, UNKNOWN, "p1"),
        attempt(0.2, 0.3, UNKNOWN, "p1"),
        attempt(0.6, 0.7, COMMITTED, "p1"),
        attempt(0.5, 1.2, COMMITTED, "p1"),
        attempt(0.0, 0.1, DECLINED, "p2", detail="insufficient_funds"),
        attempt(0.0, 0.1, UNKNOWN, "p3"),
        attempt(0.0, 0.1, COMMITTED, "p2", is_conflict=True),
    ]
    stats = compute_stats(history, [], 1.5)
    assert (stats.acknowledged, stats.committed, stats.declines) == (2, 1, {"insufficient_funds": 1})
    assert (stats.unknown, stats.settled, stats.replayed) == (3, 1, 1)
    assert [(each.at_s, each.payments_per_s) for each in stats.intervals] == [(0, 0), (0.5, 0), (1, 2), (1.5, 0)]
    assert (stats.p50_ms, stats.intervals[2].p99_ms) == pytest.approx((700, 700))


KILL = event(1.0, "kill", "HDFC")


@pytest.mark.parametrize(
    ("events", "victim", "took_s", "is_isolated"),
    [
        ([KILL], "HDFC", 1.5, True),
        ([replace(KILL, killed_s=2.2)], "HDFC", None, True),
        ([event(1.0, "kill", "ICICI")], "ICICI", 0.3, True),
        ([event(1.0, "kill", "SBI")], "SBI", None, True),
        ([event(1.0, "kill", "gateway")], "gateway", 0.3, True),
        ([event(1.0, "kill-all")], "kill-all", 0.3, True),
        ([KILL, event(2.0, "cut", "HDFC->gateway", 9)], "HDFC", 1.5, False),
        ([KILL, event(2.6, "cut", "HDFC->gateway", 9)], "HDFC", 1.5, True),
        ([KILL, event(1.1, "kill-client")], "HDFC", 1.5, True),
    ],
)
def test_a_recovery_ends_with_a_new_payment_through_the_victim(events, victim, took_s, is_isolated):
    history = [
        attempt(0.9, 1.1, key="sent before the kill"),
        attempt(1.1, 1.15, key="sent before the kill"),
        attempt(1.2, 1.3, bank="ICICI"),
        attempt(1.2, 2.0, UNKNOWN),
        attempt(2.1, 2.5),
    ]
    assert compute_stats(history, events, 3.0).recoveries == [RecoveryTime(victim, 1.0, took_s, is_isolated)]


def test_a_fault_that_was_not_injected_is_counted_separately():
    stats = compute_stats([], [replace(KILL, error="no supervisor"), KILL], 3.0)
    assert (stats.faults, stats.skipped_faults, len(stats.recoveries)) == ({"kill": 1}, 1, 1)


@pytest.mark.parametrize(("verdicts", "text"), [([GOOD], "Passed"), ([BAD, GOOD], BAD.findings[0])])
def test_the_page_is_self_contained_and_shows_the_verdict_as_text(tmp_path, verdicts, text):
    make_result(tmp_path, *verdicts).write_report(tmp_path / "report")
    page = ReportPage((tmp_path / "report" / "index.html").read_text())
    assert text in page.text
    assert ("Failed: 1 of 2 checks" in page.text) == (BAD in verdicts)
    assert [[label for label, _ in chart["series"]] for chart in page.charts] == [["committed"], ["p50", "p99"]]


def test_the_report_has_what_a_replay_needs(tmp_path):
    result, folder = make_result(tmp_path, GOOD), tmp_path / "a report"
    result.write_report(folder)
    verdict = json.loads((folder / "verdict.json").read_text())
    assert verdict["replay"] == f"cluster chaos run '{folder}/schedule.json'"
    assert Schedule.from_json((folder / "schedule.json").read_text()) == result.schedule
    assert len((folder / "history.jsonl").read_text().splitlines()) == verdict["stats"]["acknowledged"] == 40
    assert len(json.loads((folder / "faults.json").read_text())) == len(result.events)
    assert (folder / "cluster.yaml").read_text() == "name: chaos.local\n"


def test_a_run_in_which_nothing_happened_still_has_a_report(tmp_path):
    replace(make_result(tmp_path, GOOD), events=[], stats=compute_stats([], [], 0.2)).write_report(tmp_path)
    assert "No recovery time was measured" in ReportPage((tmp_path / "index.html").read_text()).text


def test_a_failed_run_exits_with_1_and_keeps_its_folder_with_the_history(run, tmp_path, monkeypatch):
    result, scratch = make_result(tmp_path, GOOD, BAD), tmp_path / "scratch"
    replace_everywhere(monkeypatch, "orchestrator.lab.chaos.run.run_chaos", lambda *_: result)
    scratch.mkdir()
    done = run("chaos", "run", "--scratch", str(scratch))
    assert (done.code, done.stdout.splitlines()[-1]) == (1, "FAILED")
    assert "INR: 5 was lost" in done.stdout
    assert f"{result.events[0].step} could not be injected: no supervisor runs in <here>" in done.stdout
    [kept] = scratch.iterdir()
    assert f"the cluster's directory is kept: {kept}" in done.stderr
    assert (kept / "history.jsonl").exists()


@pytest.mark.parametrize(
    ("profile", "args", "message"),
    [
        ("test", ["--for", "1s"], "must be at least 3s"),
        ("test", ["--every", "0s"], "must be at least 0.1s"),
        ("test", ["--only", "burn"], "'burn'"),
        ("test", ["none.json"], "'none.json' does not exist"),
        ("test", ["cluster.yaml"], "schedule"),
        ("standard", ["--here"], "chaos runs need a test cluster"),
        ("test", ["--here"], "not serving: run `cluster up` first"),
        ("test", ["--here", "--only", "kill-client"], "needs the clients of a temporary cluster"),
    ],
)
def test_an_impossible_run_is_rejected_before_anything_starts(run, tmp_path, monkeypatch, profile, args, message):
    monkeypatch.setenv("CLUSTER_PASSWORD", "alice123")
    (tmp_path / "cluster.yaml").write_text(f"profile: {profile}\nbanks: {{HDFC: {{address: localhost:1001}}}}")
    done = run("chaos", "run", "--scratch", str(tmp_path), *args)
    assert done.code
    assert message in done.stderr
    assert [path.name for path in tmp_path.iterdir()] == ["cluster.yaml"]
