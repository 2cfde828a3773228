"""Which read runs next and when, on a simulated event loop."""

from collections import Counter
from itertools import count

import pytest

from nodes.common.scheduling import read_schedule
from nodes.common.scheduling.read_schedule import (
    DEBT_MAX_S,
    DEPTH_MIN,
    PAYING_S,
    PER_PAYMENT_S,
    SHARE_WHILE_IDLE,
    SHARE_WHILE_PAYING,
    Lane,
    ReadSchedule,
)

PAGE_S, LOOKUP_S = 0.02, 0.0005
ALICE, BOB = Lane("alice", 2), Lane("bob", 2)


class Loop:
    """Runs one turn at a time. A flooding reader sends its next read as soon as it has an answer."""

    def __init__(self, *, is_paying):
        self.schedule, self.now_s, self.is_paying = ReadSchedule(), 100.0, is_paying
        self.used_s = Counter()
        self._numbers = count()

    def send(self, lane, cost_s, *, floods=False):
        item = lane, cost_s, floods, next(self._numbers)
        self.schedule.add(lane, item)
        return item

    def flood(self, users, cost_s=PAGE_S, calls=16):
        for number in range(calls):
            self.send(Lane(f"heavy-{number % users}", 2), cost_s, floods=True)

    def step(self):
        """Run the turns that may start and return their items, or else let a millisecond pass."""
        if self.is_paying:
            self.schedule.note_payments(1, self.now_s)
        started = list(iter(lambda: self.schedule.start(self.now_s), None))
        for (lane, cost_s, floods, _), turn in started:
            self.now_s += cost_s
            self.used_s[lane] += cost_s
            self.schedule.finish(turn, cost_s, self.now_s)
            if floods:
                self.send(lane, cost_s, floods=True)
        self.now_s += 0 if started else 0.001
        return [item for item, _ in started]

    def run(self, duration_s):
        """Return the share of the time that reads have used."""
        started_s = self.now_s
        self.used_s.clear()
        while self.now_s < started_s + duration_s:
            self.step()
        return self.used_s.total() / (self.now_s - started_s)

    def wait_for(self, item):
        """Return the seconds until the end of an item's turn."""
        started_s = self.now_s
        while item not in self.step():
            assert self.now_s < started_s + 60
        return self.now_s - started_s


@pytest.mark.parametrize("users", [1, 16])
@pytest.mark.parametrize("cost_s", [LOOKUP_S, PAGE_S])
@pytest.mark.parametrize(("is_paying", "share"), [(True, SHARE_WHILE_PAYING), (False, SHARE_WHILE_IDLE)])
def test_a_flood_of_reads_gets_its_share_and_no_more(users, cost_s, is_paying, share):
    loop = Loop(is_paying=is_paying)
    loop.flood(users, cost_s)
    loop.run(5)
    assert loop.run(5) == pytest.approx(share, rel=0.1)


@pytest.mark.parametrize("cost_s", [LOOKUP_S, PAGE_S])
def test_reads_speed_up_soon_after_the_last_payment(cost_s):
    loop = Loop(is_paying=True)
    loop.flood(users=1, cost_s=cost_s)
    loop.run(1)
    loop.is_paying = False
    loop.run(2 * PAYING_S)
    assert loop.run(1) == pytest.approx(SHARE_WHILE_IDLE, rel=0.1)


def pay_beside_a_flood(cost_s, pause_s, *, batch=1, busy_s=0.001, reports_answers=True):
    """Return the payments per second of a payer who pauses after each answer, and the share of the reads.

    A batch takes two steps of ``busy_s``, between which the banks vote. Each step waits for the running turn.
    """
    loop = Loop(is_paying=False)
    loop.flood(users=4, cost_s=cost_s)
    loop.run(1)  # The payer has to win the loop back from reads that run at full speed.
    started_s, paid = loop.now_s, 0
    loop.used_s.clear()

    def wait(duration_s):
        until_s = loop.now_s + duration_s
        while loop.now_s < until_s:
            loop.step()

    while loop.now_s < started_s + 10:
        loop.schedule.note_payments(batch, loop.now_s)
        loop.now_s += busy_s
        wait(0.004)
        loop.now_s += busy_s
        if reports_answers:
            loop.schedule.note_all_answered(loop.now_s)
        paid += batch
        wait(pause_s)
    return paid / (loop.now_s - started_s), loop.used_s.total() / (loop.now_s - started_s)


@pytest.mark.parametrize("cost_s", [LOOKUP_S, PAGE_S, 4 * PAGE_S])
@pytest.mark.parametrize(
    "payer",
    [
        pytest.param({"pause_s": 0.001}, id="one payment after another"),
        pytest.param({"pause_s": 0.05, "batch": 500, "busy_s": 0.01}, id="batches with pauses"),
        pytest.param({"pause_s": 0.001, "batch": 2000, "busy_s": 0.015}, id="a saturated gateway"),
    ],
)
def test_a_busy_payer_and_a_flood_of_reads_do_not_starve_each_other(cost_s, payer):
    rate, share = pay_beside_a_flood(cost_s, **payer)
    rate_if_always_limited, _ = pay_beside_a_flood(cost_s, **payer, reports_answers=False)
    assert rate >= 0.98 * rate_if_always_limited
    assert share == pytest.approx(SHARE_WHILE_PAYING, rel=0.25)


@pytest.mark.parametrize("cost_s", [LOOKUP_S, PAGE_S])
def test_an_occasional_payer_leaves_most_of_the_time_to_reads_and_waits_for_two_turns_at_most(cost_s):
    rate, share = pay_beside_a_flood(cost_s, pause_s=0.05)
    assert share > 3 * SHARE_WHILE_PAYING
    assert 1 / rate < 0.05 + 0.008 + 2 * max(cost_s, 0.005)


@pytest.mark.parametrize(
    ("number", "answered_at_s", "limited_until_s"),
    [
        (1, 0.1, 0.1 + PER_PAYMENT_S),
        (3, 0.1, 0.1 + 3 * PER_PAYMENT_S),
        (1_000_000, 0.1, PAYING_S),
        (1, None, PAYING_S),  # Its bank does not vote.
    ],
)
def test_payments_limit_reads_until_shortly_after_their_answers(number, answered_at_s, limited_until_s):
    schedule = ReadSchedule()
    schedule.note_payments(number, 0)
    if answered_at_s:
        schedule.note_all_answered(answered_at_s)
        schedule.note_all_answered(answered_at_s + 0.001)
    assert schedule.is_paying(limited_until_s - 1e-6)
    assert not schedule.is_paying(limited_until_s + 1e-6)


def test_cheap_reads_that_overtake_neither_enlarge_the_share_nor_starve_expensive_ones():
    loop = Loop(is_paying=True)
    loop.flood(users=1)
    loop.send(BOB, LOOKUP_S, floods=True)
    assert loop.run(20) == pytest.approx(SHARE_WHILE_PAYING, rel=0.1)
    assert loop.used_s[BOB] == pytest.approx(loop.used_s.total() / 2, rel=0.1)


def test_users_get_equal_time_whatever_the_number_and_the_size_of_their_reads():
    loop = Loop(is_paying=False)
    for _ in range(60):
        loop.send(ALICE, PAGE_S, floods=True)
    loop.send(BOB, PAGE_S / 2, floods=True)
    loop.run(10)
    assert loop.used_s[ALICE] == pytest.approx(loop.used_s[BOB], rel=0.05)


@pytest.mark.parametrize("users", [1, 16])
@pytest.mark.parametrize("is_paying", [False, True])
def test_heavy_readers_delay_an_occasional_read_by_one_turn_at_most(users, is_paying):
    loop = Loop(is_paying=is_paying)
    loop.flood(users)
    loop.run(5)
    for _ in range(50):
        assert loop.wait_for(loop.send(BOB, LOOKUP_S)) <= PAGE_S + 4 * LOOKUP_S
        loop.run(0.037)


def test_a_user_saves_up_no_credit_while_idle():
    loop = Loop(is_paying=False)
    loop.wait_for(loop.send(BOB, PAGE_S))
    loop.send(ALICE, PAGE_S, floods=True)
    loop.run(10)
    loop.send(BOB, PAGE_S, floods=True)
    loop.run(1)
    assert loop.used_s[ALICE] == pytest.approx(loop.used_s[BOB], abs=2 * PAGE_S)


def test_expensive_turns_never_start_together():
    loop = Loop(is_paying=True)
    loop.flood(users=16)
    loop.run(5)
    assert max(len(loop.step()) for _ in range(2000)) == 1


def test_a_lane_runs_in_order_and_no_wider_than_its_width():
    schedule = ReadSchedule()
    for item in "abcd":
        schedule.add(ALICE, item)
    (first, turn), (second, _) = schedule.start(0), schedule.start(0)
    assert (first, second, schedule.start(1), schedule.delay_s(1)) == ("a", "b", None, None)
    schedule.remove(ALICE, "c")
    assert schedule.count_waiting(ALICE) == 1
    schedule.finish(turn, 0, 1)
    assert schedule.start(1)[0] == "d"


@pytest.mark.parametrize(
    ("paid_at_s", "cost_s", "delay_s"),
    [
        (10, 0.01, 0.01 / SHARE_WHILE_PAYING),
        (10 - 2 * PAYING_S, 0.01, 0.01 / SHARE_WHILE_IDLE),
        (10, DEBT_MAX_S, PAYING_S),  # Reads may speed up then.
        (0, 3600, DEBT_MAX_S / SHARE_WHILE_IDLE),
    ],
)
def test_time_outside_a_turn_pauses_the_next_turn(paid_at_s, cost_s, delay_s):
    schedule = ReadSchedule()
    schedule.note_payments(1, paid_at_s)
    schedule.charge(ALICE, cost_s, 10)
    schedule.add(BOB, "read")
    assert (schedule.start(10), schedule.delay_s(10)) == (None, pytest.approx(delay_s))


@pytest.mark.parametrize(
    ("cost_s", "is_paying", "room"),
    [(LOOKUP_S, True, 64), (0.035, False, 64), (0.035, True, 18), (DEBT_MAX_S, True, DEPTH_MIN)],
)
def test_a_lane_is_full_at_its_depth_or_when_a_read_would_wait_too_long(cost_s, is_paying, room):
    loop = Loop(is_paying=is_paying)
    loop.wait_for(loop.send(ALICE, cost_s))
    if is_paying:
        loop.schedule.note_payments(1, loop.now_s)
    while not loop.schedule.is_full(ALICE, 64, loop.now_s):
        loop.send(ALICE, cost_s)
    assert (loop.schedule.count_waiting(ALICE), loop.schedule.is_full(BOB, 64, loop.now_s)) == (room, False)


def test_the_lanes_of_past_readers_are_forgotten(monkeypatch):
    monkeypatch.setattr(read_schedule, "_IDLE_LANES_MAX", 1)
    loop = Loop(is_paying=False)
    for lane in (ALICE, BOB):
        loop.wait_for(loop.send(lane, PAGE_S))
    loop.run(1)
    estimates_s = []
    for lane in (BOB, ALICE):
        loop.schedule.add(lane, "read")
        loop.now_s += 1
        estimates_s.append(loop.schedule.start(loop.now_s)[1].estimate_s)
    assert estimates_s[0] == PAGE_S != estimates_s[1]
