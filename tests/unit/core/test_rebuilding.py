"""What the banks' books tell about a gateway's lost records: the table, row by row, with nothing invented."""

import pytest

from nodes.core.heuristic import Resolution, heuristic_decision
from nodes.core.ledger import Account, Hold
from nodes.core.models import LOST_MEMO, UNKNOWN_USER, Decision, Outcome, Payment, Reason
from nodes.core.records import RECORDS_LOST, BankRecords, Chain
from nodes.recovery.rebuilding import Unrecoverable, rebuild

ID = bytes(15) + b"a"
KEY = ID, "alice"
PAYMENT = Payment(ID, "alice", "SBI", "bob", "HDFC", 5, "INR", LOST_MEMO)
SIDES = {"SBI": ("alice", "@HDFC/INR"), "HDFC": ("@SBI/INR", "bob")}


def posted(bank):
    return (ID, "alice", 3, 2, 0, *SIDES[bank], 5, "INR", 7)


def aborted(epoch, reason=0):
    return (ID, "alice", epoch, 3, reason, "", "", 0, "", 7)


def held(bank, epoch=3):
    return Hold(ID, "alice", epoch, *SIDES[bank], 5, "INR", 6)


HELD, HELD_TOO = held("SBI"), held("HDFC")


def books(name, *entries, holds=()):
    others = [Account(f"@{other}/INR", "INR") for other in ("SBI", "HDFC") if other != name]
    rows = [(number, *entry) for number, entry in enumerate(entries, 1)]
    pages = [list(zip(*rows, strict=True))] if rows else []
    return BankRecords(
        name,
        [Account("alice", "INR"), *others],
        holds,
        lambda: iter(pages),
        Chain(lambda: iter(()), lambda: iter(())),
    )


def look(sbi=(), hdfc=(), *, sbi_holds=(), hdfc_holds=(), known=()):
    found = books("SBI", *sbi, holds=sbi_holds), books("HDFC", *hdfc, holds=hdfc_holds)
    rebuilt = rebuild(known, 9, found)
    return rebuilt._replace(decisions=list(rebuilt.decisions))


@pytest.mark.parametrize(
    "evidence",
    [
        {"sbi": [posted("SBI")], "hdfc": [posted("HDFC")]},
        {"sbi": [posted("SBI")], "hdfc_holds": [held("HDFC")]},
        {"sbi_holds": [held("SBI")], "hdfc": [posted("HDFC")]},
        {"sbi": [aborted(2), posted("SBI")], "hdfc": [posted("HDFC")]},
    ],
)
def test_a_payment_posted_at_any_bank_was_committed(evidence):
    rebuilt = look(**evidence)
    assert rebuilt.decisions == [Decision(10, 3, PAYMENT, Outcome.COMMITTED, Reason.NONE, 7, 7)]
    assert (rebuilt.unknown, rebuilt.epoch) == ([], 3)


def test_a_payment_within_one_bank_is_recovered_completely():
    inside = (ID, "alice", 3, 2, 0, "alice", "bob", 5, "INR", 7)
    [decision] = look([inside]).decisions
    assert decision.payment == PAYMENT._replace(payee_bank="SBI")


def test_an_attempt_held_by_all_its_banks_stays_unknown():
    rebuilt = look([aborted(2)], sbi_holds=[held("SBI")], hdfc_holds=[held("HDFC")])
    assert rebuilt.decisions == []
    assert [(*found[:3], found.recorded) for found in rebuilt.unknown] == 2 * [(*KEY, 3, RECORDS_LOST)]
    inside = Hold(ID, "alice", 3, "alice", "bob", 5, "INR", 6)
    assert len(look(sbi_holds=[inside]).unknown) == 1


def test_of_several_attempts_only_the_one_held_by_all_its_banks_stays_unknown():
    sides = ("alice", "@SBI/INR")
    older = Hold(ID, "alice", 2, *sides, 5, "INR", 6)
    held = [books("SBI", holds=[HELD]), books("HDFC", holds=[HELD_TOO]), books("ICICI", holds=[older])]
    assert [found.epoch for found in rebuild((), 0, held).unknown] == [3, 3]


def test_of_two_attempts_held_by_all_their_banks_the_newer_stays_unknown():
    """The older one was aborted with its epoch, and its banks have not heard of that."""
    debit = Hold(ID, "alice", 4, "alice", "@AXIS/INR", 5, "INR", 6)
    credit = debit._replace(debit_account="@ICICI/INR", credit_account="bob")
    older = [books("SBI", holds=[HELD]), books("HDFC", holds=[HELD_TOO])]
    newer = [books("ICICI", holds=[debit]), books("AXIS", holds=[credit])]
    for found in ([*older, *newer], [*newer, *older]):
        assert [unknown.epoch for unknown in rebuild((), 0, found).unknown] == [4, 4]


def test_a_resolution_decides_the_payment_that_banks_hold():
    word = Resolution(*KEY, 3, True, "eve", "the shop has delivered", 9)
    committed = Decision(0, 3, PAYMENT, Outcome.COMMITTED, Reason.NONE, 6, 9)
    assert heuristic_decision(word, {"SBI": HELD, "HDFC": HELD_TOO}) == committed
    assert heuristic_decision(word, {"HDFC": HELD_TOO, "SBI": HELD}) == committed
    declined = heuristic_decision(word._replace(commit=False), {"SBI": HELD})
    assert declined[2:5] == (PAYMENT._replace(payee=UNKNOWN_USER), Outcome.DECLINED, Reason.ABORTED_BY_BANK)


@pytest.mark.parametrize(
    ("evidence", "epoch", "reason", "payment"),
    [
        ({"sbi_holds": [held("SBI")]}, 3, Reason.ABORTED_BY_BANK, PAYMENT._replace(payee=UNKNOWN_USER)),
        ({"hdfc_holds": [held("HDFC")]}, 3, Reason.ABORTED_BY_BANK, PAYMENT),
        ({"hdfc_holds": [held("HDFC")], "sbi_holds": [held("SBI", 4)]}, 4, Reason.ABORTED_BY_BANK, None),
        ({"hdfc_holds": [held("HDFC")], "sbi": [aborted(3, 1)]}, 3, Reason.INSUFFICIENT_FUNDS, PAYMENT),
        ({"sbi": [aborted(3, 1)], "hdfc": [aborted(4)]}, 4, Reason.INSUFFICIENT_FUNDS, None),
        ({"hdfc": [aborted(2)]}, 2, Reason.ABORTED_BY_BANK, None),
    ],
)
def test_every_other_payment_was_declined(evidence, epoch, reason, payment):
    [decision] = look(**evidence).decisions
    assert (decision.outcome, decision.epoch, decision.reason) == (Outcome.DECLINED, epoch, reason)
    assert payment in (None, decision.payment)
    assert decision.payment.key == KEY


def test_a_payment_refused_by_a_bank_without_accounts_was_declined():
    new = books("AXIS", aborted(3, Reason.PAYEE_ACCOUNT_NOT_FOUND))._replace(accounts=[])
    [decision] = rebuild((), 0, [new, books("SBI"), books("HDFC")]).decisions
    assert (decision.outcome, decision.reason) == (Outcome.DECLINED, Reason.PAYEE_ACCOUNT_NOT_FOUND)
    assert decision.payment == Payment(*KEY, "AXIS", UNKNOWN_USER, "AXIS", 0, "INR", LOST_MEMO)


def test_of_two_payments_attempted_under_one_id_the_newer_is_recorded_as_declined():
    other = Hold(ID, "alice", 4, "@SBI/INR", "carol", 7, "INR", 6)
    older, newer = books("HDFC", holds=[HELD_TOO]), books("ICICI", holds=[other])
    for found in ([books("SBI"), older, newer], [newer, older, books("SBI")]):
        [decision] = rebuild((), 0, found).decisions
        assert decision.payment == PAYMENT._replace(payee="carol", payee_bank="ICICI", amount_minor=7)
        assert decision.epoch == 4


def test_known_decisions_are_left_alone():
    rebuilt = look([posted("SBI")], [posted("HDFC")], known={KEY})
    assert (rebuilt.decisions, rebuilt.unknown) == ([], [])
    rebuilt = look([posted("SBI")], sbi_holds=[held("SBI")], hdfc_holds=[held("HDFC")], known={KEY})
    assert (rebuilt.decisions, rebuilt.unknown) == ([], [])


def declined(letter, at_us, epoch=3):
    return (bytes(15) + letter, "alice", epoch, 3, 1, "", "", 0, "", at_us)


def read_order(**evidence):
    decisions = look(**evidence).decisions
    assert [each.sequence for each in decisions] == [*range(10, 10 + len(decisions))]
    return b"".join(each.payment.payment_id[-1:] for each in decisions)


def test_records_that_no_bank_has_ordered_are_numbered_by_epoch_and_time():
    assert read_order(sbi=[declined(b"x", 5), declined(b"z", 2, epoch=5)], hdfc=[declined(b"y", 6)]) == b"xyz"


def test_the_order_of_each_banks_journal_outweighs_all_clocks():
    sbi = [declined(b"x", 9), posted("SBI"), declined(b"y", 1)]
    hdfc = [declined(b"t", 99), posted("HDFC"), declined(b"z", 8)]
    assert read_order(sbi=sbi, hdfc=hdfc) == b"xtayz"


def test_a_payment_that_a_bank_still_holds_comes_after_what_that_bank_had_recorded_before():
    hdfc = [declined(b"x", 5), declined(b"y", 8)]
    assert read_order(sbi=[(*posted("SBI")[:-1], 1)], hdfc=hdfc, hdfc_holds=[held("HDFC")]) == b"xay"


def test_known_epochs_include_those_of_declined_payments():
    assert look([declined(b"x", 2, epoch=5), posted("SBI")], [posted("HDFC")]).epoch == 5


def test_a_hold_alone_shows_that_its_epoch_has_begun():
    assert look(sbi_holds=[held("SBI", 7)]).epoch == 7
    assert look([posted("SBI")], hdfc_holds=[held("HDFC", 8)]).epoch == 8


def test_missing_or_outdated_books_are_named():
    with pytest.raises(Unrecoverable, match="SBI has had payments with HDFC, whose books are also needed"):
        rebuild((), 0, [books("SBI", posted("SBI"))])
    said = "is posted at SBI, but HDFC neither posted nor holds it: its books are an old copy"
    with pytest.raises(Unrecoverable, match=said):
        look([posted("SBI")])
