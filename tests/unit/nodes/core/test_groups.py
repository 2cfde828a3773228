"""The coordinator commits all legs of a payment group, or none."""

from datetime import UTC
from itertools import permutations

import pytest
from msgspec.structs import replace

from interbank.group_ids import list_leg_ids
from nodes.core.coordinator import (
    BankUnavailable,
    Coordinator,
    Decided,
    LegIdAsKey,
    Overloaded,
    RecordConflict,
    Request,
)
from nodes.core.heuristic import AttemptState, Resolution, ResolutionError, Ruling
from nodes.core.idempotency import IdempotencyConflict
from nodes.core.limits import UserLimits
from nodes.core.models import LOST_MEMO, Contradiction, Decision, Outcome, Reason, Transaction, Vote, VoteKind
from nodes.core.totals import Totals

KEY = b"k" * 16, "alice"
BANKS = "HDFC", "ICICI", "SBI"
OTHER, NONE = Reason.OTHER_LEG_DECLINED, Reason.NONE
SINGLE = Transaction(*KEY, "HDFC", "bob", "SBI", 100, "INR", "")


def legs(*banks):
    """Return payments of 100 from alice@HDFC to bob at each bank."""
    ids = list_leg_ids(KEY[0], len(banks))
    return [replace(SINGLE, payment_id=leg_id, payee_bank=bank) for leg_id, bank in zip(ids, banks, strict=True)]


LEGS = legs("ICICI", "HDFC", "SBI")
VOTES = [(bank, leg) for leg in LEGS for bank in leg.banks]


class Gateway:
    def __init__(self, **options):
        self.coordinator = Coordinator(epoch=5, last_sequence=0, timeout_ms=2000, **options)
        self.disk, self.prepares, self.messages = {}, [], []
        for bank in BANKS:
            self.coordinator.connect(bank, [], {})

    def end_batch(self):
        """Return the batch's answers."""
        effects = self.coordinator.take_effects()
        self.disk |= effects.decisions
        self.prepares += [prepare for sent in effects.prepares.values() for prepare in sent]
        self.messages += [(bank, it) for bank, sent in effects.decision_messages.items() for it in sent]
        return [answer for answers in effects.answers.values() for _, answer in answers]

    def send(self, group=LEGS):
        self.coordinator.begin_group(KEY, [Request(leg, "caller") for leg in group], self.disk)
        return self.end_batch()

    def pay(self, payment=SINGLE):
        self.coordinator.begin(Request(payment, "caller"), self.disk)
        return self.end_batch()

    def vote(self, *votes, kind=VoteKind.YES, reason=NONE):
        for bank, leg in votes:
            self.coordinator.count_vote(bank, Vote(*leg.key, 5, kind, reason), 1)
        return self.end_batch()

    def reasons(self):
        assert not self.coordinator.in_flight
        return [decision.reason for decision in self.disk.values()]


def test_the_last_vote_in_any_order_commits_all_legs_in_one_batch_and_in_order():
    for *earlier, last in permutations(VOTES):
        gateway = Gateway()
        assert not gateway.send()
        assert not any(gateway.vote(vote) for vote in earlier)
        assert not gateway.disk
        assert not gateway.messages
        answers = gateway.vote(last)
        assert [(it.decision.sequence, it.decision.transaction) for it in answers] == list(enumerate(LEGS, 1))
        assert all(answer.decision.is_committed for answer in answers)
        assert sorted((bank, it.key, it.commit) for bank, it in gateway.messages) == sorted(
            (bank, leg.key, True) for bank, leg in VOTES
        )


@pytest.mark.parametrize("refusal", VOTES)
def test_one_no_declines_every_leg_and_releases_every_hold(refusal):
    gateway = Gateway()
    gateway.send()
    gateway.vote(*(vote for vote in VOTES if vote != refusal))
    assert len(gateway.vote(refusal, kind=VoteKind.NO, reason=Reason.ACCOUNT_FROZEN)) == 3
    assert gateway.reasons() == [Reason.ACCOUNT_FROZEN if leg is refusal[1] else OTHER for leg in LEGS]
    assert sorted((bank, it.key, it.commit) for bank, it in gateway.messages) == sorted(
        (bank, leg.key, False) for bank, leg in VOTES if (bank, leg) != refusal
    )
    assert gateway.coordinator.limiter.used_today_minor("alice") == 0


def test_a_timeout_names_the_leg_whose_bank_was_silent():
    gateway = Gateway()
    gateway.send()
    gateway.vote(*VOTES[:-1])
    gateway.coordinator.set_clock(2000, 0)
    gateway.coordinator.expire()
    gateway.end_batch()
    assert gateway.reasons() == [OTHER, OTHER, Reason.BANK_UNAVAILABLE]


def test_a_bank_that_asks_about_a_leg_with_all_its_votes_must_wait_for_the_others():
    gateway = Gateway()
    gateway.send()
    gateway.vote(*VOTES[:-1])
    waiting = gateway.coordinator.prepared_at("ICICI")
    assert [attempt.key for attempt in waiting] == [LEGS[0].key]
    assert gateway.coordinator.answer_inquiry("ICICI", waiting, {}) == []


@pytest.mark.parametrize(
    ("limits", "caps", "expected"),
    [
        (UserLimits(per_payment_minor=199), {}, [OTHER, Reason.USER_LIMIT_EXCEEDED, OTHER]),
        (UserLimits(per_day_minor=299), {}, [OTHER, OTHER, Reason.USER_LIMIT_EXCEEDED]),
        (UserLimits(), {"HDFC": 199}, [OTHER, OTHER, Reason.BANK_LIMIT_EXCEEDED]),
    ],
)
def test_limits_and_caps_apply_to_the_total_and_no_bank_is_asked(limits, caps, expected):
    gateway = Gateway()
    limiter = gateway.coordinator.limiter
    limiter.users, limiter.caps = {"alice": limits}, caps
    gateway.send()
    assert (gateway.reasons(), gateway.prepares, gateway.messages) == (expected, [], [])
    assert (limiter.used_today_minor("alice"), limiter.net_debit_minor("HDFC")) == (0, 0)


def test_a_total_at_the_limit_passes():
    gateway = Gateway()
    gateway.coordinator.limiter.users = {"alice": UserLimits(300, 300)}
    gateway.send()
    gateway.vote(*VOTES)
    assert gateway.reasons() == [NONE] * 3


def test_after_a_window_has_closed_every_leg_is_checked_against_the_cap_again():
    gateway, group = Gateway(), legs("SBI", "HDFC")
    coordinator, incoming = (
        gateway.coordinator,
        Transaction(b"i" * 16, "bob", "SBI", "eve", "HDFC", 100, "INR", ""),
    )
    coordinator.limiter.caps = {"HDFC": 0}
    gateway.pay(incoming)
    gateway.vote(("SBI", incoming), ("HDFC", incoming))
    gateway.send(group)
    coordinator.windows.record(replace(coordinator.windows.current(coordinator.totals), closed_at_us=1))
    gateway.vote(*[(bank, leg) for leg in group for bank in leg.banks])
    assert gateway.reasons() == [NONE, Reason.BANK_LIMIT_EXCEEDED, OTHER]


def test_a_group_with_one_bank_away_or_at_capacity_starts_no_leg():
    gateway = Gateway(capacity=1)
    gateway.coordinator.disconnect("SBI")
    assert gateway.send() == [BankUnavailable("SBI")]
    gateway.coordinator.connect("SBI", [], {})
    assert not gateway.coordinator.in_flight
    gateway.pay(replace(SINGLE, payment_id=b"s" * 16))
    assert gateway.send() == [Overloaded()]
    assert len(gateway.coordinator.in_flight) == 1


def test_a_committed_vote_abandons_the_whole_group():
    gateway = Gateway()
    gateway.send()
    assert gateway.vote(VOTES[-1], kind=VoteKind.COMMITTED) == [RecordConflict("SBI")] * 3
    assert gateway.reasons() == []
    assert gateway.send() == gateway.send(legs("ICICI", "HDFC")) == [RecordConflict("SBI")]


@pytest.mark.parametrize("is_decided", [False, True])
def test_only_a_retry_with_the_same_legs_gets_the_outcome(is_decided):
    gateway = Gateway()
    gateway.send()
    if is_decided:
        gateway.vote(*VOTES)
    for other, field in [
        (legs("ICICI", "HDFC"), "legs"),
        (legs("ICICI", "HDFC", "SBI", "SBI"), "legs"),
        (legs("SBI", "HDFC", "ICICI"), "payee_account"),
        ([*LEGS[:2], replace(LEGS[2], amount_minor=1)], "amount_minor"),
    ]:
        assert gateway.send(other) == [IdempotencyConflict(field)]
    assert gateway.pay() == [IdempotencyConflict("kind")]
    answers = gateway.send() + gateway.vote(*VOTES)
    assert [answer.replayed for answer in answers] == ([True] * 3 if is_decided else [False] * 6)
    assert (len(gateway.prepares), gateway.reasons()) == (len(VOTES), [NONE] * 3)


@pytest.mark.parametrize("kind", [VoteKind.YES, VoteKind.NO])
def test_a_groups_key_stays_taken_after_a_restart(kind):
    gateway, totals = Gateway(), Totals()
    gateway.send()
    gateway.vote(*VOTES, kind=kind)
    totals.replay(gateway.disk.values(), UTC)
    restarted = Gateway(totals=totals)
    restarted.disk = gateway.disk
    assert restarted.pay() == [IdempotencyConflict("kind")]
    assert not restarted.pay(replace(SINGLE, payer="eve"))


@pytest.mark.parametrize("is_decided", [False, True])
def test_the_key_of_a_single_payment_cannot_name_a_group(is_decided):
    gateway = Gateway()
    gateway.pay()
    if is_decided:
        gateway.vote(("HDFC", SINGLE), ("SBI", SINGLE))
    assert gateway.send() == [IdempotencyConflict("kind")]


def test_a_leg_cannot_be_paid_by_itself():
    gateway = Gateway()
    assert [gateway.pay(leg) for leg in LEGS] == [[LegIdAsKey()]] * 3
    assert not gateway.prepares


def test_a_group_of_which_a_recovery_has_found_one_declined_leg_stays_declined():
    gateway, found = Gateway(), replace(LEGS[2], memo=LOST_MEMO)
    gateway.disk[found.key] = Decision(1, 4, found, Outcome.DECLINED, Reason.ACCOUNT_FROZEN, 1, 1)
    answers = gateway.send()
    assert [type(answer) for answer in answers] == [Decided] * 3
    assert (gateway.reasons(), gateway.prepares) == ([Reason.ACCOUNT_FROZEN, OTHER, OTHER], [])


def ruling(leg, state=AttemptState.PREPARED):
    decision = Decision(0, 4, leg, Outcome.COMMITTED, NONE, 1, 1)
    return Ruling(Resolution(*leg.key, 4, True, "eve", "why", 1), decision, dict.fromkeys(leg.banks, state))


@pytest.mark.parametrize(
    "rulings",
    [[ruling(LEGS[0])], [*map(ruling, LEGS[1:])], [*map(ruling, LEGS[:2]), ruling(LEGS[2], None)]],
    ids=["one leg", "without the first", "a bank has not voted"],
)
def test_an_operator_can_commit_only_a_whole_group(rulings):
    gateway = Gateway()
    gateway.coordinator.restore_unresolved(Contradiction(*leg.key, 4, "", "") for leg in LEGS)
    with pytest.raises(ResolutionError):
        gateway.coordinator.resolve(rulings, {})
    gateway.end_batch()
    assert (gateway.disk, gateway.messages, gateway.coordinator.resolved) == ({}, [], {})
    gateway.coordinator.resolve([*map(ruling, LEGS)], {})
    gateway.end_batch()
    assert (gateway.reasons(), len(gateway.messages)) == ([NONE] * 3, len(VOTES))
    assert gateway.pay() == [IdempotencyConflict("kind")]


def test_the_key_of_a_group_in_doubt_cannot_name_a_single_payment():
    gateway = Gateway()
    gateway.coordinator.restore_unresolved(Contradiction(*leg.key, 4, "", "") for leg in LEGS)
    assert gateway.pay() == [IdempotencyConflict("kind")]
    assert not gateway.prepares
