"""Each invariant fails for books that violate it. In a sound system most would never get the chance."""

from collections import Counter
from types import SimpleNamespace

import pytest

from interbank.outbox import OutboxState
from nodes.core.ledger import BALANCE_MAX, Entry, Hold
from nodes.core.models import Decision, Outcome, Payment, Reason
from nodes.core.validation import format_payment_id
from tests.simulation.simulator import invariants
from tests.simulation.simulator.invariants import AFTER_CALM, SAFETY, Evidence
from tests.simulation.simulator.network import BANKS, DOLLAR_USER, USERS
from tests.simulation.simulator.records import Books, SavedPayment
from tests.simulation.simulator.violation import Violation
from tests.simulation.simulator.witness import Witness
from tests.simulation.simulator.world import OPENING_MINOR

_ID = bytes(15) + b"\1"
_PAYMENT = Payment(_ID, "alice", "HDFC", "bob", "ICICI", 100, "INR", "")
_DECISION = Decision(1, 1, _PAYMENT, Outcome.COMMITTED, Reason.NONE, 0, 0)
_ITEM = "alice", format_payment_id(_ID)
_COMMIT = Outcome.COMMITTED, Reason.NONE
_OPENING = [Entry(None, user, 0, *_COMMIT, "@paid-in/INR", user, OPENING_MINOR, "INR", 0) for user in USERS]
_DOLLARS = Entry(None, DOLLAR_USER, 0, *_COMMIT, "@paid-in/USD", DOLLAR_USER, OPENING_MINOR, "USD", 0)
_DEBIT = Entry(_ID, "alice", 1, *_COMMIT, "alice", "@ICICI/INR", 100, "INR", 0)
_CREDIT = Entry(_ID, "alice", 1, *_COMMIT, "@HDFC/INR", "bob", 100, "INR", 0)
_HOLD = Hold(bytes(16), "carol", 1, "carol", "@SBI/INR", 5, "INR", 0)


def _keep_books(*journal, holds=(), wrong=()):
    """Return the books that follow from these entries, with ``wrong`` added to the accounts."""
    posted = Counter(dict(wrong))
    for entry in (*_OPENING, _DOLLARS, *journal):
        posted.update({entry.debit_account: -entry.amount_minor, entry.credit_account: entry.amount_minor})
    return Books(
        [*_OPENING, _DOLLARS, *journal], list(holds), {name: (sum_, 0, 0) for name, sum_ in posted.items()}
    )


def _gather(*, decisions=(_DECISION,), state=OutboxState.COMMITTED, **changed):
    """Return the evidence after one payment. ``changed`` replaces a bank's books or an observation."""
    witness = Witness(SimpleNamespace())
    witness.decided[_PAYMENT.key] = _DECISION
    witness.told_decisions.add((_PAYMENT, _DECISION))
    witness.promises.append(_PAYMENT)
    books = {"HDFC": _keep_books(_DEBIT), "ICICI": _keep_books(_CREDIT), "SBI": _keep_books()}
    books |= {name: changed.pop(name) for name in BANKS if name in changed}
    vars(witness).update(changed)
    outbox = {_ITEM: SavedPayment(*_ITEM, state, "", 0)} if state else {}
    return Evidence({made.payment.key: made for made in decisions}, books, outbox, BALANCE_MAX, witness)


_TOO_MUCH = _CREDIT._replace(amount_minor=999)
_BROKEN = [
    ("i1_money_is_neither_made_nor_lost", {"ICICI": _keep_books(_TOO_MUCH)}),
    ("i2_banks_carry_out_what_was_decided", {"decisions": ()}),
    ("i2_banks_carry_out_what_was_decided", {"ICICI": _keep_books(_CREDIT._replace(outcome=Outcome.DECLINED))}),
    ("i3_decisions_stay", {"decisions": ()}),
    ("i3_decisions_stay", {"decisions": (_DECISION._replace(outcome=Outcome.DECLINED),)}),
    ("i4_promises_are_kept", {"yes": {("SBI", (_ID, "alice", 1))}}),
    ("i5_balances_stay_within_their_limits", {"HDFC": _keep_books(wrong={"alice": -301})}),
    ("i5_balances_stay_within_their_limits", {"HDFC": _keep_books(wrong={"alice": BALANCE_MAX})}),
    ("i8_what_was_told_is_on_disk", {"decisions": ()}),
    ("i9_accounts_are_what_the_journal_folds_to", {"HDFC": _keep_books(_DEBIT, wrong={"alice": 1})}),
    ("i9_journals_only_grow", {"journals": {"SBI": [*_OPENING, _CREDIT]}}),
    ("i9_journals_only_grow", {"HDFC": _keep_books(_DEBIT._replace(at_us=-1))}),
    ("i9_entries_name_both_sides", {"ICICI": _keep_books(_TOO_MUCH)}),
    ("i9_entries_name_both_sides", {"ICICI": _keep_books(_CREDIT._replace(currency="USD"))}),
    ("i10_everything_comes_to_an_end", {"ICICI": _keep_books()}),
    ("i11_nothing_is_held_for_ever", {"HDFC": _keep_books(_DEBIT, holds=[_HOLD])}),
    ("i12_the_outbox_tells_the_truth", {"state": None}),
    ("i12_the_outbox_tells_the_truth", {"state": OutboxState.DECLINED}),
    ("i12_the_outbox_tells_the_truth", {"ended": {_ITEM: OutboxState.DECLINED}}),
    ("i12_every_item_ends", {"state": OutboxState.UNKNOWN}),
]


def test_sound_books_pass():
    for invariant in (*SAFETY, *AFTER_CALM):
        invariant(_gather())


@pytest.mark.parametrize(("name", "changed"), _BROKEN)
def test_an_invariant_fails_for_books_that_violate_it(name, changed):
    with pytest.raises(Violation, match=name.partition("_")[0].upper()):
        getattr(invariants, name)(_gather(**changed))


def test_every_invariant_has_books_that_violate_it():
    assert {invariant.__name__ for invariant in (*SAFETY, *AFTER_CALM)} == {name for name, _ in _BROKEN}
