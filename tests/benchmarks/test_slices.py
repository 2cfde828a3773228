"""Alternating slices cancel the machine's drift, and count only what has committed."""

import time
from functools import partial

import pytest

from nodes.common.errors import CommandError
from orchestrator.lab.bench.generator import Samples
from tests.benchmarks.slices import Slice, System, alternate, median_ratio

pytestmark = pytest.mark.slow


def test_each_round_starts_with_the_next_contestant():
    order = []
    alternate({name: partial(order.append, name) for name in "abc"}, rounds=4)
    assert "".join(order) == "abcbcacababc"


def test_a_ratio_is_taken_within_each_round():
    ours, theirs = ([Slice(rate, 1, 1) for rate in rates] for rates in ([200, 400, 100], [100, 200, 300]))
    assert median_ratio(ours, theirs).payments_per_s == 2  # both medians are 200


@pytest.mark.parametrize(
    ("outcomes", "message"), [(["committed", "failed: ABORTED"], "1 failed: ABORTED"), ([], "no payment")]
)
def test_a_slice_fails_unless_it_has_payments_and_all_have_committed(outcomes, message):
    def callers(_):
        samples = Samples()
        for outcome in outcomes:
            samples.record(outcome, time.monotonic())
        return samples

    with pytest.raises(CommandError, match=message):
        System("peer", []).measure(callers, 1)
