"""Whose clock is wrong. Offsets are in seconds, and the monotonic clock advances by a second with each reading."""

from itertools import count

import pytest

from nodes.core.clocks import ClockCheck, Reading, Sample, describe_offset

S, HOUR, DAY = 1_000_000, 3600, 86_400
ORIGIN_US = 1_800_000_000 * S
NAMES = "HDFC", "ICICI", "SBI", "UCO", "YES"


class Process:
    """A process whose wall clock is ``offset_s`` ahead of the true time."""

    def __init__(self, offset_s=0, bank_count=3):
        self.check, self.offset_s, self._ticks = ClockCheck(30 * S), offset_s, count(S, S)
        self.check.bank_count = bank_count

    def read(self):
        monotonic_us = next(self._ticks)
        return Reading(ORIGIN_US + monotonic_us + self.offset_s * S, monotonic_us)

    def sample(self, offset_s, jump_s=0):
        monotonic_us = next(self._ticks)
        return Sample(ORIGIN_US + monotonic_us + offset_s * S, monotonic_us, monotonic_us, jump_s * S)

    def judge(self):
        return self.check.judge(self.read())

    def hear(self, *offsets_s, have_jumped=False):
        """Receive the time of some banks, and return the verdict."""
        self.judge()
        for name, offset_s in zip(NAMES, offsets_s, strict=False):
            self.check.banks[name] = self.sample(offset_s, offset_s * have_jumped)
        return self.judge()

    def hear_gateway(self, offset_s):
        self.check.compare_with_gateway(self.sample(offset_s), self.read())
        return self.judge()

    def admits(self, offset_s):
        return self.check.admit_prepare(self.sample(offset_s).time_us, self.read(), 10 * S)

    @property
    def error_s(self):
        """How wrong the time is that the process acts on."""
        now = self.read()
        return (self.check.time_us(now.wall_us, now.monotonic_us) - ORIGIN_US - now.monotonic_us) // S


def summarize(verdict):
    if verdict.offset_us:
        return "wrong"
    return " ".join(["trusted" if verdict.is_trusted else "unconfirmed", *verdict.wrong_banks])


@pytest.mark.parametrize(
    ("bank_count", "banks", "expected"),
    [
        (3, (), "unconfirmed"),
        (3, (0,), "trusted"),
        (3, (30, -30, 0), "trusted"),
        (3, (31,), "unconfirmed HDFC"),
        (3, (DAY, 0), "trusted HDFC"),
        (3, (DAY, DAY, 0), "wrong"),
        (2, (DAY,), "unconfirmed HDFC"),
        (2, (-HOUR, -HOUR), "wrong"),
        (2, (HOUR, -300), "unconfirmed HDFC ICICI"),
        (1, (DAY,), "wrong"),
        (2, (0, 2**40), "trusted ICICI"),
    ],
)
def test_a_gateway_that_starts_needs_as_many_banks_as_support_any_other_time(bank_count, banks, expected):
    assert summarize(Process(bank_count=bank_count).hear(*banks)) == expected


def test_the_first_bank_to_respond_cannot_confirm_a_clock_that_it_shares_with_the_gateway():
    gateway = Process(40 * DAY)
    gateway.check.awaited_count = 2
    assert summarize(gateway.hear(40 * DAY)) == "unconfirmed"
    gateway.check.awaited_count = 0
    assert summarize(gateway.hear(40 * DAY, 0, 0)) == "wrong"
    assert gateway.error_s == 0


@pytest.mark.parametrize(
    ("own", "banks", "expected"),
    [
        (0, (DAY,), "trusted HDFC"),
        (0, (DAY, 0), "trusted HDFC"),
        (0, (HOUR, HOUR), "wrong"),
        (0, (HOUR, HOUR, 0), "wrong"),
        (29, (0, 0, 0), "trusted"),
        (DAY, (0,), "wrong"),
        (-HOUR, (0, 0, 0), "wrong"),
        (DAY, (DAY, 0), "wrong"),
        (DAY, (DAY, 0, 0), "wrong"),
        (DAY, (DAY,), "trusted"),
        (DAY, (DAY, DAY, 0), "trusted SBI"),
        (DAY, (DAY, -HOUR), "trusted ICICI"),
    ],
)
def test_a_running_gateway_needs_two_banks_to_be_outvoted_and_their_agreement_to_jump(own, banks, expected):
    gateway = Process(bank_count=len(banks))
    assert gateway.hear(*[0] * len(banks)).is_trusted
    gateway.offset_s = own
    assert summarize(gateway.hear(*banks)) == expected
    gateway.offset_s = 0
    assert summarize(gateway.hear(*[0] * len(banks))) == "trusted"


@pytest.mark.parametrize("is_running", [False, True])
@pytest.mark.parametrize(
    ("banks", "expected"),
    [
        ((HOUR, -300, 0), "trusted HDFC ICICI"),
        ((HOUR, HOUR + 31, 0), "trusted HDFC ICICI"),
        ((HOUR, HOUR + 30, 0), "wrong"),
        ((HOUR, HOUR, DAY, 0, 0), "trusted HDFC ICICI SBI"),
        ((HOUR - 20, HOUR, HOUR + 20, 0, 0), "trusted HDFC ICICI SBI"),
        ((-DAY, HOUR, HOUR, DAY, 0), "wrong"),
    ],
)
def test_only_banks_that_agree_with_each_other_outvote_the_gateway(banks, expected, is_running):
    gateway = Process(bank_count=len(banks))
    if is_running:
        gateway.hear(*[0] * len(banks))
    assert summarize(gateway.hear(*banks)) == expected


def test_an_outvoted_gateway_uses_the_time_of_the_banks_that_agree_and_names_only_them():
    gateway = Process(DAY, bank_count=5)
    verdict = gateway.hear(0, HOUR, 0, 2 * HOUR, 3 * HOUR)
    assert (verdict.witnesses, verdict.offset_us, gateway.error_s) == (("HDFC", "SBI"), DAY * S, 0)


def test_a_jump_changes_the_verdict_at_once_and_never_changes_the_time():
    gateway = Process()
    gateway.hear(0, 0, 0)
    gateway.check.banks.clear()
    gateway.offset_s = 40 * DAY
    assert (gateway.error_s, gateway.judge().offset_us, gateway.error_s) == (0, 40 * DAY * S, 0)


def test_banks_that_have_seen_their_own_jump_do_not_outvote_the_gateway():
    assert summarize(Process().hear(DAY, DAY, 0, have_jumped=True)) == "trusted HDFC ICICI"


def test_a_sample_from_before_a_jump_does_not_confirm_the_jump():
    gateway = Process(bank_count=1)
    gateway.hear(0)
    gateway.hear(DAY)
    gateway.offset_s = DAY
    assert summarize(gateway.judge()) == "wrong"


def test_an_outvoted_gateway_remains_unfit_after_it_has_lost_its_banks():
    gateway = Process(DAY)
    gateway.hear(0, 0)
    gateway.check.banks.clear()
    assert gateway.judge().witnesses == ("HDFC", "ICICI")


def test_a_slow_response_is_not_a_wrong_clock():
    gateway = Process()
    gateway.check.banks["HDFC"] = Sample(ORIGIN_US, asked_at_us=0, answered_at_us=HOUR * S)
    assert summarize(gateway.judge()) == "trusted"


@pytest.mark.parametrize("starts_wrong", [False, True])
def test_another_process_uses_the_true_time_until_its_clock_is_corrected(starts_wrong):
    process = Process(-HOUR * starts_wrong)
    process.hear_gateway(0)
    process.offset_s = -HOUR
    assert (process.hear_gateway(0).offset_us, process.error_s) == (-HOUR * S, 0)
    process.offset_s = 0
    assert process.hear_gateway(0).is_trusted


def test_another_process_accepts_a_jump_if_the_gateway_agrees():
    process = Process()
    process.hear_gateway(0)
    process.offset_s = DAY
    assert (process.hear_gateway(DAY).is_trusted, process.error_s) == (True, DAY)


@pytest.mark.parametrize(("offset_s", "expected"), [(0, True), (-35, True), (35, False), (-HOUR, False)])
def test_a_bank_votes_only_on_a_time_near_its_own_even_if_the_gateway_insists(offset_s, expected):
    bank = Process()
    bank.hear_gateway(offset_s)
    assert bank.admits(offset_s) is expected


def test_a_bank_that_has_jumped_votes_by_its_earlier_time_until_a_prepare_has_the_new_time():
    bank = Process()
    bank.hear_gateway(0)
    bank.offset_s = DAY
    assert (bank.admits(0), bank.error_s) == (True, 0)
    assert (bank.admits(DAY), bank.error_s, bank.admits(0)) == (True, DAY, False)


def test_an_offset_is_described_in_its_largest_unit():
    described = [describe_offset(seconds * S) for seconds in (40 * DAY, -HOUR, 31)]
    assert described == ["40 days ahead", "60 minutes behind", "31 seconds ahead"]
