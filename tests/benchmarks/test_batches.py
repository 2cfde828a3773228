"""Every system receives the same mixed batches, and a wrong answer is noticed."""

from itertools import islice

import pytest

from tests.benchmarks.batches import COMMITTED, DECLINED, OVERDRAFT_MINOR, Batch, WrongOutcome, make_batches

pytestmark = pytest.mark.slow


def take(size):
    return list(islice(make_batches(0, 1000, size), 6400 // size))


def test_one_percent_are_overdrafts_and_one_percent_repeat_either_outcome_of_an_earlier_batch():
    seen, repeats, batches = set(), [], take(64)
    for batch in batches:
        repeats += seen.intersection(batch.orders)
        seen.update(batch.orders)
    assert len(repeats) == 64
    assert {amount for *_, amount in repeats} == {1, OVERDRAFT_MINOR}
    assert sum(amount == OVERDRAFT_MINOR for *_, amount in seen) == sum(batch.declines for batch in batches) == 64
    assert sum(batch.commits for batch in batches) == len(seen) - 64


def test_the_batches_of_two_systems_differ_only_in_their_ids():
    ours, theirs = ([order[1:] for batch in take(64) for order in batch.orders] for _ in range(2))
    assert ours == theirs


@pytest.mark.parametrize(
    "outcomes",
    [
        [("covered", COMMITTED), ("overdraft", COMMITTED)],
        [("covered", DECLINED), ("overdraft", DECLINED)],
        [("covered", DECLINED), ("overdraft", COMMITTED)],
        [("covered", COMMITTED)],
        [("covered", COMMITTED), ("overdraft", DECLINED), ("covered", COMMITTED)],
    ],
)
def test_a_wrong_missing_or_additional_outcome_fails_the_check(outcomes):
    batch = Batch([("covered", 0, 0, 1), ("overdraft", 0, 0, OVERDRAFT_MINOR)], 1, 1)
    batch.check([("overdraft", DECLINED), ("covered", COMMITTED)])
    with pytest.raises(WrongOutcome):
        batch.check(outcomes)
