"""The coordinator: what it decides, when, and which messages it sends."""

import pytest
from msgspec.structs import asdict, replace

from nodes.core import coordinator as coordinator_module
from nodes.core.coordinator import (
    BankUnavailable,
    BankUnknown,
    Coordinator,
    Decided,
    DiskFull,
    Effects,
    Overloaded,
    RecordConflict,
    Request,
)
from nodes.core.heuristic import AttemptState, Resolution, ResolutionError, Ruling, infer_transaction
from nodes.core.idempotency import IdempotencyConflict
from nodes.core.ledger import Hold
from nodes.core.models import (
    LOST_MEMO,
    UNKNOWN_USER,
    AttemptKey,
    Contradiction,
    Decision,
    DecisionMessage,
    Outcome,
    Reason,
    Transaction,
    Vote,
    VoteKind,
)

ID = bytes(range(16))
PAYMENT = Transaction(ID, "alice", "HDFC", "bob", "ICICI", 100, "INR", "rent")
KEY = (ID, "alice")
EARLIER = (b"e" * 16, "bob")
TIMEOUT_MS = 2000
COMMITTED, DECLINED = Outcome.COMMITTED, Outcome.DECLINED


class Gateway:
    """A coordinator in epoch 5 with its banks; `end_batch` stands in for the commit."""

    def __init__(self, *, epoch: int = 5, **limits: int) -> None:
        self.coordinator = Coordinator(epoch=epoch, last_sequence=0, timeout_ms=TIMEOUT_MS, **limits)
        self.disk: dict = {}
        self.now_ms = 0
        for bank in ("HDFC", "ICICI"):
            self.coordinator.connect(bank, [], {})
        self.end_batch()

    def end_batch(self) -> Effects:
        effects = self.coordinator.take_effects()
        for key in effects.decisions:
            assert key not in self.disk, "a payment is decided once"
        self.disk.update(effects.decisions)
        self.coordinator.set_clock(self.now_ms, self.now_ms * 1000)
        return effects

    def begin(self, payment: Transaction = PAYMENT, caller: str = "caller") -> Effects:
        self.coordinator.begin(Request(payment, caller), self.disk)
        return self.end_batch()

    def vote(
        self, bank: str, kind: VoteKind = VoteKind.YES, reason: Reason = Reason.NONE, epoch: int = 5
    ) -> Effects:
        self.coordinator.count_vote(bank, Vote(*KEY, epoch, kind, reason), self.now_ms * 1000)
        return self.end_batch()

    def commit(self) -> None:
        self.begin()
        for bank in ("HDFC", "ICICI"):
            self.vote(bank)

    def wait(self, ms: int) -> Effects:
        self.now_ms += ms
        self.coordinator.set_clock(self.now_ms, self.now_ms * 1000)
        self.coordinator.expire()
        return self.end_batch()

    def inquire(self, bank: str, epoch: int = 5) -> list[DecisionMessage]:
        answers = self.coordinator.answer_inquiry(bank, [AttemptKey(*KEY, epoch)], self.disk)
        self.end_batch()
        return answers

    def resolve(self, commit: bool, epoch: int, **states: AttemptState) -> tuple[str, Effects]:
        resolution = Resolution(*KEY, epoch, commit, "eve", "restored", 1)
        banks = {"HDFC": AttemptState.PREPARED, "ICICI": AttemptState.PREPARED} | states
        try:
            self.coordinator.resolve([Ruling(resolution, heuristic(commit, epoch), banks)], self.disk)
        except ResolutionError as error:
            return str(error), self.end_batch()
        return "", self.end_batch()

    def recorded(self) -> tuple[Outcome, Reason] | None:
        decision = self.disk.get(KEY)
        return (decision.outcome, decision.reason) if decision else None


def answers(effects: Effects) -> list:
    return [(caller, answer) for caller, answered in effects.answers.items() for _, answer in answered]


def only_answer(effects: Effects) -> tuple:
    """Return the caller and the answer of a batch that has no other effect."""
    assert effects == Effects(answers=effects.answers)
    [answer] = answers(effects)
    return answer


def heuristic(commit: bool, epoch: int) -> Decision:
    outcome = (COMMITTED, Reason.NONE) if commit else (DECLINED, Reason.ABORTED_BY_BANK)
    return Decision(0, epoch, replace(PAYMENT, memo=LOST_MEMO), *outcome, 1, 1)


def decide(commit: bool, epoch: int = 5) -> DecisionMessage:
    return DecisionMessage(*KEY, epoch, commit)


def test_a_new_payment_is_prepared_at_both_banks_and_nothing_is_written():
    effects = Gateway().begin()
    assert sorted(effects.prepares) == ["HDFC", "ICICI"]
    assert effects.prepares["HDFC"][0].epoch == 5
    assert not effects.decisions
    assert not answers(effects)


def test_the_second_yes_vote_commits_and_answers_the_caller():
    gateway = Gateway()
    gateway.begin()
    assert not answers(gateway.vote("HDFC"))
    effects = gateway.vote("ICICI")
    [(caller, answer)] = answers(effects)
    assert (caller, answer.replayed) == ("caller", False)
    assert answer.decision == Decision(1, 5, PAYMENT, COMMITTED, Reason.NONE, 0, 0)
    assert effects.decision_messages == {"HDFC": [decide(True)], "ICICI": [decide(True)]}


def test_a_payment_within_one_bank_commits_with_one_vote():
    gateway = Gateway()
    effects = gateway.begin(replace(PAYMENT, payee_bank="HDFC"))
    assert list(effects.prepares) == ["HDFC"]
    assert gateway.vote("HDFC").decision_messages == {"HDFC": [decide(True)]}


def test_a_no_vote_declines_at_once_and_only_the_other_bank_gets_the_decision():
    gateway = Gateway()
    gateway.begin()
    effects = gateway.vote("HDFC", VoteKind.NO, Reason.INSUFFICIENT_FUNDS)
    assert gateway.recorded() == (DECLINED, Reason.INSUFFICIENT_FUNDS)
    assert effects.decision_messages == {"ICICI": [decide(False)]}


def test_a_payment_past_its_deadline_is_declined_as_bank_unavailable():
    gateway = Gateway()
    gateway.begin()
    gateway.vote("HDFC")
    assert not gateway.wait(TIMEOUT_MS - 1).decisions
    effects = gateway.wait(1)
    assert gateway.recorded() == (DECLINED, Reason.BANK_UNAVAILABLE)
    assert effects.decision_messages == {"HDFC": [decide(False)], "ICICI": [decide(False)]}


def test_a_late_vote_changes_nothing():
    gateway = Gateway()
    gateway.begin()
    gateway.wait(TIMEOUT_MS)
    for bank in ("HDFC", "ICICI"):
        effects = gateway.vote(bank)
        assert effects == Effects()
    assert gateway.recorded() == (DECLINED, Reason.BANK_UNAVAILABLE)


def test_a_vote_and_a_deadline_in_the_same_batch_decide_once():
    gateway = Gateway()
    gateway.begin()
    gateway.vote("HDFC")
    gateway.coordinator.set_clock(TIMEOUT_MS, 0)
    gateway.coordinator.count_vote("ICICI", Vote(*KEY, 5, VoteKind.YES, Reason.NONE), 0)
    gateway.coordinator.expire()
    assert [d.outcome for d in gateway.end_batch().decisions.values()] == [COMMITTED]


@pytest.mark.parametrize("bank", ["HDFC", "ICICI"])
def test_a_repeated_vote_counts_once(bank):
    gateway = Gateway()
    gateway.begin()
    gateway.vote(bank)
    assert not gateway.vote(bank).decisions


def test_a_vote_from_an_uninvolved_bank_is_ignored():
    gateway = Gateway()
    gateway.begin()
    gateway.vote("SBI")
    gateway.vote("HDFC")
    assert gateway.recorded() is None


def test_a_vote_from_an_older_epoch_is_ignored():
    gateway = Gateway()
    gateway.begin()
    gateway.vote("HDFC", epoch=4)
    gateway.vote("ICICI", epoch=4)
    assert gateway.recorded() is None


@pytest.mark.parametrize("outcome", [COMMITTED, DECLINED])
def test_a_repeated_request_gets_the_recorded_outcome(outcome):
    gateway = Gateway()
    gateway.begin()
    gateway.vote("HDFC")
    gateway.vote("ICICI", VoteKind.YES if outcome is COMMITTED else VoteKind.NO)
    effects = gateway.begin(caller="again")
    [(caller, answer)] = answers(effects)
    assert (caller, answer.decision.outcome, answer.replayed) == ("again", outcome, True)
    assert not effects.prepares


def test_a_repeated_request_joins_the_payment_in_flight():
    gateway = Gateway()
    gateway.begin(caller="first")
    assert gateway.begin(caller="second") == Effects()
    gateway.vote("HDFC")
    assert [caller for caller, _ in answers(gateway.vote("ICICI"))] == ["first", "second"]


@pytest.mark.parametrize(
    ("changed", "field"),
    [
        ({"payer_bank": "SBI"}, "payer_account"),
        ({"payee": "carol"}, "payee_account"),
        ({"payee_bank": "SBI"}, "payee_account"),
        ({"amount_minor": 101}, "amount_minor"),
        ({"currency": "EUR"}, "currency"),
        ({"memo": "rents"}, "memo"),
        ({"kind": 2}, "kind"),
        ({"reference": EARLIER}, "original_id"),
    ],
)
@pytest.mark.parametrize("is_decided", [False, True])
def test_a_reused_idempotency_key_is_a_conflict_that_names_the_differing_field(changed, field, is_decided):
    gateway = Gateway()
    gateway.begin()
    if is_decided:
        gateway.vote("HDFC")
        gateway.vote("ICICI")
    effects = gateway.begin(replace(PAYMENT, **changed), "other")
    assert only_answer(effects) == ("other", IdempotencyConflict(field))


def test_a_retry_in_the_batch_of_the_decision_gets_that_decision():
    gateway = Gateway()
    gateway.begin()
    gateway.vote("HDFC")
    gateway.coordinator.count_vote("ICICI", Vote(*KEY, 5, VoteKind.YES, Reason.NONE), 0)
    gateway.coordinator.begin(Request(PAYMENT, "late"), {})
    effects = gateway.end_batch()
    assert [(caller, answer.replayed) for caller, answer in answers(effects)] == [
        ("caller", False),
        ("late", True),
    ]
    assert not effects.prepares


def test_two_users_may_use_the_same_payment_id():
    gateway = Gateway()
    gateway.begin()
    effects = gateway.begin(replace(PAYMENT, payer="eve"))
    assert effects.prepares["HDFC"][0].transaction.payer == "eve"


def test_no_payment_starts_while_its_bank_is_unavailable():
    gateway = Gateway()
    gateway.coordinator.disconnect("ICICI")
    assert only_answer(gateway.begin()) == ("caller", BankUnavailable("ICICI"))


def test_a_payment_with_an_unknown_bank_is_rejected_and_names_the_account():
    effects = Gateway().begin(replace(PAYMENT, payee_bank="NOWHERE"))
    assert only_answer(effects) == ("caller", BankUnknown("NOWHERE", "payee_account"))


def test_no_payment_starts_beyond_capacity():
    gateway = Gateway(capacity=1)
    gateway.begin()
    effects = gateway.begin(replace(PAYMENT, payment_id=b"z" * 16), "second")
    assert only_answer(effects) == ("second", Overloaded())


@pytest.mark.parametrize("node", ["gateway", PAYMENT.payer_bank, PAYMENT.payee_bank])
def test_a_nearly_full_disk_stops_new_payments_but_neither_those_in_flight_nor_retries(node):
    gateway, other = Gateway(), replace(PAYMENT, payment_id=b"z" * 16)
    gateway.begin()
    gateway.coordinator.set_disk_full(node, True)
    assert only_answer(gateway.begin(other)) == ("caller", DiskFull(node))
    for bank in PAYMENT.banks:
        gateway.vote(bank, VoteKind.YES)
    assert only_answer(gateway.begin())[1].decision.is_committed
    gateway.coordinator.set_disk_full(node, False)
    gateway.coordinator.set_disk_full("ANOTHER", True)
    assert gateway.begin(other).prepares


def test_retries_are_answered_even_at_capacity():
    gateway = Gateway(capacity=1)
    other = replace(PAYMENT, payment_id=b"z" * 16)
    gateway.begin()
    assert gateway.begin(caller="joins") == Effects()
    gateway.vote("HDFC", VoteKind.NO, Reason.INSUFFICIENT_FUNDS)
    gateway.begin(other)
    [(caller, answer)] = answers(gateway.begin(caller="retry"))
    assert (caller, answer.replayed) == ("retry", True)


def test_an_unresponsive_bank_fills_only_its_own_capacity():
    gateway = Gateway(bank_capacity=1)
    gateway.coordinator.connect("SBI", [], {})
    gateway.begin(replace(PAYMENT, payee_bank="SBI"))
    among_others = replace(PAYMENT, payment_id=b"y" * 16, payer_bank="ICICI")
    effects = gateway.begin(replace(PAYMENT, payment_id=b"z" * 16, payer_bank="SBI"), "rejected")
    assert only_answer(effects) == ("rejected", Overloaded())
    assert not answers(gateway.begin(among_others))


def test_a_payment_stops_using_a_banks_capacity_once_that_bank_has_voted():
    gateway = Gateway(bank_capacity=1)
    gateway.coordinator.connect("SBI", [], {})
    gateway.begin(replace(PAYMENT, payee_bank="SBI"))
    next_one = replace(PAYMENT, payment_id=b"z" * 16)
    assert answers(gateway.begin(next_one))
    gateway.vote("HDFC")
    assert not answers(gateway.begin(next_one))


@pytest.mark.parametrize(
    "end",
    [
        lambda gateway: [gateway.vote("HDFC"), gateway.vote("ICICI")],
        lambda gateway: gateway.vote("HDFC", VoteKind.NO, Reason.INSUFFICIENT_FUNDS),
        lambda gateway: gateway.vote("HDFC", VoteKind.COMMITTED),
        lambda gateway: gateway.wait(TIMEOUT_MS),
    ],
)
def test_a_payment_that_has_ended_frees_its_capacity(end):
    gateway = Gateway(bank_capacity=1)
    gateway.begin()
    end(gateway)
    assert not answers(gateway.begin(replace(PAYMENT, payment_id=b"z" * 16)))


def test_a_bank_cannot_fill_the_memory_with_payments_that_have_no_outcome(monkeypatch):
    monkeypatch.setattr(coordinator_module, "_ABANDONED_MAX", 1)
    gateway = Gateway()
    gateway.begin()
    gateway.vote("HDFC", VoteKind.COMMITTED)
    another = replace(PAYMENT, payment_id=b"z" * 16)
    assert answers(gateway.begin(another)) == [("caller", Overloaded())]
    assert not answers(gateway.begin(replace(another, payer_bank="ICICI")))


def test_an_inquiry_gets_the_decision_of_its_epoch():
    gateway = Gateway()
    gateway.commit()
    assert gateway.inquire("HDFC") == [decide(True)]


def test_an_inquiry_about_a_payment_in_flight_gets_no_answer_yet():
    gateway = Gateway()
    gateway.begin()
    assert gateway.inquire("HDFC") == []


def test_an_inquiry_about_an_older_epoch_gets_abort_even_if_a_newer_attempt_committed():
    gateway = Gateway()
    gateway.commit()
    assert gateway.inquire("HDFC", epoch=4) == [decide(False, epoch=4)]


def test_an_inquiry_about_an_older_epoch_gets_abort_while_a_newer_attempt_is_in_flight():
    gateway = Gateway()
    gateway.begin()
    assert gateway.inquire("HDFC", epoch=4) == [decide(False, epoch=4)]


def test_an_uninvolved_bank_does_not_get_the_decision():
    gateway = Gateway()
    gateway.commit()
    assert gateway.inquire("SBI") == [decide(False)]
    assert gateway.inquire("SBI", epoch=4) == [decide(False, epoch=4)]


def test_an_inquiry_about_an_unknown_payment_gets_abort():
    assert Gateway().inquire("HDFC") == [decide(False)]


@pytest.mark.parametrize("commit", [True, False])
def test_a_resolution_answers_everyone_and_cannot_be_reversed(commit):
    gateway = Gateway()
    error, effects = gateway.resolve(commit, 9)
    assert error == ""
    assert effects.decision_messages == {bank: [decide(commit, epoch=9)] for bank in ("HDFC", "ICICI")}
    assert gateway.inquire("HDFC", epoch=9) == [decide(commit, epoch=9)]
    decision = replace(heuristic(commit, 9), sequence=1)
    assert answers(gateway.begin()) == [("caller", Decided(decision, replayed=True))]
    assert "contradicts" in gateway.resolve(not commit, 9)[0]
    assert "nothing to resolve" in gateway.resolve(commit, 9)[0]


def test_an_operator_cannot_resolve_a_payment_that_is_in_flight_or_decided():
    gateway = Gateway()
    gateway.begin()
    for epoch in (5, 9):
        assert "in flight" in gateway.resolve(False, epoch)[0]
    gateway.vote("HDFC")
    gateway.vote("ICICI")
    assert "contradicts" in gateway.resolve(False, 5)[0]
    assert gateway.inquire("HDFC") == [decide(True)]


def test_a_declined_payment_is_committed_heuristically_only_if_the_other_bank_posted_it():
    gateway = Gateway()
    gateway.begin()
    gateway.wait(TIMEOUT_MS)
    assert "the payment was declined in epoch 5" in gateway.resolve(True, 9)[0]
    # What one bank has posted, the other must post too, whatever outcome the payer received.
    for commit, states in ((True, {"ICICI": AttemptState.COMMITTED}), (False, {})):
        again = Gateway()
        again.disk = dict(gateway.disk)
        error, effects = again.resolve(commit, 9, **states)
        assert (error, effects.decisions, len(effects.resolutions)) == ("", {}, 1)
        assert effects.decision_messages["HDFC"] == again.inquire("HDFC", epoch=9) == [decide(commit, epoch=9)]


def test_a_resolution_in_the_batch_of_a_decision_does_not_replace_it():
    gateway = Gateway()
    gateway.begin()
    for bank in ("HDFC", "ICICI"):
        gateway.coordinator.count_vote(bank, Vote(*KEY, 5, VoteKind.YES, Reason.NONE), 0)
    error, effects = gateway.resolve(False, 9)
    assert (error, effects.decisions[KEY].outcome) == ("", COMMITTED)


def test_nothing_is_presumed_aborted_while_records_may_be_missing():
    gateway = Gateway()
    gateway.coordinator.may_lack_records = True
    for epoch in (4, 5):
        assert gateway.inquire("HDFC", epoch) == []
        assert gateway.coordinator.in_doubt_status(AttemptKey(*KEY, epoch), None).commit is None
    gateway.begin()
    assert gateway.coordinator.in_doubt_status(AttemptKey(*KEY, 5), None).is_in_flight, (
        "an operator may not resolve it"
    )
    gateway.coordinator.may_lack_records = False
    assert gateway.inquire("HDFC", 4) == [DecisionMessage(*KEY, 4, commit=False)]


def test_an_inquiry_about_a_later_epoch_is_reported_and_gets_no_answer():
    gateway = Gateway()
    assert gateway.coordinator.answer_inquiry("HDFC", [AttemptKey(*KEY, 6)], {}) == []
    [contradiction] = gateway.end_batch().contradictions
    assert (contradiction.payment_id, contradiction.epoch) == (ID, 6)


def test_a_repeated_contradiction_is_reported_once():
    gateway = Gateway()
    found = Contradiction(*KEY, 3, "commit", "HDFC: aborted")
    other = replace(found, received="abort")
    for _ in range(3):
        gateway.coordinator.answer_inquiry("HDFC", [AttemptKey(*KEY, 6)], {})
        gateway.coordinator.connect("HDFC", [AttemptKey(*KEY, 6), AttemptKey(*KEY, 7)], {})
        gateway.coordinator.report_contradiction("HDFC", found)
        gateway.coordinator.report_contradiction("HDFC", other)
    reported = gateway.end_batch().contradictions
    assert [contradiction.epoch for contradiction in reported] == [6, 7, 3, 3]
    gateway.coordinator.answer_inquiry("ICICI", [AttemptKey(*KEY, 6)], {})
    gateway.coordinator.answer_inquiry("HDFC", [AttemptKey(*KEY, 6)], {})
    assert [contradiction.received for contradiction in gateway.end_batch().contradictions] == [
        "ICICI holds a transaction of epoch 6"
    ]


def test_invented_contradictions_neither_fill_the_disk_nor_hide_those_of_other_banks(monkeypatch):
    monkeypatch.setattr(coordinator_module, "_CONTRADICTIONS_MAX", 3)
    gateway = Gateway()
    gateway.coordinator.answer_inquiry("HDFC", [AttemptKey(*KEY, epoch) for epoch in range(6, 99)], {})
    assert len(gateway.end_batch().contradictions) == 3
    gateway.coordinator.answer_inquiry("ICICI", [AttemptKey(*KEY, 6)], {})
    assert len(gateway.end_batch().contradictions) == 1


def test_a_payment_with_lost_records_waits_for_an_operator():
    gateway = Gateway()
    gateway.coordinator.restore_unresolved([Contradiction(*KEY, 3, "HDFC holds it for epoch 3", "nothing")])
    assert gateway.inquire("HDFC", epoch=3) == []
    assert gateway.inquire("HDFC", epoch=2) == [DecisionMessage(*KEY, 2, commit=False)]
    assert answers(gateway.begin()) == [("caller", RecordConflict(None))]
    assert gateway.resolve(False, 3)[0] == ""
    assert "contradicts" in gateway.resolve(True, 3)[0]
    assert "nothing to resolve" in gateway.resolve(False, 3)[0]
    assert gateway.inquire("HDFC", epoch=3) == [DecisionMessage(*KEY, 3, commit=False)]
    [(_, answer)] = answers(gateway.begin())
    assert answer.decision.outcome is DECLINED


def test_a_transaction_without_an_answer_does_not_hold_up_the_others_of_an_inquiry():
    gateway = Gateway()
    gateway.commit()
    gateway.coordinator.restore_unresolved([Contradiction(*KEY, 3, "HDFC holds it for epoch 3", "nothing")])
    gateway.coordinator.may_lack_records = True
    not_decided, aborted = AttemptKey(b"x" * 16, "alice", 4), AttemptKey(*KEY, 2)
    in_doubt = [AttemptKey(*KEY, 3), not_decided, aborted]
    assert gateway.coordinator.answer_inquiry("HDFC", in_doubt, gateway.disk) == [decide(False, epoch=2)]
    assert gateway.coordinator.in_doubt_status(aborted, gateway.disk[KEY]).commit is False


@pytest.mark.parametrize(
    ("original", "retry", "conflict"),
    [
        (replace(PAYMENT, memo=LOST_MEMO), PAYMENT, None),
        (replace(PAYMENT, memo=LOST_MEMO), replace(PAYMENT, memo="other"), None),
        (replace(PAYMENT, memo=LOST_MEMO), replace(PAYMENT, end_to_end_id="E2E"), None),
        (replace(PAYMENT, memo=LOST_MEMO), replace(PAYMENT, amount_minor=5), IdempotencyConflict("amount_minor")),
        (replace(PAYMENT, memo=LOST_MEMO), replace(PAYMENT, kind=2), IdempotencyConflict("kind")),
        (replace(PAYMENT, memo=LOST_MEMO, reference=EARLIER), PAYMENT, IdempotencyConflict("original_id")),
        (replace(PAYMENT, memo=LOST_MEMO, reference=EARLIER), replace(PAYMENT, reference=EARLIER), None),
        (replace(PAYMENT, memo=LOST_MEMO, payee=UNKNOWN_USER, amount_minor=0), PAYMENT, None),
    ],
)
def test_only_the_known_fields_of_a_recovered_payment_are_compared(original, retry, conflict):
    gateway = Gateway()
    decision = Decision(1, 3, original, DECLINED, Reason.ABORTED_BY_BANK, 5, 6)
    gateway.coordinator.begin(Request(retry, "caller"), {KEY: decision})
    [(_, answer)] = answers(gateway.end_batch())
    assert answer == (conflict or Decided(decision, replayed=True))


@pytest.mark.parametrize("may_lack_records", [False, True])
@pytest.mark.parametrize("epoch", [4, 5, 6])
@pytest.mark.parametrize("use_key", [Gateway.begin, Gateway.commit, lambda gateway: gateway.resolve(True, 6)])
def test_a_third_bank_cannot_tell_a_used_key_from_an_unused_one(use_key, epoch, may_lack_records):
    used, unused = Gateway(), Gateway()
    use_key(used)
    assert used.disk or used.coordinator.in_flight
    used.coordinator.may_lack_records = unused.coordinator.may_lack_records = may_lack_records
    assert used.inquire("SBI", epoch) == unused.inquire("SBI", epoch)


def test_an_inquiry_in_the_batch_of_the_decision_gets_that_decision():
    gateway = Gateway()
    gateway.begin()
    gateway.vote("HDFC")
    gateway.coordinator.count_vote("ICICI", Vote(*KEY, 5, VoteKind.YES, Reason.NONE), 0)
    assert gateway.coordinator.answer_inquiry("HDFC", [AttemptKey(*KEY, 5)], {}) == [decide(True)]


def test_a_reconnected_bank_gets_its_decisions_and_the_prepares_it_has_not_voted_on():
    gateway = Gateway()
    old = replace(PAYMENT, payment_id=b"o" * 16)
    gateway.begin()
    gateway.coordinator.disconnect("HDFC")
    gateway.coordinator.connect("HDFC", [AttemptKey(*old.key, 3)], {})
    effects = gateway.end_batch()
    assert effects.decision_messages["HDFC"] == [DecisionMessage(old.payment_id, "alice", 3, False)]
    assert [each.transaction for each in effects.prepares["HDFC"]] == [PAYMENT]
    gateway.vote("HDFC")
    gateway.coordinator.connect("HDFC", [AttemptKey(*KEY, 5)], {})
    effects = gateway.end_batch()
    assert effects.prepares["HDFC"] == []
    assert effects.decision_messages["HDFC"] == []


def test_a_payment_that_a_bank_has_already_committed_is_reported_and_has_no_outcome():
    gateway = Gateway()
    gateway.begin()
    gateway.vote("ICICI")
    effects = gateway.vote("HDFC", VoteKind.COMMITTED)
    assert answers(effects) == [("caller", RecordConflict("HDFC"))]
    assert effects.contradictions
    assert gateway.recorded() is None
    assert answers(gateway.begin(caller="again")) == [("again", RecordConflict("HDFC"))]


def test_an_abort_on_record_at_a_bank_declines_the_payment():
    gateway = Gateway()
    gateway.begin()
    gateway.vote("HDFC", VoteKind.ABORTED)
    assert gateway.recorded() == (DECLINED, Reason.ABORTED_BY_BANK)


def test_the_next_deadline_is_that_of_the_oldest_payment_in_flight():
    gateway = Gateway()
    assert gateway.coordinator.next_deadline_ms() is None
    gateway.begin()
    gateway.wait(500)
    gateway.begin(replace(PAYMENT, payment_id=b"n" * 16))
    assert gateway.coordinator.next_deadline_ms() == TIMEOUT_MS
    gateway.vote("HDFC", VoteKind.NO)
    assert gateway.coordinator.next_deadline_ms() == TIMEOUT_MS + 500


def test_a_decision_records_when_the_vote_of_each_bank_first_arrived():
    gateway = Gateway()
    gateway.begin()
    for bank, arrived_at_us in (("ICICI", 11), ("ICICI", 12), ("HDFC", 13)):
        gateway.coordinator.count_vote(bank, Vote(*KEY, 5, VoteKind.YES, Reason.NONE), arrived_at_us)
    decision = gateway.wait(1).decisions[KEY]
    assert (decision.payer_voted_at_us, decision.payee_voted_at_us) == (13, 11)


@pytest.mark.parametrize(
    ("payee_bank", "kind", "voted_at_us"),
    [("HDFC", VoteKind.YES, (3000, 3000)), ("ICICI", VoteKind.NO, (3000, 0)), ("ICICI", VoteKind.YES, (3000, 0))],
    ids=["one bank has both accounts", "declined before the other vote", "the other vote never arrives"],
)
def test_only_a_vote_that_arrived_has_a_time(payee_bank, kind, voted_at_us):
    gateway = Gateway()
    gateway.begin(replace(PAYMENT, payee_bank=payee_bank))
    gateway.wait(3)
    gateway.vote("HDFC", kind)
    gateway.wait(TIMEOUT_MS)
    assert (gateway.disk[KEY].payer_voted_at_us, gateway.disk[KEY].payee_voted_at_us) == voted_at_us


def test_the_answers_of_one_caller_in_a_batch_are_delivered_together_with_their_requests():
    gateway = Gateway()
    requests = [Request(replace(PAYMENT, payment_id=bytes([n]) * 16), "caller", label=str(n)) for n in range(3)]
    for request in requests:
        gateway.coordinator.begin(request, {})
    [answered] = gateway.wait(TIMEOUT_MS).answers.values()
    assert [(request, answer.decision.transaction) for request, answer in answered] == [
        (request, request.transaction) for request in requests
    ]


def test_a_retry_of_a_recovered_payment_is_replayed_whatever_fields_only_the_gateway_stores():
    class LaterPayment(Transaction, frozen=True):
        invoice: str = ""

    hold = Hold(*KEY, 3, "@HDFC/INR", "bob", 100, "INR", at_us=1, reference=EARLIER)
    decision = Decision(1, 3, infer_transaction(KEY, {"ICICI": hold}), COMMITTED, Reason.NONE, 5, 6)
    retry = LaterPayment(**asdict(replace(PAYMENT, reference=EARLIER)), invoice="2026-17")
    gateway = Gateway()
    gateway.disk[KEY] = decision
    assert only_answer(gateway.begin(retry)) == ("caller", Decided(decision, replayed=True))
