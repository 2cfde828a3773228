"""Callers record every answer, pay until they know the outcome, and check what they can read afterwards."""

import threading
from dataclasses import replace
from random import Random

import pytest

from interbank import PaymentResult
from interbank.errors import IdempotencyConflict, NotFound, OutcomeUnknown, Unauthenticated
from interbank.models import Balance, Balances
from orchestrator.chaos.run import callers
from orchestrator.chaos.run.callers import OPENING_MINOR, BankCaller, OwnCaller, Storm, StormCaller, Surroundings
from orchestrator.chaos.run.history import COMMITTED, DECLINED, REFUSED, UNKNOWN, Attempt, Look

BANKS = ("HDFC", "SBI")


class Gateway:
    """Answers payments as the test says, in turn, then commits all. An id with another body is refused."""

    def __init__(self, *answers):
        self.answers = list(answers)
        self.bodies = {}
        self.logins = 0
        self.is_on_record = COMMITTED
        self.available_minor = OPENING_MINOR

    def log_in(self, user, password):
        self.logins += 1

    def close(self):
        pass

    def pay(self, request):
        if self.bodies.setdefault(request.payment_id, request) != request:
            raise IdempotencyConflict("amount_minor differs")
        answer = self.answers.pop(0) if self.answers else COMMITTED
        if isinstance(answer, Exception):
            raise answer
        reason = "insufficient_funds" if answer == DECLINED else ""
        return PaymentResult(request.payment_id, answer, reason, replayed=False)

    def payment(self, payment_id):
        if not self.is_on_record:
            raise NotFound("there is no such payment")
        return PaymentResult(payment_id, self.is_on_record, "", replayed=False)

    def balances(self, bank):
        if self.available_minor is None:
            return Balances((), (bank,))
        return Balances((Balance(f"own-0@{bank}", 0, 0, self.available_minor, "INR"),), ())


class Lines(list):
    write = list.append


@pytest.fixture
def around(monkeypatch):
    """Return what callers need, with a gateway that all of them reach, and without pauses."""
    for pause in ("_PAUSE_S", "_PAUSE_AFTER_UNKNOWN_S", "_SEND_AGAIN_S"):
        monkeypatch.setattr(callers, pause, 0.0)
    gateway = Gateway()
    return Surroundings(lambda: gateway, "pw", BANKS, lambda: 1.0, threading.Event(), Lines())


def make(kind, around, *answers):
    around.connect().answers = list(answers)
    if kind is StormCaller:
        return StormCaller(Storm(Random(1), BANKS, "storm"), "storm-0", "storm", Random(1), around)
    return kind("own-0", "own-0", Random(1), around)


def outcomes(around):
    return [line.outcome for line in around.recorder if isinstance(line, Attempt)]


def test_every_attempt_is_recorded_with_its_answer(around):
    own = make(OwnCaller, around, OutcomeUnknown("late"), "pending", DECLINED)
    own.turn()
    assert outcomes(around) == [UNKNOWN, UNKNOWN, DECLINED]
    attempts = around.recorder[:3]
    assert len({attempt.request for attempt in attempts}) == 1
    assert [attempt.detail for attempt in attempts] == ["OutcomeUnknown: late", "", "insufficient_funds"]


def test_an_expired_login_is_renewed(around):
    own = make(OwnCaller, around, Unauthenticated("over"))
    own.turn()
    assert outcomes(around) == [UNKNOWN, COMMITTED]
    assert around.connect().logins == 2


@pytest.mark.parametrize("refusal", [IdempotencyConflict("payee differs"), NotFound("bank-0 has no account")])
def test_a_refusal_is_recorded_and_not_hidden_by_another_attempt(around, refusal):
    own = make(OwnCaller, around, refusal)
    own.turn()
    assert outcomes(around) == [REFUSED]


def test_an_unanswered_payment_is_retried_until_it_has_an_outcome(around):
    bank = make(BankCaller, around, *3 * [OutcomeUnknown("late")])
    bank._again_s = float("inf")
    for _ in range(4):
        bank.turn()
    around.is_over.set()
    bank.run()
    assert outcomes(around) == [*3 * [UNKNOWN], *4 * [COMMITTED]]
    sent = [attempt.request.payment_id for attempt in around.recorder]
    assert sent[:3] == sent[4:]


def test_an_id_with_a_known_outcome_is_reused_with_another_body(around):
    storm = make(StormCaller, around, OutcomeUnknown("late"))
    storm.turn()
    known, mutated = around.recorder[1:]
    assert outcomes(around) == [UNKNOWN, COMMITTED, REFUSED]
    assert (known.is_mutated, mutated.is_mutated) == (False, True)
    assert mutated.request == replace(known.request, amount_minor=known.request.amount_minor + 1)


def test_the_only_user_of_an_account_knows_its_balance(around):
    own = make(OwnCaller, around, COMMITTED, DECLINED, OutcomeUnknown("late"), COMMITTED)
    for _ in range(3):
        own.turn()
    amounts = [line.request.amount_minor for line in around.recorder if isinstance(line, Attempt)]
    looks = [line for line in around.recorder if isinstance(line, Look)]
    first, after_decline, last = (look for look in looks if look.what.startswith("available"))
    spent = OPENING_MINOR - amounts[0]
    assert (first.at_least, first.at_most) == (spent, spent)
    # A declined amount may still be held.
    assert (after_decline.at_least, after_decline.at_most) == (spent - amounts[1], spent)
    assert (last.at_least, last.at_most) == (spent - amounts[1] - amounts[3], spent - amounts[3])
    assert not first.is_consistent, "the gateway says that nothing was spent"


@pytest.mark.parametrize("on_record", [DECLINED, ""])
def test_a_recorded_outcome_that_changed_or_vanished_is_noticed(around, on_record):
    own = make(OwnCaller, around)
    own.turn()
    around.connect().is_on_record = on_record
    own.turn()
    seen = [line for line in around.recorder if isinstance(line, Look) and line.what.startswith("payment")]
    assert [look.is_consistent for look in seen] == [True, False]


@pytest.mark.parametrize("available_minor", [0, -1])
def test_an_account_wrongly_shown_as_empty_or_overdrawn_is_noticed(around, available_minor):
    own = make(OwnCaller, around)
    around.connect().available_minor = available_minor
    own.turn()
    [look] = [line for line in around.recorder if isinstance(line, Look) and line.what.startswith("available")]
    assert (look.found, look.is_consistent) == (available_minor, False)


def test_a_balance_at_a_bank_that_is_away_is_not_checked(around):
    own = make(OwnCaller, around)
    around.connect().available_minor = None
    own.turn()
    looks = [line.what for line in around.recorder if isinstance(line, Look)]
    assert not [what for what in looks if what.startswith("available")]
