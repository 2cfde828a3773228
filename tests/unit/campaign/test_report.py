"""The report: a self-contained page that shows what failed, JUnit for CI, and a bundle for a replay."""

import json
from dataclasses import asdict
from xml.etree import ElementTree

import pytest

from interbank import PaymentRequest
from orchestrator.chaos.run import schedule
from orchestrator.chaos.run.campaign import Result
from orchestrator.chaos.run.figures import compute
from orchestrator.chaos.run.history import COMMITTED, Attempt, Recorder
from orchestrator.chaos.run.judge import Check
from orchestrator.chaos.run.nemesis import Deed
from orchestrator.chaos.run.report import write_report
from tests.support.pages import Page

GOOD = Check("told", "every outcome that a client was told is in the files", 12, ())
BAD = Check("money", "no money was made or lost", 1, ("money: INR: 5 was lost <script>alert(1)</script> \x00",))


def make_result(folder, *checks):
    plan = schedule.draw(5, 20, ("HDFC", "SBI"))
    (folder / "cluster.yaml").write_text("name: campaign.local\n")
    recorder = Recorder(folder / "history.jsonl")
    for number in range(40):
        request = PaymentRequest(f"p{number}", "alice@HDFC", "bob@SBI", 1, "INR")
        recorder.write(Attempt("alice-0", request, number / 2, number / 2 + 0.01 * number, COMMITTED))
    recorder.close()
    deeds = [Deed(step, step.at_s, step.at_s + step.lasts_s) for step in plan.steps]
    deeds[0].failure = "no supervisor runs in <here>"
    figures = compute(recorder.lines, deeds, 20.0)
    return Result(plan, deeds, list(checks), figures, folder / "history.jsonl", folder / "cluster.yaml")


def read_lines(folder):
    return [json.loads(line) for line in (folder / "history.jsonl").read_text().splitlines()]


@pytest.mark.parametrize(("checks", "verdict"), [((GOOD,), "Passed"), ((GOOD, BAD), "Failed: 1 of 2 checks")])
def test_the_page_is_self_contained_and_shows_the_verdict(tmp_path, checks, verdict):
    write_report(make_result(tmp_path, *checks), tmp_path / "report")
    page = Page((tmp_path / "report" / "index.html").read_text())
    assert {"svg", "table"} <= page.tags
    assert verdict in page.texts


def test_junit_has_a_case_for_each_check_and_the_finding_of_each_failure(tmp_path):
    write_report(make_result(tmp_path, GOOD, BAD), tmp_path / "report")
    suite = ElementTree.parse(tmp_path / "report" / "junit.xml").getroot()
    assert (suite.get("tests"), suite.get("failures")) == ("2", "1")
    [failure] = suite.iter("failure")
    assert failure.get("message", "").startswith("money: INR: 5 was lost")


def test_the_bundle_can_be_replayed(tmp_path):
    result = make_result(tmp_path, GOOD)
    folder = tmp_path / "a report"
    write_report(result, folder)
    verdict = json.loads((folder / "verdict.json").read_text())
    assert verdict["replay"] == f"cluster chaos run '{folder}/schedule.json'"
    assert schedule.read((folder / "schedule.json").read_text()) == result.schedule
    assert len(read_lines(folder)) == verdict["figures"]["acknowledged"] == 40
    assert (folder / "cluster.yaml").read_text() == "name: campaign.local\n"
    assert len(json.loads((folder / "deeds.json").read_text())) == len(result.deeds)


def test_a_campaign_in_which_nothing_happened_still_has_a_report(tmp_path):
    result = make_result(tmp_path, GOOD)
    empty = Result(result.schedule, [], [GOOD], compute([], [], 0.2), result.history, result.config)
    write_report(empty, tmp_path / "report")
    assert "No node was killed" in (tmp_path / "report" / "index.html").read_text()


def test_a_line_is_in_the_file_as_soon_as_it_is_written(tmp_path):
    recorder = Recorder(tmp_path / "history.jsonl")
    recorder.write(
        Attempt("alice-0", PaymentRequest("p0", "alice@HDFC", "bob@SBI", 1, "INR"), 0.0, 1.0, COMMITTED)
    )
    assert read_lines(tmp_path) == [asdict(line) for line in recorder.lines]
    recorder.close()


def test_one_finding_fails_the_whole_campaign(tmp_path):
    assert make_result(tmp_path, GOOD).is_passed
    assert not make_result(tmp_path, GOOD, BAD._replace(examined=0)).is_passed
    assert not make_result(tmp_path, BAD, GOOD).is_passed


def test_a_line_written_after_the_end_is_ignored(tmp_path):
    recorder = Recorder(tmp_path / "history.jsonl")
    late = Attempt("alice-0", PaymentRequest("p0", "alice@HDFC", "bob@SBI", 1, "INR"), 0.0, 1.0, COMMITTED)
    recorder.write(late)
    recorder.close()
    recorder.write(late)
    assert recorder.lines == [late]
    assert read_lines(tmp_path) == [asdict(late)]
