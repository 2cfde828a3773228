"""One batch of the gateway: what it loads before it decides, and what it commits before it returns."""

import pytest

from nodes.core.coordinator import Coordinator
from nodes.core.heuristic import Resolution, TransactionState
from nodes.core.models import LOST_MEMO, Contradiction, Decision, Outcome, Payment, Reason, Vote, VoteKind
from nodes.gateway.batch import Begin, Connected, Now, Resolve, Voted, process_batch
from tests.support.databases import make_gateway_store

PAYMENT = Payment(bytes(16), "alice", "HDFC", "bob", "ICICI", 100, "INR", "rent")
YES = Vote(*PAYMENT.key, 1, VoteKind.YES, Reason.NONE)
CONTRADICTION = Contradiction(b"x" * 16, "alice", 1, "commit", "HDFC: aborted")


class Gateway:
    """A gateway in its first epoch, with both banks connected."""

    def __init__(self):
        self.store = make_gateway_store()
        self.coordinator = Coordinator(epoch=self.store.begin_epoch(), last_sequence=0, timeout_ms=1000)
        self.process(Connected("HDFC", []), Connected("ICICI", []))

    def process(self, *events):
        return process_batch(self.coordinator, self.store, list(events), Now(0, 0))

    def commit(self):
        self.process(Begin(PAYMENT, "caller"))
        self.process(Voted("HDFC", [YES], []), Voted("ICICI", [YES], []))

    def resolve(self, commit, transaction):
        resolution = Resolution(*transaction, commit, "eve", "restored", 5)
        banks = dict.fromkeys(PAYMENT.banks, TransactionState.PREPARED)
        [(_, error)] = self.process(
            Resolve(resolution, implied_decision(resolution), banks, lambda _: None)
        ).resolutions
        return str(error or "")


def implied_decision(resolution):
    payment = PAYMENT._replace(payment_id=resolution.payment_id, memo=LOST_MEMO)
    outcome = (Outcome.COMMITTED, Reason.NONE) if resolution.commit else (Outcome.DECLINED, Reason.ABORTED_BY_BANK)
    return Decision(0, resolution.epoch, payment, *outcome, 4, 5)


@pytest.fixture
def gateway():
    return Gateway()


def test_a_contradiction_is_recorded_before_it_is_reported_even_without_a_decision(gateway):
    result = gateway.process(Voted("HDFC", [], [CONTRADICTION]))
    assert result.effects.contradictions == [CONTRADICTION]
    assert gateway.store.contradictions() == [CONTRADICTION]


def test_votes_count_even_beside_a_contradiction_of_another_payment(gateway):
    gateway.process(Begin(PAYMENT, "caller"))
    gateway.process(Voted("HDFC", [YES], [CONTRADICTION]), Voted("ICICI", [YES], []))
    assert gateway.store.load_decisions([PAYMENT.key])[PAYMENT.key].outcome is Outcome.COMMITTED


@pytest.mark.parametrize("commit", [True, False])
def test_a_resolution_is_recorded_with_its_decision_before_it_is_announced(gateway, commit):
    gateway.commit()
    assert gateway.resolve(commit, (b"x" * 16, "alice", 9)) == ""
    [(_, resolution)] = gateway.store.resolutions()
    assert resolution.commit is commit
    assert gateway.store.load_decisions([(b"x" * 16, "alice")]) == {
        (b"x" * 16, "alice"): implied_decision(resolution)._replace(sequence=2)
    }
    assert gateway.store.check_tampering() == []


def test_a_resolution_is_recorded_even_if_the_payment_has_a_decision_already(gateway):
    gateway.commit()
    assert gateway.resolve(False, (*PAYMENT.key, 9)) == ""
    assert [resolution.transaction for _, resolution in gateway.store.resolutions()] == [(*PAYMENT.key, 9)]


def test_a_resolution_and_its_decision_are_written_together_or_not_at_all(gateway, monkeypatch):
    monkeypatch.setattr(gateway.store._history, "add", lambda _: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        gateway.resolve(True, (b"x" * 16, "alice", 9))
    gateway.store._execute("ROLLBACK")
    assert (gateway.store.resolutions(), gateway.store.last_sequence()) == ([], 0)


def test_a_resolution_against_the_record_is_refused_and_not_recorded(gateway):
    gateway.commit()
    assert "the gateway's decision: committed" in gateway.resolve(False, (*PAYMENT.key, 1))
    assert gateway.store.resolutions() == []


def test_every_payment_of_a_batch_is_loaded_however_many_there_are(gateway):
    gateway.commit()
    others = [PAYMENT._replace(payment_id=bytes([number]) * 16) for number in range(1, 201)]
    result = gateway.process(*(Begin(each, "caller") for each in [*others, PAYMENT]))
    [(_, answer)] = result.effects.answers
    assert answer.replayed
    assert answer.decision.payment == PAYMENT


def test_all_decisions_of_a_batch_share_one_group_commit(gateway):
    payments = [PAYMENT._replace(payment_id=bytes([number]) * 16) for number in range(1, 201)]
    gateway.process(*(Begin(payment, "caller") for payment in payments))
    votes = [YES._replace(payment_id=payment.payment_id) for payment in payments]
    before = gateway.store.commits
    gateway.process(Voted("HDFC", votes, []), Voted("ICICI", votes, []))
    assert (gateway.store.commits - before, gateway.store.counters()) == (1, (200, 0))
