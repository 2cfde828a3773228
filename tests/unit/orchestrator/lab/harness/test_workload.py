"""Workers record every response, retry until they know the outcome, and read their own writes."""

from dataclasses import replace
from functools import partial

import pytest

from interbank import (
    Balance,
    Balances,
    IdempotencyConflict,
    NotFound,
    OutcomeUnknown,
    PaymentResult,
    Unauthenticated,
)
from nodes.common.errors import CommandError
from nodes.common.waiting import Deadline
from orchestrator.lab.harness.workload import (
    COMMITTED,
    DECLINED,
    REJECTED,
    UNKNOWN,
    Attempt,
    DuplicateWorker,
    History,
    ReadYourWritesWorker,
    SharedRequests,
    TransferWorker,
    Workload,
    new_request,
)
from tests.support.timing import wait_until

OPENING = 1000
LATE = OutcomeUnknown("late")
generate = partial(new_request, "ann@HDFC", "ben@SBI", 10)


class FakeGateway:
    """Responds to payments as the test says, then commits all. A used key with another body is rejected."""

    def __init__(self, *responses):
        self.responses = list(responses)
        self.bodies = {}
        self.logins = 0
        self.recorded = COMMITTED
        self.available_minor = OPENING
        self.history = History()

    def connect(self, _user):
        self.logins += 1
        return self

    def close(self):
        pass

    def send(self, request):
        if self.bodies.setdefault(request.payment_id, request) != request:
            raise IdempotencyConflict("amount_minor differs")
        response = self.responses.pop(0) if self.responses else COMMITTED
        if isinstance(response, Exception):
            raise response
        return PaymentResult(request.payment_id, response, "insufficient_funds" * (response == DECLINED), False)

    def payment(self, payment_id):
        if not self.recorded:
            raise NotFound("there is no such payment")
        return PaymentResult(payment_id, self.recorded, "", False)

    def balances(self, bank):
        if self.available_minor is None:
            return Balances((), (bank,))
        return Balances((Balance(f"ann@{bank}", 0, 0, self.available_minor, "INR"),), ())

    def reader(self):
        return ReadYourWritesWorker("ann", self.connect, self.history, generate, OPENING)

    def payer(self):
        return TransferWorker("ann-0", "ann", self.connect, self.history, generate)

    def outcomes(self):
        return [attempt.outcome for attempt in self.history.attempts]

    def reads(self, prefix):
        return [read for read in self.history.reads if read.subject.startswith(prefix)]


def test_every_attempt_is_recorded_and_uses_the_same_key():
    gateway = FakeGateway(LATE, "pending", DECLINED)
    gateway.reader().step()
    assert gateway.outcomes() == [UNKNOWN, UNKNOWN, DECLINED]
    assert [each.detail for each in gateway.history.attempts] == ["OutcomeUnknown: late", "", "insufficient_funds"]
    assert len(gateway.bodies) == 1


def test_an_expired_session_is_renewed():
    gateway = FakeGateway(COMMITTED, Unauthenticated("expired"))
    payer = gateway.payer()
    payer.step()
    payer.step()
    assert (gateway.outcomes(), gateway.logins) == ([COMMITTED, COMMITTED], 2)


@pytest.mark.parametrize("error", [IdempotencyConflict("payee differs"), NotFound("ben has no account")])
def test_a_rejection_is_recorded_and_not_hidden_by_a_retry(error):
    gateway = FakeGateway(error)
    gateway.reader().step()
    assert gateway.outcomes() == [REJECTED]


def test_draining_learns_the_outcome_of_every_pending_payment():
    gateway = FakeGateway(*[LATE] * 6)
    payer = gateway.payer()
    for _ in range(4):
        payer.step()
    payer.drain()
    assert {each.request.payment_id for each in gateway.history.attempts if each.outcome == COMMITTED} == set(
        gateway.bodies
    )


def test_duplicate_workers_share_their_keys_and_reuse_one_with_another_body():
    gateway, shared = FakeGateway(), SharedRequests(generate)
    for name in ("a", "b"):
        DuplicateWorker(name, "ann", gateway.connect, gateway.history, shared).step()
    assert gateway.outcomes() == [COMMITTED, REJECTED] * 2
    assert [each.is_conflict for each in gateway.history.attempts] == [False, True] * 2
    assert len(gateway.bodies) == 1


def test_a_reader_expects_the_balance_that_follows_from_its_outcomes():
    gateway = FakeGateway(COMMITTED, DECLINED, LATE, COMMITTED)
    reader = gateway.reader()
    for _ in range(3):
        reader.step()
    # The declined amount may still be held.
    assert [(read.minimum, read.maximum) for read in gateway.reads("available")] == [
        (990, 990),
        (980, 990),
        (970, 980),
    ]
    assert not any(read.is_consistent for read in gateway.reads("available"))


@pytest.mark.parametrize(("recorded", "is_consistent"), [(COMMITTED, True), (DECLINED, False), ("", False)])
def test_a_reader_notices_an_outcome_that_changed_or_vanished(recorded, is_consistent):
    gateway = FakeGateway()
    gateway.recorded = recorded
    gateway.reader().step()
    assert [read.is_consistent for read in gateway.reads("payment")] == [is_consistent]


@pytest.mark.parametrize(("available", "reads"), [(990, [True]), (0, [False]), (-1, [False]), (None, [])])
def test_a_reader_checks_every_balance_except_at_an_unavailable_bank(available, reads):
    gateway = FakeGateway()
    gateway.available_minor = available
    gateway.reader().step()
    assert [read.is_consistent for read in gateway.reads("available")] == reads


@pytest.mark.parametrize(
    ("responses", "timeout_s", "errors"),
    [
        ([], 60, []),
        ([COMMITTED, TypeError("a bug")], 60, ["ann-0 failed: TypeError: a bug"]),
        ([COMMITTED, *[LATE] * 100_000], 0, ["ann-0 still waits for an outcome"]),
    ],
    ids=["clean", "crashed", "stuck"],
)
def test_stopping_a_workload_reports_a_worker_that_crashed_or_is_stuck(monkeypatch, responses, timeout_s, errors):
    gateway = FakeGateway(*responses)
    workload = Workload([gateway.payer()])
    workload.start()
    wait_until(lambda: len(gateway.bodies) > 1, "two payments")
    monkeypatch.setattr("nodes.common.waiting.TIMEOUT_S", timeout_s)
    assert workload.stop() == errors
    workload.close()


def test_recovery_needs_a_new_commit_at_every_bank():
    history = History()
    commit = Attempt("ann-0", generate(), 2.0, 2.5, COMMITTED)
    history.attempts += [
        replace(commit, sent_s=0.5),
        replace(commit, is_replayed=True),
        replace(commit, outcome=DECLINED, detail="bank_unavailable"),
    ]
    with pytest.raises(CommandError, match="no payment with HDFC, SBI has"):
        history.wait_for_commits(["HDFC", "SBI"], 1.0, Deadline(0))
    history.attempts += [replace(commit, ended_s=3.0), replace(commit, ended_s=4.0)]
    assert history.wait_for_commits(["HDFC", "SBI"], 1.0, Deadline(0)) == 3.0
    with pytest.raises(CommandError, match="no payment with ICICI has"):
        history.wait_for_commits(["HDFC", "ICICI"], 1.0, Deadline(0))
