"""One turn of the gateway: what it looks up before it decides, and what it records before it tells anyone."""

import pytest

from nodes.core.coordinator import Coordinator
from nodes.core.heuristic import Resolution, TransactionState
from nodes.core.models import LOST_MEMO, Contradiction, Decision, Outcome, Payment, Reason, Vote, VoteKind
from nodes.gateway.batch import Begin, Connected, Now, Resolve, Voted, process_batch
from tests.support.memory_stores import make_gateway_store

PAYMENT = Payment(bytes(16), "alice", "HDFC", "bob", "ICICI", 100, "INR", "rent")
YES = Vote(*PAYMENT.key, 1, VoteKind.YES, Reason.NONE)
FOUND = Contradiction(b"x" * 16, "alice", 1, "commit", "HDFC: aborted")


class Gateway:
    """A gateway in its first epoch, with both banks connected."""

    def __init__(self):
        self.store = make_gateway_store()
        self.coordinator = Coordinator(epoch=self.store.begin_epoch(), last_sequence=0, timeout_ms=1000)
        self.turn(Connected("HDFC", []), Connected("ICICI", []))

    def turn(self, *events):
        return process_batch(self.coordinator, self.store, list(events), Now(0, 0))

    def commit(self):
        self.turn(Begin(PAYMENT, "caller"))
        self.turn(Voted("HDFC", [YES], []), Voted("ICICI", [YES], []))

    def resolve(self, commit, transaction):
        word = Resolution(*transaction, commit, "eve", "restored", 5)
        banks = dict.fromkeys(PAYMENT.banks, TransactionState.PREPARED)
        [(_, objection)] = self.turn(Resolve(word, settled(word), banks, lambda _: None)).objections
        return objection


def settled(word):
    payment = PAYMENT._replace(payment_id=word.payment_id, memo=LOST_MEMO)
    outcome = (Outcome.COMMITTED, Reason.NONE) if word.commit else (Outcome.DECLINED, Reason.ABORTED_BY_BANK)
    return Decision(0, word.epoch, payment, *outcome, 4, 5)


@pytest.fixture
def gateway():
    return Gateway()


def test_a_contradiction_is_recorded_before_it_is_reported_even_without_a_decision(gateway):
    spoken = gateway.turn(Voted("HDFC", [], [FOUND]))
    assert spoken.contradictions == [FOUND]
    assert gateway.store.contradictions() == [FOUND]


def test_votes_count_even_beside_a_contradiction_of_another_payment(gateway):
    gateway.turn(Begin(PAYMENT, "caller"))
    gateway.turn(Voted("HDFC", [YES], [FOUND]), Voted("ICICI", [YES], []))
    assert gateway.store.load_decisions([PAYMENT.key])[PAYMENT.key].outcome is Outcome.COMMITTED


@pytest.mark.parametrize("commit", [True, False])
def test_a_resolution_is_recorded_with_its_decision_before_it_is_announced(gateway, commit):
    gateway.commit()
    assert gateway.resolve(commit, (b"x" * 16, "alice", 9)) == ""
    [(_, word)] = gateway.store.resolutions()
    assert word.commit is commit
    assert gateway.store.load_decisions([(b"x" * 16, "alice")]) == {
        (b"x" * 16, "alice"): settled(word)._replace(sequence=2)
    }
    assert gateway.store.check_tampering() == []


def test_a_resolution_is_recorded_even_if_the_payment_has_a_decision_already(gateway):
    gateway.commit()
    assert gateway.resolve(False, (*PAYMENT.key, 9)) == ""
    assert [word.transaction for _, word in gateway.store.resolutions()] == [(*PAYMENT.key, 9)]


def test_a_resolution_and_its_decision_are_written_together_or_not_at_all(gateway, monkeypatch):
    monkeypatch.setattr(gateway.store._index, "add", lambda _: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        gateway.resolve(True, (b"x" * 16, "alice", 9))
    gateway.store._execute("ROLLBACK")
    assert (gateway.store.resolutions(), gateway.store.last_sequence()) == ([], 0)


def test_a_resolution_against_the_record_is_refused_and_not_recorded(gateway):
    gateway.commit()
    assert "the gateway's decision: committed" in gateway.resolve(False, (*PAYMENT.key, 1))
    assert gateway.store.resolutions() == []


def test_every_payment_of_a_turn_is_looked_up_however_many_there_are(gateway):
    gateway.commit()
    others = [PAYMENT._replace(payment_id=bytes([number]) * 16) for number in range(1, 201)]
    spoken = gateway.turn(*(Begin(each, "caller") for each in [*others, PAYMENT]))
    [(_, answer)] = spoken.effects.answers
    assert answer.replayed
    assert answer.decision.payment == PAYMENT
