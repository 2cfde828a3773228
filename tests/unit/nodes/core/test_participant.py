"""The participant's state table, row by row, and the rules for holds."""

import pytest
from msgspec.structs import replace

from nodes.core.ledger import BALANCE_MAX, Account, Entry, Hold, Ledger
from nodes.core.models import (
    AttemptKey,
    Contradiction,
    DecisionMessage,
    Kind,
    Outcome,
    Prepare,
    Reason,
    Transaction,
    Vote,
    VoteKind,
)
from nodes.core.participant import Participant

ID = bytes(range(16))
ALICE_MINOR = 1000


class Bank:
    """HDFC with alice (1,000 paise) and bob (0); `process` runs one batch."""

    def __init__(self) -> None:
        self.disk = {"alice": Account("alice", "INR", ALICE_MINOR), "bob": Account("bob", "INR")}
        self.ledger = Ledger()
        self.participant = Participant("HDFC", self.ledger)
        self.journal: list = []

    def process(self, *messages, has_consent=True, now_us=7):
        missing = self.participant.missing_accounts([m.transaction for m in messages if isinstance(m, Prepare)])
        self.ledger.cache(replace(self.disk[name]) for name in missing if name in self.disk)
        self.participant.start_batch({entry.key: entry for entry in self.journal}, now_us)
        results = [
            self.participant.prepare(m, has_consent=has_consent)
            if isinstance(m, Prepare)
            else self.participant.decide(m)
            for m in messages
        ]
        changes = self.ledger.take_changes()
        self.journal += changes.entries
        self.disk |= {account.name: replace(account) for account in changes.accounts}
        return results[0] if len(results) == 1 else results

    def sums(self, name: str) -> tuple[int, int, int]:
        account = self.disk.get(name)
        return (
            (account.posted, account.held, self.participant.ledger.incoming.get(name, 0)) if account else (0, 0, 0)
        )

    def outcomes(self) -> list[tuple[int, Outcome]]:
        return [(entry.epoch, entry.outcome) for entry in self.journal]


def prepare(epoch: int = 1, amount_minor: int = 100, **fields) -> Prepare:
    return Prepare(
        replace(Transaction(ID, "alice", "HDFC", "bob", "ICICI", amount_minor, "INR", ""), **fields), epoch
    )


def commit(epoch: int = 1) -> DecisionMessage:
    return DecisionMessage(ID, "alice", epoch, commit=True)


def abort(epoch: int = 1) -> DecisionMessage:
    return DecisionMessage(ID, "alice", epoch, commit=False)


def vote(kind: VoteKind, epoch: int = 1, reason: Reason = Reason.NONE) -> Vote:
    return Vote(ID, "alice", epoch, kind, reason)


def contradicts(received: str, recorded: str, epoch: int = 1) -> Contradiction:
    return Contradiction(ID, "alice", epoch, received, recorded)


COMMITTED, DECLINED = Outcome.COMMITTED, Outcome.DECLINED
YES, NO, WAS_COMMITTED, WAS_ABORTED = VoteKind.YES, VoteKind.NO, VoteKind.COMMITTED, VoteKind.ABORTED
NO_FUNDS = Reason.INSUFFICIENT_FUNDS

DONE_1, DONE_2 = "committed in epoch 1", "committed in epoch 2"
PAID_1, PAID_2 = [prepare(), commit()], [prepare(2), commit(2)]

# state, earlier messages, message, answer, journal, held
ROWS = [
    ("none", [], prepare(), vote(YES), [], 100),
    ("none, no funds", [], prepare(amount_minor=1001), vote(NO, 1, NO_FUNDS), [(1, DECLINED)], 0),
    ("none", [], abort(), None, [(1, DECLINED)], 0),
    ("none", [], commit(), contradicts("commit", "nothing"), [], 0),
    ("held, m = e", [prepare()], prepare(), vote(YES), [], 100),
    ("held, m = e", [prepare()], commit(), None, [(1, COMMITTED)], 0),
    ("held, m = e", [prepare()], abort(), None, [(1, DECLINED)], 0),
    ("held, m > e", [prepare()], prepare(2), vote(YES, 2), [], 100),
    ("held, m > e, no funds", [prepare()], prepare(2, 1001), vote(NO, 2, NO_FUNDS), [(2, DECLINED)], 0),
    ("held, m > e", [prepare()], abort(2), None, [(2, DECLINED)], 0),
    ("held, m > e", [prepare()], commit(2), contradicts("commit", "held by epoch 1", 2), [], 100),
    ("held, m < e", [prepare(2)], prepare(1), None, [], 100),
    ("held, m < e", [prepare(2)], abort(1), None, [], 100),
    ("held, m < e", [prepare(2)], commit(1), contradicts("commit", "held by epoch 2"), [], 100),
    ("aborted, m = e", [abort()], prepare(), vote(WAS_ABORTED), [(1, DECLINED)], 0),
    ("declined, m = e", [prepare(1, 1001)], prepare(1, 1001), vote(NO, 1, NO_FUNDS), [(1, DECLINED)], 0),
    ("aborted, m = e", [abort()], abort(), None, [(1, DECLINED)], 0),
    ("aborted, m = e", [abort()], commit(), contradicts("commit", "aborted in epoch 1"), [(1, DECLINED)], 0),
    ("aborted, m > e", [abort()], prepare(2), vote(YES, 2), [(1, DECLINED)], 100),
    ("aborted, m > e", [abort()], abort(2), None, [(1, DECLINED), (2, DECLINED)], 0),
    ("aborted, m > e", [abort()], commit(2), contradicts("commit", "aborted in epoch 1", 2), [(1, DECLINED)], 0),
    ("aborted, m < e", [abort(2)], prepare(1), vote(WAS_ABORTED), [(2, DECLINED)], 0),
    ("aborted, m < e", [abort(2)], abort(1), None, [(2, DECLINED)], 0),
    ("aborted, m < e", [abort(2)], commit(1), contradicts("commit", "aborted in epoch 2"), [(2, DECLINED)], 0),
    ("committed, m = e", PAID_1, prepare(), vote(WAS_COMMITTED), [(1, COMMITTED)], 0),
    ("committed, m = e", PAID_1, commit(), None, [(1, COMMITTED)], 0),
    ("committed, m = e", PAID_1, abort(), contradicts("abort", DONE_1), [(1, COMMITTED)], 0),
    ("committed, m > e", PAID_1, prepare(2), vote(WAS_COMMITTED, 2), [(1, COMMITTED)], 0),
    ("committed, m > e", PAID_1, commit(2), contradicts("commit", DONE_1, 2), [(1, COMMITTED)], 0),
    ("committed, m > e", PAID_1, abort(2), contradicts("abort", DONE_1, 2), [(1, COMMITTED)], 0),
    ("committed, m < e", PAID_2, prepare(1), vote(WAS_COMMITTED), [(2, COMMITTED)], 0),
    ("committed, m < e", PAID_2, abort(1), None, [(2, COMMITTED)], 0),
    ("committed, m < e", PAID_2, commit(1), contradicts("commit", DONE_2), [(2, COMMITTED)], 0),
]  # fmt: skip


@pytest.mark.parametrize(("known", "before", "message", "answer", "journal", "held_minor"), ROWS)
@pytest.mark.parametrize("is_same_batch", [False, True])
def test_each_row_of_the_participants_table(known, before, message, answer, journal, held_minor, is_same_batch):
    bank = Bank()
    if is_same_batch and before:
        result = bank.process(*before, message)[-1]
    else:
        for earlier in before:
            bank.process(earlier)
        result = bank.process(message)
    assert result == answer
    assert bank.outcomes() == journal
    assert bank.sums("alice")[1] == held_minor


def test_a_commit_moves_the_money_to_the_clearing_account_of_the_payees_bank():
    bank = Bank()
    bank.process(prepare(amount_minor=400))
    assert bank.sums("alice") == (1000, 400, 0)
    assert bank.sums("@ICICI/INR") == (0, 0, 400)
    bank.process(commit())
    assert bank.sums("alice") == (600, 0, 0)
    assert bank.sums("@ICICI/INR") == (400, 0, 0)


def test_the_payees_bank_is_owed_what_it_credits():
    bank = Bank()
    bank.process(prepare(payer="carol", payer_bank="SBI", payee="bob", payee_bank="HDFC"))
    bank.process(replace(commit(), initiator="carol"))
    assert bank.sums("@SBI/INR") == (-100, 0, 0)
    assert bank.sums("bob") == (100, 0, 0)


def test_a_payment_within_one_bank_takes_one_vote_and_no_clearing_account():
    bank = Bank()
    assert bank.process(prepare(payee_bank="HDFC")) == vote(YES)
    bank.process(commit())
    assert bank.sums("alice") == (900, 0, 0)
    assert bank.sums("bob") == (100, 0, 0)
    assert [(e.debit_account, e.credit_account, e.amount_minor) for e in bank.journal] == [("alice", "bob", 100)]


def test_held_money_cannot_be_held_again():
    bank = Bank()
    bank.process(prepare(amount_minor=700))
    other = prepare(payment_id=b"x" * 16, amount_minor=400)
    assert bank.process(other) == Vote(b"x" * 16, "alice", 1, NO, NO_FUNDS)
    bank.process(abort())
    assert bank.process(replace(other, epoch=2)).kind is YES


def test_two_users_may_use_the_same_payment_id():
    bank = Bank()
    bank.disk["bob"].posted = 50
    assert bank.process(prepare()).kind is YES
    assert bank.process(prepare(payer="bob", payee="alice", amount_minor=50)) == Vote(
        ID, "bob", 1, YES, Reason.NONE
    )
    bank.process(commit())
    assert bank.sums("bob") == (50, 50, 0)


@pytest.mark.parametrize(
    ("message", "reason"),
    [
        (prepare(payer="nobody"), Reason.PAYER_ACCOUNT_NOT_FOUND),
        (prepare(payee="nobody", payee_bank="HDFC"), Reason.PAYEE_ACCOUNT_NOT_FOUND),
        (prepare(currency="EUR"), Reason.CURRENCY_MISMATCH),
        (prepare(amount_minor=ALICE_MINOR + 1), Reason.INSUFFICIENT_FUNDS),
    ],
)
def test_every_reason_to_decline_is_found_at_prepare(message, reason):
    bank = Bank()
    result = bank.process(message)
    assert (result.kind, result.reason) == (NO, reason)
    assert bank.outcomes() == [(1, DECLINED)]


@pytest.mark.parametrize(
    "message", [prepare(currency="EUR"), prepare(amount_minor=ALICE_MINOR + 1), prepare(payer="nobody")]
)
def test_a_declined_payment_opens_no_account(message):
    bank = Bank()
    assert bank.process(message).kind is NO
    assert {*bank.disk, *bank.ledger.accounts} == {"alice", "bob"}


def test_two_payments_in_one_batch_share_the_account_they_open():
    bank = Bank()
    bank.process(prepare(amount_minor=1), prepare(amount_minor=2, payment_id=b"y" * 16))
    assert bank.sums("@ICICI/INR") == (0, 0, 3)


def test_a_payment_beyond_the_largest_balance_is_declined_at_prepare():
    bank = Bank()
    bank.disk["bob"].posted = BALANCE_MAX - 150
    incoming = prepare(payer="carol", payer_bank="SBI", payee_bank="HDFC")
    assert bank.process(incoming).kind is YES
    second = bank.process(Prepare(replace(incoming.transaction, payment_id=b"y" * 16), 1))
    assert (second.kind, second.reason) == (NO, Reason.BALANCE_LIMIT_EXCEEDED)


def test_pending_payments_count_towards_what_another_bank_may_owe():
    bank = Bank()
    bank.ledger.cache([Account("@SBI/INR", "INR", 150 - BALANCE_MAX)])
    incoming = prepare(payer="carol", payer_bank="SBI", payee_bank="HDFC")
    assert bank.process(incoming).kind is YES
    second = bank.process(Prepare(replace(incoming.transaction, payment_id=b"y" * 16), 1))
    assert (second.kind, second.reason) == (NO, Reason.BALANCE_LIMIT_EXCEEDED)


@pytest.mark.parametrize("changed", [{"amount_minor": 5}, {"kind": 2}, {"reference": (ID, "bob")}])
def test_a_prepare_with_different_fields_under_a_held_id_changes_nothing(changed):
    bank = Bank()
    bank.process(prepare())
    assert bank.process(prepare(**changed)) == contradicts("prepare with different fields", "held")
    assert bank.sums("alice") == (1000, 100, 0)


def test_a_hold_is_in_doubt_until_it_is_decided():
    bank = Bank()
    bank.process(prepare())
    assert bank.participant.in_doubt() == [AttemptKey(ID, "alice", 1)]
    bank.process(commit())
    assert bank.participant.in_doubt() == []


def test_all_holds_in_doubt_are_listed_oldest_first():
    bank = Bank()
    ids = [bytes([255 - number]) * 16 for number in range(250)]
    for payment_id in ids:
        bank.process(prepare(payment_id=payment_id, amount_minor=1))
    assert bank.participant.in_doubt() == [AttemptKey(payment_id, "alice", 1) for payment_id in ids]


def test_a_declined_payment_stays_declined_after_funds_arrive():
    bank = Bank()
    assert bank.process(prepare(amount_minor=1001)).kind is NO
    bank.ledger.accounts["alice"].posted = 5000
    again = bank.process(prepare(amount_minor=1001))
    assert (again.kind, again.reason) == (NO, NO_FUNDS)


def test_there_is_no_vote_without_an_explicit_authorization_decision():
    bank = Bank()
    with pytest.raises(TypeError, match="has_consent"):
        bank.participant.prepare(prepare())
    assert not bank.ledger.holds


@pytest.mark.parametrize("unauthorized", [prepare(), prepare(amount_minor=10**9), prepare(payer="nobody")])
def test_an_unauthorized_prepare_is_declined_without_revealing_anything_about_the_account(unauthorized):
    bank = Bank()
    result = bank.process(unauthorized, has_consent=False)
    assert (result.kind, result.reason) == (NO, Reason.NOT_AUTHORIZED)
    assert not bank.ledger.holds


def test_an_unauthorized_transaction_stays_declined_but_a_new_epoch_may_succeed():
    bank = Bank()
    bank.process(prepare(), has_consent=False)
    assert bank.process(prepare()) == vote(NO, 1, Reason.NOT_AUTHORIZED)
    assert bank.process(prepare(2)) == vote(YES, 2)


def test_a_posted_entry_keeps_the_time_the_kind_and_the_terms_of_its_hold():
    bank, carried = Bank(), {"kind": Kind.AUTHORIZATION, "expires_at_us": 99}
    transfer = "alice", "@ICICI/INR", 100, "INR"
    bank.process(prepare(**carried), now_us=10)
    bank.process(prepare(**carried), now_us=20)
    assert list(bank.ledger.holds.values()) == [Hold(ID, "alice", 1, *transfer, at_us=10, **carried)]
    bank.process(commit(), now_us=30)
    assert bank.journal == [
        Entry(ID, "alice", 1, 1, COMMITTED, Reason.NONE, 30, *transfer, held_at_us=10, **carried)
    ]


def test_entries_of_every_kind_continue_the_sequence_of_the_journal_without_gaps():
    bank = Bank()
    bank.ledger.last_sequence = 40
    bank.ledger.open_account("carol", "INR", 5, now_us=1)
    bank.process(abort(1), prepare(2, amount_minor=1001), prepare(3))
    bank.process(commit(3), commit(3))
    assert [(entry.sequence, entry.epoch) for entry in bank.journal] == [(41, 0), (42, 1), (43, 2), (44, 3)]


def test_an_opening_balance_is_debited_to_the_paid_in_account_and_an_empty_account_has_no_entry():
    ledger = Ledger([Account("@paid-in/INR", "INR", -1)])
    for user, opening_minor in (("alice", 70), ("bob", 0), ("carol", 30)):
        ledger.open_account(user, "INR", opening_minor, now_us=9)
    changes = ledger.take_changes()
    balances = {account.name: account.posted for account in changes.accounts}
    assert balances == {"alice": 70, "bob": 0, "carol": 30, "@paid-in/INR": -101}
    assert changes.entries == [
        Entry(b"", "alice", 0, 1, COMMITTED, Reason.NONE, 9, "@paid-in/INR", "alice", 70, "INR"),
        Entry(b"", "carol", 0, 2, COMMITTED, Reason.NONE, 9, "@paid-in/INR", "carol", 30, "INR"),
    ]
    assert not ledger.take_changes()


def test_a_full_account_cache_keeps_only_the_banks_own_accounts_and_those_with_holds(monkeypatch):
    monkeypatch.setattr(Ledger, "_CACHED_ACCOUNTS_MAX", 1)
    bank, other = Bank(), {"payment_id": b"y" * 16}
    bank.process(prepare(**other), replace(commit(), **other))
    for number in range(10):
        bank.ledger.open_account(f"idle{number}", "INR", 0, now_us=1)
    bank.process(prepare(payee_bank="HDFC"))
    assert set(bank.ledger.accounts) == {"alice", "bob", "@ICICI/INR"}
    bank.process(commit())
    assert set(bank.ledger.accounts) == {"@ICICI/INR"}
    assert bank.process(prepare(payment_id=b"z" * 16, amount_minor=801)).reason is NO_FUNDS
    assert [bank.sums(name) for name in ("alice", "bob", "@ICICI/INR")] == [(800, 0, 0), (100, 0, 0), (100, 0, 0)]


INCOMING = {"payer_bank": "ICICI", "payee_bank": "HDFC"}


@pytest.mark.parametrize(("amount_minor", "reason"), [(100, Reason.NONE), (101, Reason.BALANCE_LIMIT_EXCEEDED)])
@pytest.mark.parametrize("direction", [{}, INCOMING])
@pytest.mark.parametrize("decisions", [[], [commit()]])
def test_a_forged_settlement_neither_makes_nor_takes_room_under_the_ceiling(
    decisions, direction, amount_minor, reason
):
    bank = Bank()
    bank.participant.ceiling_minor = 100
    settlement = prepare(1, 500, kind=Kind.SETTLEMENT, payer="", payee="", other_initiator="alice", **direction)
    assert bank.process(settlement) == vote(YES)
    bank.process(*decisions)
    assert bank.process(prepare(1, amount_minor, payment_id=bytes(16), **INCOMING)).reason is reason


def test_a_replay_accepts_a_committed_payment_above_the_ceiling():
    participant = Participant("HDFC", Ledger([Account("bob", "INR")]), ceiling_minor=0)
    assert participant.prepare(prepare(**INCOMING), has_consent=True, is_replay=True) == vote(YES)
