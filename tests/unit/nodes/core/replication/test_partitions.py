"""When a follower takes the lease from a leader that cannot reach all of its peers."""

import pytest

from nodes.core.replication.lease import Offer
from nodes.core.replication.partitions import SUSPENSION_MS, PartitionRule

GATEWAY = ("gateway",)


def contest(leader, follower, peers, by_leader, by_follower, *, from_ms=0, for_ms=60_000):
    """Return after how many ms the follower takes over, or None. Each letter of a string is a bank."""
    for now_ms in range(from_ms, from_ms + for_ms, 250):
        offer = leader.make_offer(set(peers), set(by_leader), now_ms)
        if offer != Offer() and follower.should_accept(offer, set(by_follower), now_ms):
            follower.record_takeover(offer, set(by_follower), now_ms)
            return now_ms - from_ms
    return None


CASES = {
    # The peers, those that the leader reaches, those that the follower reaches, and the wait.
    "no fault": ("ABC", "ABC", "ABC", None),
    "only the follower is cut off": ("ABC", "ABC", "", None),
    "all banks are down": ("ABC", "", "", None),
    "one bank is down": ("ABC", "AB", "AB", None),
    "each replica lacks another bank": ("ABC", "AB", "BC", None),
    "the follower would lose more than it gains": ("ABC", "AB", "C", None),
    "the leader is cut from all banks": ("ABC", "", "ABC", 2000),
    "the leader is cut from most banks": ("ABC", "A", "ABC", 2000),
    "the leader is cut from all banks that are up": ("ABCDE", "", "AB", 2000),
    "the leader is cut from half of the banks": ("ABCD", "AB", "ABCD", 5000),
    "the leader is cut from one bank": ("ABC", "AB", "ABC", 5000),
    "the leader is cut from the only bank": ("A", "", "A", 5000),
    "more banks than an offer names": ([*map(str, range(500))], "", [*map(str, range(500))], 2000),
    "a bank's leader is cut from the gateway": (GATEWAY, "", GATEWAY, 2000),
    "the gateway is down": (GATEWAY, "", "", None),
}


@pytest.mark.parametrize(("peers", "by_leader", "by_follower", "wait_ms"), CASES.values(), ids=CASES)
def test_a_follower_takes_over_only_if_it_reaches_more_peers(peers, by_leader, by_follower, wait_ms):
    assert contest(PartitionRule(), PartitionRule(), peers, by_leader, by_follower) == wait_ms


@pytest.mark.parametrize(("peers", "honest"), [("ABX", "AB"), ("X", "")])
def test_a_bank_that_shuns_every_leader_causes_one_failover_in_an_hour(peers, honest):
    first, second, third = PartitionRule(), PartitionRule(), PartitionRule()
    assert contest(first, second, peers, honest, peers)
    for follower in (first, third):
        assert contest(second, follower, peers, honest, peers, from_ms=5000, for_ms=SUSPENSION_MS) is None
    assert contest(second, first, peers, honest, peers, from_ms=SUSPENSION_MS + 10_000)


def test_a_suspended_bank_does_not_prevent_a_failover_for_other_banks():
    first, second = PartitionRule(), PartitionRule()
    assert contest(first, second, "ABX", "AB", "ABX")
    assert contest(second, first, "ABX", "A", "ABX", from_ms=10_000) == 2000
    assert contest(first, second, "ABX", "AX", "ABX", from_ms=20_000) == 5000


def test_a_leader_that_is_cut_from_all_banks_is_replaced_every_time():
    leader, follower = PartitionRule(), PartitionRule()
    for from_ms in range(0, 40_000, 10_000):
        assert contest(leader, follower, "AB", "", "AB", from_ms=from_ms) == 2000
        leader, follower = follower, leader


def test_a_bank_fails_over_again_only_if_its_last_failover_has_helped():
    first, second = PartitionRule(), PartitionRule()
    assert contest(first, second, GATEWAY, "", GATEWAY)
    assert contest(second, first, GATEWAY, "", GATEWAY, from_ms=10_000) is None
    second.record_gateway_connected()
    assert contest(second, first, GATEWAY, "", GATEWAY, from_ms=70_000) is not None


@pytest.mark.parametrize(("by_leader", "by_follower"), [("AB", "AB"), ("", "")])
def test_the_wait_starts_again_when_the_follower_loses_its_advantage(by_leader, by_follower):
    leader, follower = PartitionRule(), PartitionRule()
    assert contest(leader, follower, "AB", "", "AB", for_ms=1750) is None
    assert contest(leader, follower, "AB", by_leader, by_follower, from_ms=1750, for_ms=1250) is None
    assert contest(leader, follower, "AB", "", "AB", from_ms=3000) == 2000
