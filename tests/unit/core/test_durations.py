from nodes.core.models import Decision, Outcome, Payment, Reason
from nodes.telemetry.metrics import STEPS_MS, Durations

PAYMENT = Payment(bytes(16), "alice", "HDFC", "bob", "ICICI", 100, "INR", "")


def decision(created_at_us: int) -> Decision:
    return Decision(1, 1, PAYMENT, Outcome.COMMITTED, Reason.NONE, created_at_us, created_at_us)


def test_each_duration_is_counted_in_its_step():
    durations = Durations()
    ages_us = [0, 1_000, 1_001, 2_000, 5_000_000, 5_000_001]
    durations.note([decision(10_000_000 - age_us) for age_us in ages_us], 10_000_000)
    assert durations.counts == [2, 2, *[0] * (len(STEPS_MS) - 3), 1, 1]
    assert durations.sum_us == sum(ages_us)


def test_payments_that_began_together_are_counted_separately():
    durations = Durations()
    for _ in range(2):
        durations.note([decision(0)] * 1_000, 3_000)
    assert (durations.counts[2], durations.sum_us) == (2_000, 6_000_000)


def test_a_clock_set_back_does_not_lower_the_sum():
    durations = Durations()
    durations.note([decision(10)], 5)
    assert (durations.counts[0], durations.sum_us) == (1, 0)
