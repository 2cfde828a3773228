"""An entry marks a payout only if it proves that the payout was sent or returned, and anything else is loud."""

import pytest
from msgspec.structs import replace

from nodes.core.closed_loop.bank_transfers import State, StatementEntry, transfer_of
from nodes.core.closed_loop.bank_transfers import state_of as entry_state_of
from nodes.core.closed_loop.payout_entries import Run, match_payouts, may_concern_payouts
from nodes.core.closed_loop.payouts import Payout, PayoutResolution, state_of

RUN = Run("run", "MESSAGE1", "2027-01-05", "2027-03-06")
PUT_BACK = {"resolution": PayoutResolution.PUT_BACK}
SENT, RETURNED, DIVERTED, TWICE, MISMATCH = (state for state in State if state.name.startswith("PAYOUT_"))


def payout(name, amount_minor, run_id=RUN.id):
    return Payout(name, run_id, name, "UNI", amount_minor, 1, iban=f"IBAN-{name}", withdrawal_id=name)


def debit(amount_minor, name="", day="2027-01-06", **fields):
    return StatementEntry(day, amount_minor, "EUR", is_credit=False, text="Anna", payout_reference=name, **fields)


def credit(amount_minor, name="", **fields):
    return replace(debit(amount_minor, name, **{"is_return": True} | fields), is_credit=True)


class Account:
    """The payouts a, b and c of 10, 20 and 20, and the recorded entries."""

    def __init__(self, **changes):
        self.runs, self.transfers, self.entries = [RUN], {}, {}
        self.payouts = {it.id: it for it in (payout("a", 10), payout("b", 20), payout("c", 20))}
        self.change(**changes)

    def change(self, **changes):
        self.payouts |= {name: replace(self.payouts[name], **fields) for name, fields in changes.items()}

    def match(self, *new):
        """Add entries, and return the states of all entries. A second match must change nothing."""
        for entry in new:
            self.entries[key := str(len(self.entries))] = entry
            self.transfers[key] = replace(transfer_of(entry, "OURS", "UNI", "EUR"), id=key)
        self._match(self.entries if new else {})
        assert self._match(self.entries if new else {}) == self._match({}) == ([], [])
        return [entry_state_of(transfer, None) for transfer in self.transfers.values()]

    def _match(self, entries):
        references = {key: transfer.payout_reference for key, transfer in self.transfers.items()}
        wanted = [it for it in self.transfers.values() if may_concern_payouts(it, entries.get(it.id))]
        transfers, payouts = match_payouts(wanted, entries, self.runs, self.payouts, references)
        self.transfers |= {it.id: it for it in transfers}
        self.payouts |= {it.id: it for it in payouts}
        return transfers, payouts

    @property
    def states(self):
        return " ".join(state_of(payout).name for payout in self.payouts.values())


@pytest.mark.parametrize(
    ("entries", "found", "states"),
    [
        ([debit(10, "a")], [SENT], "SENT OPEN OPEN"),
        ([debit(10, "a", counterparty_iban="IBAN-a")], [SENT], "SENT OPEN OPEN"),
        ([debit(10, "a", counterparty_iban="THIEF")], [DIVERTED], "OPEN OPEN OPEN"),
        ([debit(11, "a")], [MISMATCH], "OPEN OPEN OPEN"),
        ([debit(10, "unknown")], [MISMATCH], "OPEN OPEN OPEN"),
        ([debit(10, "a"), debit(10, "a")], [SENT, TWICE], "SENT OPEN OPEN"),
        ([debit(50, file_ids="MESSAGE1")], [SENT], "SENT SENT SENT"),
        ([debit(40, file_ids="MESSAGE1"), debit(10, "a")], [SENT, SENT], "SENT SENT SENT"),
        ([debit(49, file_ids="MESSAGE1")], [MISMATCH], "OPEN OPEN OPEN"),
        ([debit(50, file_ids="MESSAGE1")] * 2, [SENT, TWICE], "SENT SENT SENT"),
        ([debit(50)], [SENT], "SENT SENT SENT"),
        ([debit(50)] * 2, [SENT, TWICE], "SENT SENT SENT"),
        ([debit(50, day="2027-01-04")], [State.DEBIT], "OPEN OPEN OPEN"),
        ([debit(50, counterparty_iban="LANDLORD")], [State.DEBIT], "OPEN OPEN OPEN"),
        ([debit(20, "b"), debit(20, "c"), debit(10)], [SENT, SENT, State.DEBIT], "OPEN SENT SENT"),
        ([debit(10, "a"), credit(7, "a")], [SENT, RETURNED], "RETURNED OPEN OPEN"),
        ([debit(50), credit(10, "a", is_return=False)], [SENT, RETURNED], "RETURNED SENT SENT"),
        ([debit(50), credit(9, "a", is_return=False)], [SENT, MISMATCH], "SENT SENT SENT"),
        ([debit(50), credit(11, "a")], [SENT, MISMATCH], "SENT SENT SENT"),
        ([debit(50), credit(10, "a"), credit(10, "a")], [SENT, RETURNED, MISMATCH], "RETURNED SENT SENT"),
        ([debit(50), credit(10)], [SENT, RETURNED], "RETURNED SENT SENT"),
        ([debit(50), credit(20)], [SENT, State.REVERSAL], "SENT SENT SENT"),
        ([debit(50), credit(20, counterparty_iban="IBAN-c")], [SENT, RETURNED], "SENT SENT RETURNED"),
        ([debit(50), credit(17, counterparty_iban="IBAN-c")], [SENT, State.REVERSAL], "SENT SENT SENT"),
        ([debit(50), credit(4, "a")], [SENT, MISMATCH], "SENT SENT SENT"),
        ([debit(50), credit(10, counterparty_iban="OTHER")], [SENT, State.REVERSAL], "SENT SENT SENT"),
        ([debit(50), credit(50, file_ids="MESSAGE1")], [SENT, RETURNED], "RETURNED RETURNED RETURNED"),
    ],
)
def test_each_entry_gets_the_state_of_the_table_in_one_upload_or_in_several(entries, found, states):
    together, apart = Account(), Account()
    assert (together.match(*entries), together.states) == (found, states)
    for entry in entries:
        apart.match(entry)
    assert (apart.match(), apart.states) == (found, states)
    for transfer in together.transfers.values():
        assert not (transfer.payout_state and transfer.text)
        assert not transfer.payout_state or transfer.is_open == (transfer.payout_state != SENT)


@pytest.mark.parametrize("fields", [PUT_BACK, {"resolution": PayoutResolution.PAID_BY_HAND}, {"replaced_by": "d"}])
@pytest.mark.parametrize("entry", [debit(10, "a"), debit(50), debit(50, file_ids="MESSAGE1")])
def test_a_debit_for_a_resolved_payout_is_loud_until_that_payout_comes_back(fields, entry):
    account = Account(a=fields)
    assert account.match(entry) == [TWICE]
    assert not account.payouts["a"].sent_date
    is_by_hand = fields.get("resolution") is PayoutResolution.PAID_BY_HAND
    assert account.match(credit(10, "a")) == ([TWICE, MISMATCH] if is_by_hand else [SENT, RETURNED])


@pytest.mark.parametrize("file_ids", ["", "MESSAGE1"])
def test_the_debit_for_the_rest_of_a_file_matches_once_the_rejected_payout_is_resolved(file_ids):
    account = Account()
    account.match(debit(40, file_ids=file_ids))
    account.change(a=PUT_BACK)
    assert (account.match(), account.states) == ([SENT], "PUT_BACK SENT SENT")


def test_a_debit_without_a_name_marks_neither_of_two_equal_runs_nor_one_that_was_never_downloaded():
    account = Account()
    account.runs.append(RUN._replace(id="other", message_id="MESSAGE2"))
    account.payouts["d"] = payout("d", 50, "other")
    assert account.match(debit(50)) == [State.DEBIT]
    account.runs[0] = RUN._replace(last_date="")
    assert (account.match(), account.states) == ([SENT], "OPEN OPEN OPEN SENT")


@pytest.mark.parametrize(("fee_minor", "found"), [(5_000, RETURNED), (5_001, MISMATCH)])
def test_the_fee_for_a_return_does_not_grow_with_the_payout(fee_minor, found):
    assert Account(a={"amount_minor": 10**6}).match(credit(10**6 - fee_minor, "a")) == [found]


def test_a_payout_in_doubt_keeps_the_evidence_and_stays_in_doubt():
    account = Account(a={"is_in_doubt": True, "withdrawal_id": ""})
    assert (account.match(debit(50)), account.states) == ([SENT], "IN_DOUBT SENT SENT")
    assert account.payouts["a"].sent_date == "2027-01-06"


def test_a_mark_whose_entry_is_lost_is_not_taken_for_a_first_debit():
    assert Account(a={"sent_date": "2027-01-06", "sent_entry_id": "lost"}).match(debit(10, "a")) == [SENT]


def test_a_later_export_that_shows_another_iban_takes_the_mark_back_for_good():
    account = Account()
    account.match(debit(10, "a"))
    for iban in "THIEF", "IBAN-a":
        account.entries["0"] = debit(10, "a", counterparty_iban=iban)
        assert (account.match(debit(1))[0], account.states) == (DIVERTED, "OPEN OPEN OPEN")


@pytest.mark.parametrize(("outcome", "found", "state"), [(PUT_BACK, TWICE, "PUT_BACK"), ({}, SENT, "SENT")])
def test_a_debit_during_a_resolution_is_loud_unless_it_has_stopped_that_resolution(outcome, found, state):
    account = Account(a={"pending_resolution": PayoutResolution.PUT_BACK})
    assert (account.match(debit(10, "a")), account.states) == ([TWICE], "SENT OPEN OPEN")
    account.change(a=outcome | {"pending_resolution": PayoutResolution.NONE})
    assert (account.match(), account.states) == ([found], f"{state} OPEN OPEN")
    assert bool(account.payouts["a"].sent_date) == (found is SENT)
