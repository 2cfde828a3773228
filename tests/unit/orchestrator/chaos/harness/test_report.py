"""Percentiles."""

import pytest

from orchestrator.chaos.harness.report import percentile


@pytest.mark.parametrize(
    ("samples", "percent", "expected"),
    [([], 50, 0), ([2], 99, 2), ([1, 3], 50, 1), ([1, 3], 51, 3), ([1, 2, 3], 0, 1), (range(1, 101), 100, 100)],
)
def test_a_percentile_is_the_sample_that_this_share_does_not_exceed(samples, percent, expected):
    assert percentile(samples, percent) == expected
