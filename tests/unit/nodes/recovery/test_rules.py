"""The two tables of the recovery rules, row by row: rebuilding decisions, and replaying them."""

from functools import partial
from operator import attrgetter

import pytest
from msgspec.structs import replace

from nodes.core.heuristic import Resolution, heuristic_decision
from nodes.core.history.records import BankRecords, Chain
from nodes.core.history.replay import RecoveryError, replay
from nodes.core.ledger import Account, Entry, Hold, Ledger
from nodes.core.models import (
    LOST_MEMO,
    UNKNOWN_USER,
    Decision,
    DecisionMessage,
    Outcome,
    Prepare,
    Reason,
    Transaction,
)
from nodes.core.participant import Participant
from nodes.recovery.rules import rebuild_decisions, trace_journals

pytestmark = pytest.mark.slow

ID = bytes(15) + b"a"
KEY = ID, "alice"
PAYMENT = Transaction(ID, "alice", "SBI", "bob", "HDFC", 5, "INR", LOST_MEMO)
CARRIED = {"kind": 2, "reference": (bytes(16), "bob")}
SIDES = {"SBI": ("alice", "@HDFC/INR"), "HDFC": ("@SBI/INR", "bob")}


def posted(bank):
    return Entry(*KEY, 3, 0, Outcome.COMMITTED, Reason.NONE, 7, *SIDES[bank], 5, "INR")


def aborted(epoch, reason=0):
    return Entry(*KEY, epoch, 0, Outcome.DECLINED, Reason(reason), 7)


def held(bank, epoch=3):
    return Hold(ID, "alice", epoch, *SIDES[bank], 5, "INR", 6)


HELD, HELD_TOO = held("SBI"), held("HDFC")


def ledger(name, *entries, holds=()):
    others = [Account(f"@{other}/INR", "INR") for other in ("SBI", "HDFC") if other != name]
    pages = [[replace(entry, sequence=sequence)] for sequence, entry in enumerate(entries, 1)]
    return BankRecords(
        name,
        [Account("alice", "INR"), *others],
        holds,
        lambda: iter(pages),
        Chain(lambda: iter(()), lambda: iter(())),
    )


def infer(ledgers):
    traces = sorted(trace_journals(ledgers), key=attrgetter("key"))
    return rebuild_decisions(traces, ledgers, partial(sorted, key=attrgetter("sequence")))


def rebuild(sbi=(), hdfc=(), *, sbi_holds=(), hdfc_holds=()):
    found = ledger("SBI", *sbi, holds=sbi_holds), ledger("HDFC", *hdfc, holds=hdfc_holds)
    rebuilt = infer(found)
    return replace(rebuilt, decisions=[replace(decision, sequence=0) for decision in rebuilt.decisions])


@pytest.mark.parametrize(
    "records",
    [
        {"sbi": [posted("SBI")], "hdfc": [posted("HDFC")]},
        {"sbi": [posted("SBI")], "hdfc_holds": [held("HDFC")]},
        {"sbi_holds": [held("SBI")], "hdfc": [posted("HDFC")]},
        {"sbi": [aborted(2), posted("SBI")], "hdfc": [posted("HDFC")]},
    ],
)
def test_a_payment_posted_at_any_bank_was_committed(records):
    rebuilt = rebuild(**records)
    assert rebuilt.decisions == [Decision(0, 3, PAYMENT, Outcome.COMMITTED, Reason.NONE, 7, 7)]
    assert (rebuilt.unknown, rebuilt.epoch, rebuilt.one_sided) == ([], 3, 0)


def test_a_payment_within_one_bank_is_recovered_completely():
    inside = replace(posted("SBI"), credit_account="bob")
    [decision] = rebuild([inside]).decisions
    assert decision.transaction == replace(PAYMENT, payee_bank="SBI")


def test_an_attempt_held_by_all_its_banks_stays_unknown():
    rebuilt = rebuild([aborted(2)], sbi_holds=[held("SBI")], hdfc_holds=[held("HDFC")])
    assert rebuilt.decisions == []
    assert [(*found.key, found.epoch, found.recorded) for found in rebuilt.unknown] == 2 * [
        (*KEY, 3, "nothing: the gateway's records of it were lost")  # Existing databases contain this marker.
    ]
    inside = Hold(ID, "alice", 3, "alice", "bob", 5, "INR", 6)
    assert len(rebuild(sbi_holds=[inside]).unknown) == 1


def test_of_several_attempts_only_the_one_held_by_all_its_banks_stays_unknown():
    sides = ("alice", "@SBI/INR")
    older = Hold(ID, "alice", 2, *sides, 5, "INR", 6)
    held = [ledger("SBI", holds=[HELD]), ledger("HDFC", holds=[HELD_TOO]), ledger("ICICI", holds=[older])]
    assert [found.epoch for found in infer(held).unknown] == [3, 3]


def test_of_two_attempts_held_by_all_their_banks_the_newer_stays_unknown():
    """The older one was aborted with its epoch, and its banks have not received the abort."""
    debit = Hold(ID, "alice", 4, "alice", "@AXIS/INR", 5, "INR", 6)
    credit = replace(debit, debit_account="@ICICI/INR", credit_account="bob")
    older = [ledger("SBI", holds=[HELD]), ledger("HDFC", holds=[HELD_TOO])]
    newer = [ledger("ICICI", holds=[debit]), ledger("AXIS", holds=[credit])]
    for found in ([*older, *newer], [*newer, *older]):
        assert [unknown.epoch for unknown in infer(found).unknown] == [4, 4]


def test_a_heuristic_decision_takes_its_payment_from_the_holds():
    resolution = Resolution(*KEY, 3, True, "eve", "the shop has delivered", 9)
    committed = Decision(0, 3, PAYMENT, Outcome.COMMITTED, Reason.NONE, 6, 9)
    assert heuristic_decision(resolution, {"SBI": HELD, "HDFC": HELD_TOO}) == committed
    assert heuristic_decision(resolution, {"HDFC": HELD_TOO, "SBI": HELD}) == committed
    declined = heuristic_decision(replace(resolution, commit=False), {"SBI": HELD})
    assert (declined.transaction, declined.outcome, declined.reason) == (
        replace(PAYMENT, payee=UNKNOWN_USER),
        Outcome.DECLINED,
        Reason.ABORTED_BY_BANK,
    )


@pytest.mark.parametrize(
    ("records", "epoch", "reason", "payment"),
    [
        ({"sbi_holds": [held("SBI")]}, 3, Reason.ABORTED_BY_BANK, replace(PAYMENT, payee=UNKNOWN_USER)),
        ({"hdfc_holds": [held("HDFC")]}, 3, Reason.ABORTED_BY_BANK, PAYMENT),
        ({"hdfc_holds": [held("HDFC")], "sbi_holds": [held("SBI", 4)]}, 4, Reason.ABORTED_BY_BANK, None),
        ({"hdfc_holds": [held("HDFC")], "sbi": [aborted(3, 1)]}, 3, Reason.INSUFFICIENT_FUNDS, PAYMENT),
        ({"sbi": [aborted(3, 1)], "hdfc": [aborted(4)]}, 4, Reason.INSUFFICIENT_FUNDS, None),
        ({"hdfc": [aborted(2)]}, 2, Reason.ABORTED_BY_BANK, None),
    ],
)
def test_every_other_payment_was_declined(records, epoch, reason, payment):
    [decision] = rebuild(**records).decisions
    assert (decision.outcome, decision.epoch, decision.reason) == (Outcome.DECLINED, epoch, reason)
    assert payment in (None, decision.transaction)
    assert decision.transaction.key == KEY


def test_a_payment_aborted_by_a_bank_without_accounts_was_declined():
    new = replace(ledger("AXIS", aborted(3, Reason.PAYEE_ACCOUNT_NOT_FOUND)), accounts=[])
    [decision] = infer([new, ledger("SBI"), ledger("HDFC")]).decisions
    assert (decision.outcome, decision.reason) == (Outcome.DECLINED, Reason.PAYEE_ACCOUNT_NOT_FOUND)
    assert decision.transaction == Transaction(*KEY, "AXIS", UNKNOWN_USER, "AXIS", 0, "INR", LOST_MEMO)


def test_of_two_payments_attempted_under_one_id_the_newer_is_recorded_as_declined():
    other = Hold(ID, "alice", 4, "@SBI/INR", "carol", 7, "INR", 6)
    older, newer = ledger("HDFC", holds=[HELD_TOO]), ledger("ICICI", holds=[other])
    for found in ([ledger("SBI"), older, newer], [newer, older, ledger("SBI")]):
        [decision] = infer(found).decisions
        assert decision.transaction == replace(PAYMENT, payee="carol", payee_bank="ICICI", amount_minor=7)
        assert decision.epoch == 4


def declined(letter, at_us, epoch=3):
    return replace(aborted(epoch, 1), payment_id=bytes(15) + letter, at_us=at_us)


def read_order(**records):
    decisions = rebuild(**records).decisions
    return b"".join(each.transaction.payment_id[-1:] for each in decisions)


def test_records_that_no_bank_has_ordered_are_numbered_by_epoch_and_time():
    assert read_order(sbi=[declined(b"x", 5), declined(b"z", 2, epoch=5)], hdfc=[declined(b"y", 6)]) == b"xyz"


def test_the_order_of_each_banks_journal_outweighs_all_clocks():
    sbi = [declined(b"x", 9), posted("SBI"), declined(b"y", 1)]
    hdfc = [declined(b"t", 99), posted("HDFC"), declined(b"z", 8)]
    assert read_order(sbi=sbi, hdfc=hdfc) == b"xtayz"


def test_a_payment_that_a_bank_still_holds_comes_after_what_that_bank_had_recorded_before():
    hdfc = [declined(b"x", 5), declined(b"y", 8)]
    assert read_order(sbi=[replace(posted("SBI"), at_us=1)], hdfc=hdfc, hdfc_holds=[held("HDFC")]) == b"xay"


def test_known_epochs_include_those_of_declined_payments():
    assert rebuild([declined(b"x", 2, epoch=5), posted("SBI")], [posted("HDFC")]).epoch == 5


def test_a_hold_alone_shows_that_its_epoch_has_started():
    assert rebuild(sbi_holds=[held("SBI", 7)]).epoch == 7
    assert rebuild([posted("SBI")], hdfc_holds=[held("HDFC", 8)]).epoch == 8


@pytest.mark.parametrize(("bank", "payee"), [("SBI", UNKNOWN_USER), ("HDFC", "bob")])
def test_a_payment_that_one_bank_lacks_is_counted_and_its_payee_is_not_guessed(bank, payee):
    lost, silent = infer([ledger(bank, posted(bank))]), rebuild(**{bank.lower(): [posted(bank)]})
    for rebuilt, named in ((lost, payee), (silent, UNKNOWN_USER)):
        [decision] = rebuilt.decisions
        assert (rebuilt.one_sided, decision.transaction) == (1, replace(PAYMENT, payee=named))


# -- replay -----------------------------------------------------------------------

RENT = Transaction(ID, "alice", "HDFC", "bob", "ICICI", 100, "INR", "rent")
PREPARE = Prepare(RENT, 3)
COMMITTED, DECLINED = Outcome.COMMITTED, Outcome.DECLINED
AT_US = 50


def decided(outcome):
    return Decision(1, 3, RENT, outcome, Reason.NONE, 40, AT_US)


class ReplayedBank:
    """HDFC, where alice has 1,000 paise, after the given messages."""

    def __init__(self, *messages, balance_minor=1000):
        self.ledger = Ledger([Account("alice", "INR", balance_minor)])
        self.participant = Participant("HDFC", self.ledger)
        self.participant.start_batch({}, 7)
        for each in messages:
            if isinstance(each, Prepare):
                self.participant.prepare(each, has_consent=True)
            else:
                self.participant.decide(each)
        self.recorded = next(reversed(self.ledger.take_changes().entries), None)

    def replay(self, decision):
        """Return whether the payment was lost, its new entries, and alice's posted and held amounts."""
        was_lost = replay(self.participant, decision, self.recorded)
        entries = [(each.epoch, each.outcome, each.at_us) for each in self.ledger.take_changes().entries]
        account = self.ledger.accounts["alice"]
        return was_lost, entries, account.posted, account.held


def commit(epoch=3):
    return DecisionMessage(ID, "alice", epoch, commit=True)


def abort(epoch=3):
    return DecisionMessage(ID, "alice", epoch, commit=False)


OLDER = replace(PREPARE, epoch=2)
ROWS = [
    ("committed, posted", [PREPARE, commit()], COMMITTED, (False, [], 900, 0)),
    ("committed, held for this attempt", [PREPARE], COMMITTED, (False, [(3, COMMITTED, AT_US)], 900, 0)),
    ("committed, nothing", [], COMMITTED, (True, [(3, COMMITTED, AT_US)], 900, 0)),
    ("committed, held for an older attempt", [OLDER], COMMITTED, (True, [(3, COMMITTED, AT_US)], 900, 0)),
    ("committed, an older attempt aborted", [OLDER, abort(2)], COMMITTED, (True, [(3, COMMITTED, AT_US)], 900, 0)),
    ("declined, nothing", [], DECLINED, (False, [(3, DECLINED, AT_US)], 1000, 0)),
    ("declined, held", [PREPARE], DECLINED, (False, [(3, DECLINED, AT_US)], 1000, 0)),
    ("declined, aborted", [PREPARE, abort()], DECLINED, (False, [], 1000, 0)),
]


@pytest.mark.parametrize(
    ("before", "outcome", "expected"), [row[1:] for row in ROWS], ids=[row[0] for row in ROWS]
)
def test_each_row_of_the_replay_table(before, outcome, expected):
    assert ReplayedBank(*before).replay(decided(outcome)) == expected


LATER = replace(PREPARE, epoch=4)
OTHER = Prepare(replace(RENT, amount_minor=99), 3)
CONTRADICTIONS = [
    ("committed, aborted", [PREPARE, abort()], COMMITTED, "HDFC has a conflicting record: aborted in epoch 3"),
    ("committed, a later attempt", [LATER], COMMITTED, "HDFC has a conflicting record: held by epoch 4"),
    (
        "committed, posted by a later attempt",
        [LATER, commit(4)],
        COMMITTED,
        "HDFC has a conflicting record: committed in epoch 4",
    ),
    ("committed, held with another amount", [OTHER], COMMITTED, "HDFC has a conflicting record: held"),
    ("declined, posted", [PREPARE, commit()], DECLINED, "HDFC has a conflicting record: committed in epoch 3"),
]


@pytest.mark.parametrize(
    ("before", "outcome", "message"), [row[1:] for row in CONTRADICTIONS], ids=[row[0] for row in CONTRADICTIONS]
)
def test_a_contradiction_is_refused_and_its_payment_named(before, outcome, message):
    with pytest.raises(
        RecoveryError, match=f"^payment 00000000-.*, 1.00 INR from alice@HDFC to bob@ICICI, .*{message}"
    ):
        ReplayedBank(*before).replay(decided(outcome))


def test_insufficient_funds_on_replay_point_to_the_opening_balances():
    with pytest.raises(
        RecoveryError, match=r"declines it now \(insufficient funds\): its accounts must start with"
    ):
        ReplayedBank(balance_minor=99).replay(decided(COMMITTED))


@pytest.mark.parametrize("payers_record", [posted("SBI"), HELD], ids=["committed", "declined"])
def test_the_kind_and_the_reference_are_rebuilt_from_the_ledgers(payers_record):
    record = replace(payers_record, **CARRIED)
    if isinstance(record, Hold):
        [decision] = rebuild(sbi_holds=[record]).decisions
    else:
        [decision] = rebuild([record], hdfc_holds=[replace(HELD_TOO, **CARRIED)]).decisions
    assert decision.transaction == replace(decision.transaction, **CARRIED)


def test_the_kind_and_the_reference_are_replayed_into_the_journal():
    bank = ReplayedBank()
    replay(bank.participant, replace(decided(COMMITTED), transaction=replace(RENT, **CARRIED)), None)
    [entry] = bank.ledger.take_changes().entries
    assert entry == replace(entry, **CARRIED)
