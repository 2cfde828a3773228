"""Which entries of overlapping statements are the same transfer."""

import pytest
from msgspec.structs import replace

from nodes.core.closed_loop.bank_transfers import (
    State,
    Statement,
    StatementEntry,
    find_reversed,
    identify,
    state_of,
)
from nodes.core.closed_loop.top_up import reference_of

IBAN = "DE89370400440532013000"
ANNA, BEN, CARL = (reference_of(f"{name}@UNI") for name in ("anna", "ben", "carl"))


def entry(text, amount_minor=20, bank_reference="", day=5, **fields):
    return StatementEntry(
        f"2027-01-{day:02}", amount_minor, "EUR", bank_reference=bank_reference, text=text, **fields
    )


def reversal(text, **fields):
    return entry(text, is_credit=False, is_reversal=True, **fields)


def import_all(*statements):
    """Return a letter for each entry of the last one: New, Known, Duplicate (possibly), Reversed, or a dash."""
    recorded = {}
    for entries in statements:
        statement = Statement(IBAN, "UNI", "EUR", entries)
        transfers, letters = identify(statement, recorded.values()), ""
        taken_back = find_reversed(statement, transfers, recorded.values())
        transfers = [it and replace(it, is_reversed=it.is_reversed or it.id in taken_back) for it in transfers]
        for transfer in transfers:
            if transfer is None or transfer.id in recorded:
                letters += "K" if transfer else "-"
            else:
                letters += (
                    "D"
                    if transfer.is_possible_duplicate
                    else "R"
                    if state_of(transfer, None) is State.REVERSED
                    else "N"
                )
        ids = [transfer.id for transfer in transfers if transfer]
        assert len(set(ids)) == len(ids)
        recorded |= {transfer.id: transfer for transfer in transfers if transfer}
    return letters


A, B, C = entry(ANNA), entry(BEN, 30), entry(CARL, 45)
A1, A2, B1 = entry(ANNA, 20, "1"), entry(ANNA, 20, "2"), entry(BEN, 30, "1")
BATCH = entry("2 transfers", 50, "1")
CASES = {
    "two equal transfers on a day": ([[A, A]], "NN"),
    "an overlapping export": ([[entry(ANNA, day=4), A, A], [A, A, entry(ANNA, day=6)]], "KKN"),
    "another order": ([[A, B, A], [B, A, A]], "KKK"),
    "the rest of a day that had ended early": ([[A], [A, B, A]], "KNN"),
    "a day that ends early, after the whole day": ([[A, B, A], [A]], "K"),
    "a repeated bank reference": ([[A1, B1], [A1, B1, A1]], "KKN"),
    "text that is split and written differently": ([[A], [entry(f"{ANNA[:7]} {ANNA[7:]}".lower())]], "K"),
    "a bank reference that is lost": ([[A1, A2], [A, A, A]], "KKN"),
    "a bank reference that is gained": ([[A], [A1, A2]], "KN"),
    "alternating formats": ([[A1], [A, A], [A1, A2]], "KK"),
    "a placeholder for the bank reference": ([[A], [entry(ANNA, 20, "NOTPROVIDED")]], "K"),
    "more text under the same references": ([[A1], [entry(f"{ANNA} lunch", 20, "1")]], "K"),
    "more text without a bank reference": ([[A, B], [entry(f"{ANNA} lunch"), B, C]], "DKN"),
    "another bank reference": ([[A1], [A2]], "D"),
    "text that is gained": ([[entry("")], [A]], "D"),
    "text that is lost": ([[A], [entry("")]], "D"),
    "a batch that is broken down later": ([[BATCH], [C, A, B]], "NDD"),
    "a batch that showed one member's text": ([[entry(ANNA, 50, "1")], [A1, B1]], "DD"),
    "a batch that is no longer broken down": ([[A, B], [BATCH]], "D"),
    "other members later on the same day": ([[A], [entry(BEN), C]], "NN"),
    "a transfer whose reference a forger had replaced": ([[entry(BEN, 20, "1")], [A1]], "D"),
    "a reversal that has the bank reference of an earlier credit": (
        [[A1], [reversal(ANNA, bank_reference="1", day=6), entry(ANNA, 20, "2", day=6)]],
        "NN",
    ),
    "an equal transfer later on the same day": ([[A, B], [A, C]], "DN"),
    "the whole day after its two halves": ([[A, B], [A, C], [A, B, A, C]], "KKKK"),
    "an overlap that begins during the day": ([[C, A, B], [A, B, entry(CARL, 7)]], "KKN"),
    "an overlap that a bank reference confirms": ([[B, A1], [A1, C]], "KN"),
    "a pending entry that is booked later": ([[replace(A, is_booked=False)], [A]], "N"),
    "entries that never count": (
        [[replace(A, is_booked=False), replace(A, is_credit=False)]],
        "--",
    ),
    "a credit and its reversal": ([[A, entry(BEN), reversal(ANNA, day=6)]], "RNN"),
    "a credit and its return": ([[A, entry(ANNA, is_credit=False, is_return=True)]], "RN"),
    "a return that another export marks as a reversal": (
        [[entry(ANNA, is_credit=False, is_return=True)], [reversal(ANNA)]],
        "K",
    ),
    "a returned payout that was recorded as a credit": ([[A1], [replace(A, is_return=True)]], "K"),
    "a returned payout that another export does not mark": ([[replace(A1, is_return=True)], [A]], "K"),
    "a credit that is imported after its reversal": ([[reversal(ANNA, day=6)], [A]], "R"),
    "the same amount in another currency": ([[A], [replace(A, currency="USD")]], "N"),
    "a reversal that names only the payer": (
        [[entry(ANNA, counterparty="Anna"), entry(BEN, counterparty="Ben"), reversal("", counterparty="ANNA")]],
        "RNN",
    ),
    "a credit that is sent again after its reversal": ([[A, reversal(ANNA), entry(ANNA, day=6)]], "RNN"),
    "a reversal that has already held a credit": ([[A, reversal(ANNA)], [A, reversal(ANNA), A]], "KKN"),
}


@pytest.mark.parametrize(("statements", "expected"), CASES.values(), ids=CASES)
def test_a_transfer_is_new_only_if_no_earlier_statement_may_have_contained_it(statements, expected):
    assert import_all(*statements) == expected
    assert set(import_all(*statements, statements[-1])) <= {"K", "-"}, "a repeat finds nothing new"


def test_the_id_of_a_transfer_never_changes():
    [transfer] = identify(Statement(IBAN, "UNI", "EUR", [entry("Straße 1", 20, "Ab 1")]), [])
    assert transfer.row_id == "transfer dc3d1f227e9559ce2a3fc41f4fc950f4"


@pytest.mark.parametrize("is_reversal", [False, True])
@pytest.mark.parametrize("is_recorded", [False, True])
def test_a_credit_that_is_marked_as_a_return_keeps_its_id_and_is_no_top_up(is_reversal, is_recorded):
    unmarked = Statement(IBAN, "UNI", "EUR", [replace(A, is_reversal=is_reversal)] * 2)
    earlier = identify(unmarked, [])
    marked = replace(unmarked, entries=[replace(unmarked.entries[0], is_return=True), unmarked.entries[1]])
    transfers = identify(marked, earlier if is_recorded else [])
    assert [transfer.id for transfer in transfers] == [transfer.id for transfer in earlier]
    assert state_of(transfers[0], None) is State.REVERSAL


def test_a_text_with_the_references_of_two_members_names_neither():
    [transfer] = identify(Statement(IBAN, "UNI", "EUR", [entry(f"{ANNA} {BEN}")]), [])
    assert (transfer.reference, state_of(transfer, None)) == ("", State.UNMATCHED)
