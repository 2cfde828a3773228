"""An import must lead from the recorded balance to the statement's closing balance."""

import random
from collections import Counter

import pytest
from msgspec.structs import replace

from nodes.core.closed_loop.bank_transfers import (
    Disposition,
    State,
    StatementEntry,
    derive_legacy_records,
    find_reversed,
    number_entries,
    transfer_of,
)
from nodes.core.closed_loop.statements import CorrectionOrder, Part, Recorded, RefusalCode, Statement, plan_import

OWNER = "DE89370400440532013000", "UNI", "EUR"
TODAY = "2027-01-20"


def entry(reference, amount_minor=20, day=5, **fields):
    usual = {"currency": "EUR", "is_credit": amount_minor > 0, "reference": reference}
    return StatementEntry(f"2027-01-{day:02}", abs(amount_minor), **usual | fields)


def total(entries):
    booked = (it for it in entries if it.is_booked and it.currency == "EUR")
    return sum(it.amount_minor if it.is_credit else -it.amount_minor for it in booked)


def part(opening_minor, *entries, **fields):
    return replace(Part("file", entries, opening_minor, (opening_minor or 0) + total(entries)), **fields)


class Account:
    def __init__(self, *legacy):
        self.account, self.corrections = None, {}
        self.rows = {row.id: row for row in derive_legacy_records(legacy, *OWNER)}
        self.last_legacy_date = max((it.booking_date for it in legacy), default="")

    def plan(self, *parts, difference_minor=None):
        recorded = Recorded(self.account, self.rows.values(), self.corrections.values(), self.last_legacy_date)
        order = None if difference_minor is None else CorrectionOrder(difference_minor, "why")
        return plan_import(Statement(*OWNER, parts), recorded, TODAY, order)

    def upload(self, *parts, difference_minor=None):
        """Return the refusal, or a letter for each entry: New, Known, Doubtful, or the initial of its state."""
        plan = self.plan(*parts, difference_minor=difference_minor)
        if plan.refusal:
            return f"{plan.refusal.code.name} {plan.refusal.difference_minor}"
        letters = ""
        for found in plan.transfers:
            if isinstance(found, State):
                letters += found.name[0]
            else:
                letters += "K" if found.id in self.rows else "D" if found.is_possible_duplicate else "N"
                self.rows[found.id] = found
        self.account = plan.account
        self.corrections |= {correction.id: correction for correction in plan.corrections}
        if self.account:
            counted_minor = sum(row.signed_minor for row in self.rows.values() if row.is_counted)
            assert self.account.balance_minor == self.account.opening_minor + counted_minor + sum(self.unfilled())
        return letters

    def unfilled(self):
        return [correction.amount_minor for correction in self.corrections.values() if not correction.is_filled]


A, B, C = entry("anna"), entry("ben", 30), entry("carl", 45)
A6, B7, C8, FEE = entry("anna", day=6), entry("ben", 30, 7), entry("carl", 45, 8), entry("", -20)
FIRST = part(0, A)
CASES = {
    "two equal transfers": ([part(0, A, A)], "NN"),
    "the next day": ([FIRST, part(20, A6)], "N"),
    "an overlap in another order": ([part(0, A, B), part(0, A6, B, A, A)], "NKKN"),
    "other words": ([FIRST, part(0, replace(A, text="x", bank_reference="1", counterparty="A"), B)], "KN"),
    "the rest of a day": ([FIRST, part(20, B)], "N"),
    "an overlap from mid-day": ([part(0, A, B), part(20, B, C)], "KN"),
    "a mid-day start that repeats an entry": ([FIRST, part(20, A)], "MAY_REPEAT_ENTRY 20"),
    "a mid-day start whose repeats cancel out": ([part(0, A, FEE), part(0, A, FEE, B)], "MAY_REPEAT_ENTRY 0"),
    "the same from the day before": ([part(0, A, FEE), part(0, A, FEE, B, opening_date="2027-01-04")], "KKN"),
    "a skipped day": ([FIRST, part(40, B7)], "DOES_NOT_CONTINUE 20"),
    "a skipped day before an empty one": ([FIRST, part(40, closing_date="2027-01-07")], "DOES_NOT_CONTINUE 20"),
    "an edited amount": ([FIRST, part(20, entry("ben", 200, 6), closing_minor=40)], "DOES_NOT_ADD_UP -180"),
    "a swapped reference": ([FIRST, part(0, entry("ben"))], "DOES_NOT_CONTINUE -20"),
    "a moved date": ([FIRST, part(0, A6)], "DOES_NOT_CONTINUE -20"),
    "an old file": ([part(0, A, B), part(50, A6), FIRST], "K"),
    "an old file with another entry": ([FIRST, part(20, A6), part(0, A, B)], "DOES_NOT_CONTINUE -30"),
    "a gap that adds up to zero": ([FIRST, part(20, A6), part(0, A, entry("ben"), FEE)], "KNN"),
    "a file from before the start": ([part(20, A6), FIRST], "B"),
    "a file across the start": ([part(20, A6), part(0, A, A6, B7)], "BKN"),
    "the morning before a start in mid-day": ([part(20, B), part(0, A, B, A6)], "BKN"),
    "a day that returns to the balance of its start": (
        [part(20, closing_date=A.booking_date), part(0, A, A, FEE)],
        "BBB",
    ),
    "the same from that start": (
        [part(20, closing_date=A.booking_date), part(0, A, A, FEE), part(20, A, FEE)],
        "NN",
    ),
    "a pending and a foreign entry": (
        [part(0, replace(A, is_booked=False), replace(A, currency="USD"), A)],
        "PNN",
    ),
    "no balances": ([FIRST, part(None, A6, closing_minor=None)], "NO_BALANCE 0"),
    "only a closing balance": ([FIRST, part(None, A6, closing_minor=40)], "N"),
    "only a closing balance at the start": ([part(None, A6, closing_minor=40)], "NO_BALANCE 0"),
    "a booking after a long weekend": ([part(0, entry("anna", day=24))], "N"),
    "a start that is ahead": ([part(0, closing_date="2027-01-25"), part(0, entry("anna", day=20))], "N"),
    "the days before a closing date that was ahead": ([part(0, A, closing_date="2027-01-21"), part(20, A6)], "N"),
    "the days before an empty statement that was ahead": (
        [FIRST, part(20, closing_date="2027-01-25"), part(20, A6)],
        "N",
    ),
    "a booking date far ahead": ([part(0, entry("anna", day=26))], "DATE_AHEAD 0"),
    "a closing date far ahead": ([part(0, A, closing_date="2072-01-05")], "DATE_AHEAD 0"),
    "a day before a closing date that was ahead": (
        [part(0, A, closing_date="2027-01-22"), part(20, entry("ben", day=20))],
        "N",
    ),
}


@pytest.mark.parametrize(("parts", "expected"), CASES.values(), ids=CASES)
def test_an_entry_is_new_only_if_the_balance_says_so(parts, expected):
    account = Account()
    assert [account.upload(each) for each in parts][-1] == expected
    before = account.account, dict(account.rows)
    account.upload(parts[-1])
    assert (account.account, account.rows) == before, "a repeat changes nothing"


def test_the_parts_of_an_upload_may_overlap_and_one_bad_part_refuses_all():
    assert Account().upload(FIRST, part(0, A, A6), part(40, B7)) == "NRNN"
    assert Account().upload(FIRST, part(40, B7), part(75, C8)) == "DOES_NOT_CONTINUE 25"


def test_an_upload_lists_the_recorded_entries_of_its_days_that_it_lacks():
    (account := Account()).upload(part(0, A, FEE, A6, B7))
    assert [row.signed_minor for row in account.plan(FIRST, part(0, A6)).missing] == [-20]


CORRECTED = {
    "a skipped day": (part(40, B7), 20, "N"),
    "a known day": (part(25, B, B7), 5, "DN"),
    "a moved date": (part(0, A6, B7, opening_date="2027-01-04"), -20, "DN"),
    "a date that has moved out of the known days": (part(0, A6, B7), -20, "DN"),
    "a skipped fee": (part(15, B7), -5, "N"),
    "a skipped day before a top-up that may have moved": (part(50, entry("anna", day=7)), 30, "D"),
    "a skipped day before a top-up of another amount": (part(50, entry("anna", 21, 7)), 30, "N"),
    "a raised amount": (part(20, entry("ben", 250, 6), B7, closing_minor=75), -225, "DD"),
    "a raised amount after a skipped day": (part(320, entry("ben", 250, 7), closing_minor=345), 75, "D"),
    "a raised amount and no opening balance": (part(None, entry("ben", 250, 6), closing_minor=45), -225, "D"),
    "a lost reference": (part(0, entry(""), B7), 0, "KN"),
    "an edited closing balance": (part(20, B7, closing_minor=51), 1, "N"),
    "no balances": (part(None, A, B, B7, closing_minor=None), 0, "KDN"),
}


@pytest.mark.parametrize(("refused", "difference_minor", "expected"), CORRECTED.values(), ids=CORRECTED)
def test_a_correction_needs_the_exact_difference_credits_no_known_day_and_counts_once(
    refused, difference_minor, expected
):
    (account := Account()).upload(FIRST)
    assert account.upload(refused).endswith(f" {difference_minor}")
    assert account.upload(refused, difference_minor=difference_minor + 1).startswith("WRONG_CORRECTION")
    assert account.upload(refused, difference_minor=difference_minor) == expected
    assert account.upload(part(account.account.balance_minor, C8)) == "N"
    for repeated_minor in difference_minor, None:
        assert set(account.upload(refused, difference_minor=repeated_minor)) == {"K"}
    assert account.unfilled() == [difference_minor]


def test_the_real_statement_repairs_an_edited_one_that_was_corrected():
    account, real = Account(), entry("ben", 25, 6)
    account.upload(FIRST, part(20, entry("ben", 250, 6), closing_minor=45), difference_minor=-225)
    assert account.upload(part(20, real), difference_minor=-25) == "D"
    assert (account.upload(part(0, A, real, B7)), account.account.balance_minor) == ("KKN", 75)


def test_a_closing_date_that_is_ahead_does_not_date_a_correction():
    account = Account()
    account.upload(FIRST, part(20, A6, closing_minor=41, closing_date="2027-01-25"), difference_minor=1)
    assert account.upload(part(41, B7)) == "N"


def test_a_correction_is_refused_if_it_is_needless_or_the_date_is_ahead():
    assert Account().plan(FIRST, difference_minor=0).refusal.code is RefusalCode.WRONG_CORRECTION
    assert (
        Account().plan(part(0, entry("anna", day=30)), difference_minor=0).refusal.code is RefusalCode.DATE_AHEAD
    )


FILLS = {
    "the missing days": ([part(20, A6, B7)], "NN", []),
    "everything": ([part(0, A, A6, B7, C8)], "KNNK", []),
    "one day": ([part(20, A6)], "N", [30]),
    "one day after another": ([part(20, A6), part(40, B7)], "NN", []),
    "only the second day": ([part(40, B7)], "DOES_NOT_CONTINUE -30", [50]),
    "more than was missing": ([part(20, A6, B7, B7)], "DOES_NOT_CONTINUE -80", [50]),
    "a forged credit on the day before": ([part(0, A, entry("ben", 9000))], "DOES_NOT_CONTINUE -9000", [50]),
    "a day that widens the gap": ([part(20, entry("", -5, 6))], "DOES_NOT_CONTINUE 5", [50]),
    "days that only fit together": ([part(20, entry("ben", 90, 6)), part(110, entry("", -40, 7))], "NN", []),
    "a forged credit that the next file hardly offsets": (
        [part(0, A, entry("ben", 9000)), part(9020, entry("", -5, 6))],
        "DOES_NOT_CONTINUE -8995",
        [50],
    ),
}


@pytest.mark.parametrize(("parts", "expected", "unfilled"), FILLS.values(), ids=FILLS)
def test_a_later_download_fills_a_corrected_gap(parts, expected, unfilled):
    account = Account()
    account.upload(FIRST, part(70, C8), difference_minor=50)
    assert (account.upload(*parts), account.unfilled(), account.account.balance_minor) == (expected, unfilled, 115)


def test_a_download_fills_several_gaps_beside_a_correction_that_it_cannot_fill():
    account, later = Account(), [entry("dora", 60, 9), entry("emil", 11, 10), entry("finn", 7, 11)]
    account.upload(part(0, A, entry("forger", 500)))
    account.upload(part(20, A6), difference_minor=-500)
    account.upload(part(70, C8), difference_minor=30)
    account.upload(part(186, later[-1]), difference_minor=71)
    assert account.upload(part(20, A6, B7, C8, *later)) == "KNKNNK"
    assert account.unfilled() == [-500]


def test_a_download_also_fills_two_gaps_that_cancel_each_other():
    account = Account()
    later = [entry("dora", 60, 9), entry("emil", 11, 10), entry("", -60, 11), entry("finn", 7, 12)]
    account.upload(part(0, A, entry("forger", 500)))
    account.upload(part(20, A6), difference_minor=-500)
    account.upload(part(70, C8), difference_minor=30)
    account.upload(part(175, later[1]), difference_minor=60)
    account.upload(part(126, later[3]), difference_minor=-60)
    account.upload(part(20, A6, B7, C8, *later))
    assert account.unfilled() == [-500]


def test_of_two_equal_corrections_a_download_fills_the_one_whose_entry_it_has():
    days = [A, entry("ben", 30, 6), C8, entry("dora", 30, 9), entry("emil", 11, 11)]
    account = Account()
    account.upload(FIRST)
    account.upload(part(50, C8), difference_minor=30)
    account.upload(part(125, days[-1]), difference_minor=30)
    assert account.upload(part(50, *days[2:])) == "KNK"
    assert [it.booking_date for it in account.corrections.values() if not it.is_filled] == [C8.booking_date]


def test_a_gap_is_filled_rather_than_a_later_equal_correction_that_stands_for_no_entry():
    account, last = Account(), entry("emil", 11, 11)
    account.upload(FIRST)
    account.upload(part(50, C8), difference_minor=30)
    account.upload(part(95, entry("forger", -30, 9)))
    account.upload(part(95, last), difference_minor=30)
    assert account.upload(part(20, B7, C8, last)) == "DKK"
    assert [it.booking_date for it in account.corrections.values() if not it.is_filled] == [last.booking_date]


def test_the_days_of_an_earlier_release_are_paired_or_left_to_staff():
    account = Account(entry("anna", day=4), A, entry("", 30))
    assert account.upload(part(20, A, A, B, C, A6)) == "KDKDN"
    assert account.upload(part(0, entry("anna", day=4), entry("ben", day=3))) == "KB"
    assert account.upload(part(20, A, A, B, C, A6, B7)) == "KKKKKN"


def test_the_first_import_after_an_upgrade_skips_no_day_without_a_correction():
    refusal = Account(A).plan(part(40, B7)).refusal
    assert (refusal.code, "2027-01-05" in refusal.message) == (RefusalCode.DOES_NOT_CONTINUE, True)
    assert Account(A).upload(part(20, A6)) == "DOES_NOT_CONTINUE 0"
    assert Account(A).upload(FIRST, part(20, A6)) == "KN"
    assert Account(A).upload(part(40, B7), part(70, C8), difference_minor=0) == "NN"


@pytest.mark.parametrize("seed", range(20))
def test_random_overlapping_downloads_record_each_entry_once(seed):
    rng, account, done = random.Random(seed), Account(), 0
    choices = [("anna", 20), ("anna", 20), ("ben", 20), ("ben", 50), ("", -7)]
    booked = [entry(*rng.choice(choices), day) for day in range(1, 20) for _ in range(rng.randrange(5))]

    def download(start, end):
        entries = [replace(it, text=str(rng.random())) for it in rng.sample(booked[start:end], end - start)]
        return part(total(booked[:start]), *entries)

    while done < len(booked):
        end = min(len(booked), done + rng.randrange(1, 9))
        start = rng.choice([done, rng.randrange(done + 1), rng.randrange(done, end) if done else 0])
        if refusal := account.plan(download(start, end)).refusal:
            if start > done and rng.random() < 0.5:
                account.upload(download(start, end), difference_minor=refusal.difference_minor)
            start = 0
        account.upload(download(start, end))
        done = end
    account.upload(download(0, done))
    recorded = Counter((row.booking_date, row.amount_minor, row.reference) for row in account.rows.values())
    assert recorded == Counter((it.booking_date, it.amount_minor, it.reference) for it in booked)
    assert not any(account.unfilled())


# -- identity -------------------------------------------------------------------

ERIKA, MAX = entry("", counterparty="Erika"), entry("", counterparty="Max")


def records(*entries):
    return number_entries([transfer_of(it, *OWNER) for it in entries], ())


def test_the_id_of_a_transfer_never_changes():
    assert records(A)[0].row_id == "transfer 2c703cfd127377edc4ca8dee43f2c849"
    [legacy] = derive_legacy_records([entry("", text="Straße 1", bank_reference="Ab 1")], *OWNER)
    assert legacy.row_id == "transfer dc3d1f227e9559ce2a3fc41f4fc950f4"


def test_equal_entries_keep_their_ids_in_an_export_with_another_order_and_other_words():
    reworded = replace(MAX, text="SEPA", counterparty="MAX"), replace(ERIKA, bank_reference="1")
    assert [row.id for row in records(ERIKA, MAX)] == [row.id for row in reversed(records(*reworded))]


@pytest.mark.parametrize(("first", "expected"), [(MAX, "NK"), (entry(""), "KD")])
def test_staff_are_not_shown_one_payer_in_place_of_another(first, expected):
    (account := Account()).upload(part(0, first))
    assert account.upload(part(0, ERIKA, MAX)) == expected


def test_a_credit_that_a_later_export_marks_as_a_return_keeps_its_id_and_is_no_top_up():
    (account := Account()).upload(FIRST)
    assert account.upload(part(0, replace(A, is_return=True))) == "K"
    assert [row.is_reversal for row in account.rows.values()] == [True]


# -- reversals ------------------------------------------------------------------

RECALL = entry("anna", -20, 6, is_reversal=True)
SENT_BACK = {"is_open": False, "is_dismissed": True, "disposition": Disposition.SENT_BACK}
REVERSALS = {
    "the same member's credit": ([entry("ben"), A, RECALL], {}, 1),
    "the same payer's credit": ([ERIKA, MAX, entry("", -20, is_return=True, counterparty="ERIKA")], {}, 0),
    "no later credit": ([entry("anna", day=7), RECALL], {}, None),
    "the credit that is not deposited": ([A, A6, RECALL], {"is_open": False}, 1),
    "the credit with its bank reference": (
        [replace(A, bank_reference="1"), A6, replace(RECALL, bank_reference="1")],
        {"is_open": False},
        0,
    ),
    "the credit that staff sent back": ([A, A6, RECALL], SENT_BACK, 0),
    "not one that another debit sent back": ([A, A6, FEE, replace(RECALL, reference="")], SENT_BACK, None),
    "not another member's that staff sent back": ([entry("ben"), A6, RECALL], SENT_BACK, 1),
}


@pytest.mark.parametrize(("entries", "first_fields", "expected"), REVERSALS.values(), ids=REVERSALS)
def test_a_reversal_takes_back(entries, first_fields, expected):
    first, *others = rows = records(*entries)
    pairs = find_reversed([replace(first, **first_fields), *others], [row.id for row in others])
    assert pairs == ({} if expected is None else {rows[-1].id: rows[expected].id})


def test_the_rest_of_a_day_is_not_taken_for_known_entries_whose_references_have_changed():
    account, rest = Account(), part(0, FEE, A)
    account.upload(part(0, FEE, entry("")))
    assert account.upload(rest) == "MAY_REPEAT_ENTRY -20"
    assert account.upload(rest, difference_minor=-20) == "KD"
