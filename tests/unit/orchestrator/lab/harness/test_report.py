"""Percentiles and JUnit XML."""

from xml.etree import ElementTree

import pytest

from orchestrator.lab.harness.checker import Verdict
from orchestrator.lab.harness.report import percentile, render_junit


@pytest.mark.parametrize(
    ("samples", "percent", "expected"),
    [([], 50, 0), ([2], 99, 2), ([1, 3], 50, 1), ([1, 3], 51, 3), ([1, 2, 3], 0, 1), (range(1, 101), 100, 100)],
)
def test_a_percentile_is_the_sample_that_this_share_does_not_exceed(samples, percent, expected):
    assert percentile(samples, percent) == expected


def test_junit_has_a_case_for_each_verdict_and_is_valid_for_any_finding():
    verdicts = [Verdict("holds", "nothing is held", 1, ()), Verdict("money", "no money is lost", 1, ("<5> \x00",))]
    suite = ElementTree.fromstring(render_junit("a run", verdicts, 1.0))
    assert (suite.get("tests"), suite.get("failures")) == ("2", "1")
    assert [failure.get("message")[:3] for failure in suite.iter("failure")] == ["<5>"]
