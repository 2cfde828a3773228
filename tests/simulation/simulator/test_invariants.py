"""Each invariant fails for evidence that violates it. With correct code, most would never get the chance."""

from collections import Counter
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from interbank.group_ids import first_leg_id
from interbank.outbox import OutboxState
from nodes.core import mandates, payment_requests
from nodes.core.follow_ons import refund_of
from nodes.core.ledger import BALANCE_MAX, Entry, Hold
from nodes.core.models import Decision, Kind, MandateTerms, Outcome, Period, Reason, RequestTerms, Transaction
from nodes.core.settlement import Window
from nodes.core.validation import format_payment_id
from tests.simulation.simulator import invariants
from tests.simulation.simulator.invariants import LIVENESS, SAFETY, Evidence
from tests.simulation.simulator.network import BANKS, DOLLAR_USER, USERS
from tests.simulation.simulator.observer import Observer
from tests.simulation.simulator.oracle import LedgerRows, SavedPayment, Violation
from tests.simulation.simulator.world import OPENING_MINOR

_ID = bytes(15) + b"\1"
_PAYMENT = Transaction(_ID, "alice", "HDFC", "bob", "ICICI", 100, "INR", "")
_DECISION = Decision(1, 1, _PAYMENT, Outcome.COMMITTED, Reason.NONE, 0, 0)
_ITEM = "alice", format_payment_id(_ID)
_COMMIT = Outcome.COMMITTED, Reason.NONE


def _entry(payment_id, payer, sequence, debit, credit, amount_minor, currency="INR"):
    epoch = 1 if payment_id else 0
    return Entry(payment_id, payer, epoch, sequence, *_COMMIT, 0, debit, credit, amount_minor, currency)


_OPENING = [_entry(b"", user, at, "@paid-in/INR", user, OPENING_MINOR) for at, user in enumerate(USERS, 1)]
_DOLLARS = _entry(b"", DOLLAR_USER, 4, "@paid-in/USD", DOLLAR_USER, OPENING_MINOR, "USD")
_DEBIT = _entry(_ID, "alice", 5, "alice", "@ICICI/INR", 100)
_CREDIT = _entry(_ID, "alice", 5, "@HDFC/INR", "bob", 100)
_HOLD = Hold(bytes(16), "carol", 1, "carol", "@SBI/INR", 5, "INR", 0)


def _ledger(*journal, holds=(), wrong=(), reserved_minor=0):
    """Return the ledger that follows from these entries, with ``wrong`` added to the accounts."""
    posted = Counter(dict(wrong))
    for entry in (*_OPENING, _DOLLARS, *journal):
        posted.update({entry.debit_account: -entry.amount_minor, entry.credit_account: entry.amount_minor})
    return LedgerRows(
        [*_OPENING, _DOLLARS, *journal],
        list(holds),
        {name: (sum_, 0) for name, sum_ in posted.items()},
        {"alice": (reserved_minor, 1)},
    )


def _gather(*, decisions=(_DECISION,), state=OutboxState.COMMITTED, **changed):
    """Return the evidence after one payment. ``changed`` replaces a bank's ledger or an observation."""
    observer = Observer(SimpleNamespace())
    observer.decided[_PAYMENT.key] = _DECISION
    observer.reported_decisions.add((_PAYMENT, _DECISION))
    observer.held_at_us = {(bank, _DEBIT.attempt): 0 for bank in _PAYMENT.banks}
    observer.saved_payments.append(_PAYMENT)
    ledger_rows = {"HDFC": _ledger(_DEBIT), "ICICI": _ledger(_CREDIT), "SBI": _ledger()}
    ledger_rows |= {name: changed.pop(name) for name in BANKS if name in changed}
    vars(observer).update(changed)
    outbox = {_ITEM: SavedPayment(*_ITEM, state, "", 0)} if state else {}
    return Evidence(
        {decision.transaction.key: decision for decision in decisions}, ledger_rows, outbox, BALANCE_MAX, observer
    )


def _refund(sequence, amount_minor, **changed):
    payment = replace(refund_of(_PAYMENT, bytes([sequence]) * 16, amount_minor), **changed)
    return replace(_DECISION, sequence=sequence, transaction=payment)


def _log(*transactions, at_us=0):
    """Return the evidence that these transactions have committed, in this order and at this time."""
    decisions = [Decision(number, 1, each, *_COMMIT, at_us, at_us) for number, each in enumerate(transactions, 1)]
    return {"decisions": decisions}


def _charge(number, amount_minor):
    return mandates.charge_of(_GRANT, bytes([number]) * 16, amount_minor, 0)


_REQUEST = replace(
    Transaction(_ID, "bob", "ICICI", "bob", "ICICI", 100, "INR", "", Kind.REQUEST, expires_at_us=5),
    request_terms=RequestTerms(b""),
    mandate_terms=MandateTerms(60, 100, Period.DAY, "UTC"),
)
_GRANT = payment_requests.approval_of(_REQUEST, _ID, ("alice", "HDFC"), 0)
_REVOCATION = mandates.revocation_of(_GRANT, "alice", 0)
_TERMINATION = mandates.termination_of(_REVOCATION, 0)
_TERMINATED = _ledger(replace(_DEBIT, kind=Kind.TERMINATION, mandate=_GRANT.key))
_TOO_MUCH = replace(_CREDIT, amount_minor=999)
_BROKEN = [
    ("i1_money_is_conserved", {"ICICI": _ledger(_TOO_MUCH)}),
    ("i2_banks_apply_the_decisions", {"decisions": ()}),
    ("i2_banks_apply_the_decisions", {"ICICI": _ledger(replace(_CREDIT, outcome=Outcome.DECLINED))}),
    ("i3_decisions_are_immutable", {"decisions": ()}),
    ("i3_decisions_are_immutable", {"decisions": (replace(_DECISION, outcome=Outcome.DECLINED),)}),
    ("i4_votes_are_durable", {"yes": {("SBI", _DEBIT.attempt)}}),
    ("i5_balances_stay_within_their_limits", {"HDFC": _ledger(wrong={"alice": -301})}),
    ("i5_balances_stay_within_their_limits", {"HDFC": _ledger(wrong={"alice": BALANCE_MAX})}),
    ("i8_reported_outcomes_are_durable", {"decisions": ()}),
    ("i9_accounts_match_the_journal", {"HDFC": _ledger(_DEBIT, wrong={"alice": 1})}),
    ("i9_journals_are_append_only", {"journals": {"SBI": [*_OPENING, _CREDIT]}}),
    ("i9_journals_are_append_only", {"HDFC": _ledger(replace(_DEBIT, at_us=-1))}),
    ("i9_entries_name_both_sides", {"ICICI": _ledger(_TOO_MUCH)}),
    ("i9_entries_name_both_sides", {"ICICI": _ledger(replace(_CREDIT, currency="USD"))}),
    ("i9_journals_are_append_only", {"HDFC": _ledger(replace(_DEBIT, sequence=6))}),
    ("i9_entries_date_their_holds", {"HDFC": _ledger(replace(_DEBIT, held_at_us=1))}),
    ("i10_every_commit_is_posted", {"ICICI": _ledger()}),
    ("i11_no_hold_remains", {"HDFC": _ledger(_DEBIT, holds=[_HOLD])}),
    ("i12_the_outbox_matches_the_gateway", {"state": None}),
    ("i12_the_outbox_matches_the_gateway", {"state": OutboxState.DECLINED}),
    ("i12_the_outbox_matches_the_gateway", {"ended": {_ITEM: OutboxState.DECLINED}}),
    ("i12_every_item_ends", {"state": OutboxState.UNKNOWN}),
    ("i19_follow_ons_fit_their_originals", {"decisions": (_DECISION, _refund(2, 60), _refund(3, 60))}),
    ("i19_follow_ons_fit_their_originals", {"decisions": (_DECISION, _refund(2, 99, is_remainder=True))}),
    ("i20_accounts_follow_their_entries", {"HDFC": _ledger(_DEBIT, reserved_minor=1)}),
    ("i22_windows_add_up", {"windows": [Window(1, 0, 1, {}, 0)]}),
    ("i24_accounts_exist_once_opened", {"SBI": _ledger(wrong={"erin": 0})}),
    ("i24_accounts_exist_once_opened", {"ICICI": _ledger(replace(_CREDIT, kind=Kind.OPEN))}),
    ("i25_requests_end_at_most_once", _log(_REQUEST, _GRANT, payment_requests.cancellation_of(_REQUEST, 0))),
    ("i25_requests_end_at_most_once", _log(_REQUEST, replace(_GRANT, amount_minor=99))),
    ("i25_requests_end_at_most_once", _log(_REQUEST, _GRANT, at_us=5)),
    ("i25_requests_end_at_most_once", _log(_REQUEST, payment_requests.request_expiry_of(_REQUEST, 4), at_us=4)),
    ("i25_every_request_ends", _log(_REQUEST)),
    ("i26_charges_fit_their_mandates", _log(_GRANT, _charge(2, 61))),
    ("i26_charges_fit_their_mandates", _log(_GRANT, _charge(2, 60), _charge(3, 41))),
    ("i26_charges_fit_their_mandates", _log(_GRANT, replace(_charge(2, 1), other_initiator="carol"))),
    ("i26_charges_fit_their_mandates", _log(_GRANT, _REVOCATION, _charge(2, 1))),
    ("i26_charges_fit_their_mandates", _log(_GRANT, _TERMINATION)),
    ("i38_no_group_is_split", _log(replace(_PAYMENT, payment_id=first_leg_id(_ID)))),
    ("i26_every_revocation_reaches_its_banks", {**_log(_GRANT, _REVOCATION), "HDFC": _TERMINATED}),
]


def test_valid_evidence_passes():
    for invariant in (*SAFETY, *LIVENESS):
        invariant(_gather())


def test_a_mandate_that_is_used_as_its_terms_allow_passes():
    log = _log(_REQUEST, _GRANT, _charge(2, 60), _charge(3, 40), _REVOCATION, _TERMINATION)
    for invariant in (*SAFETY, *LIVENESS):
        if invariant.__name__.startswith(("i25", "i26")):
            invariant(_gather(**log, HDFC=_TERMINATED, ICICI=_TERMINATED))


@pytest.mark.parametrize(("name", "changed"), _BROKEN)
def test_an_invariant_fails_for_evidence_that_violates_it(name, changed):
    with pytest.raises(Violation, match=name.partition("_")[0].upper()):
        getattr(invariants, name)(_gather(**changed))


def test_every_invariant_has_a_case_that_violates_it():
    assert {invariant.__name__ for invariant in (*SAFETY, *LIVENESS)} == {name for name, _ in _BROKEN}
