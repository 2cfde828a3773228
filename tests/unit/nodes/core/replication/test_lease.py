"""When a follower may take the lease."""

import pytest

from nodes.core.replication.lease import Lease, LeaseTimer

FREE, HELD = Lease("", "", 1), Lease("token", "host:1", 1)


@pytest.mark.parametrize(
    ("lease", "is_fit", "wait_ms"), [(FREE, True, 0), (FREE, False, 1000), (HELD, True, 1500), (HELD, False, 2500)]
)
def test_an_unfit_follower_waits_a_second_longer_than_a_fit_one(lease, is_fit, wait_ms):
    timer = LeaseTimer(1500)
    assert next(ms for ms in range(5000) if timer.may_take(lease, 7000 + ms, is_fit=is_fit)) == wait_ms
