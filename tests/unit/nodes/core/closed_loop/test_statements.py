"""An import must lead from the recorded balance to the statement's closing balance."""

import random
from collections import Counter
from datetime import date, timedelta
from itertools import permutations

import pytest
from msgspec.structs import replace

from nodes.core.closed_loop.bank_transfers import (
    Disposition,
    State,
    StatementEntry,
    derive_text_keyed_records,
    find_reversed,
    number_entries,
    transfer_of,
)
from nodes.core.closed_loop.statement_parts import Part, Statement
from nodes.core.closed_loop.statement_refusals import CorrectionOrder, RefusalCode
from nodes.core.closed_loop.statements import Recorded, plan_import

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
    def __init__(self, *text_keyed):
        self.account, self.corrections = None, {}
        self.rows = {row.id: row for row in derive_text_keyed_records(text_keyed, *OWNER)}
        self.last_text_keyed_date = max((it.booking_date for it in text_keyed), default="")

    def plan(self, *parts, difference_minor=None):
        recorded = Recorded(self.account, self.rows.values(), self.corrections.values(), self.last_text_keyed_date)
        order = None if difference_minor is None else CorrectionOrder(difference_minor, "why")
        return plan_import(Statement(*OWNER, parts), recorded, TODAY, order)

    def upload(self, *parts, difference_minor=None):
        """Return the refusal, or a letter for each entry: New, Known, Doubtful, Listed, or its state's initial."""
        plan = self.plan(*parts, difference_minor=difference_minor)
        if plan.refusal:
            return f"{plan.refusal.code.name} {plan.refusal.difference_minor}"
        letters = ""
        for found in plan.transfers:
            if isinstance(found, State):
                letters += found.name[0]
                continue
            marks = {"K": found.id in self.rows, "D": found.is_possible_duplicate, "L": found.is_listed, "N": True}
            letters += next(letter for letter, applies in marks.items() if applies)
            self.rows[found.id] = found
        self.rows |= {row.id: row for row in plan.regrouped}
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
    "a top-up that has moved together with a fee": (
        [part(0, A, FEE), part(0, A6, entry("", -20, 6), B7, opening_date="2027-01-04")],
        "DNN",
    ),
    "a file from before the start": ([part(20, A6), part(0, A, entry(""), FEE)], "DBB"),
    "a recall from before the start": ([part(0, A6), part(0, A, entry("", -20, is_reversal=True))], "DN"),
    "a file across the start": ([part(20, A6), part(0, A, A6, B7)], "DKN"),
    "the morning before a start in mid-day": ([part(20, B), part(0, A, B, A6)], "DKN"),
    "a day that returns to the balance of its start": (
        [part(20, closing_date=A.booking_date), part(0, A, A, FEE)],
        "DDB",
    ),
    "the same from that start": (
        [part(20, closing_date=A.booking_date), part(0, A, A, FEE), part(20, A, FEE)],
        "KN",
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
    "a skipped day": (part(40, B7), 20, "L"),
    "a known day": (part(25, B, B7), 5, "LL"),
    "a moved date": (part(0, A6, B7, opening_date="2027-01-04"), -20, "DL"),
    "a date that has moved out of the known days": (part(0, A6, B7), -20, "DL"),
    "a skipped fee": (part(15, B7), -5, "L"),
    "a skipped day before a top-up that may have moved": (part(50, entry("anna", day=7)), 30, "D"),
    "a skipped day before a top-up of another amount": (part(50, entry("anna", 21, 7)), 30, "L"),
    "a raised amount": (part(20, entry("ben", 250, 6), B7, closing_minor=75), -225, "LL"),
    "a raised amount after a skipped day": (part(320, entry("ben", 250, 7), closing_minor=345), 75, "L"),
    "a raised amount and no opening balance": (part(None, entry("ben", 250, 6), closing_minor=45), -225, "L"),
    "a lost reference": (part(0, entry(""), B7), -20, "LL"),
    "an edited closing balance": (part(20, B7, closing_minor=51), 1, "L"),
    "no balances": (part(None, A, B, B7, closing_minor=None), 0, "KLL"),
}


@pytest.mark.parametrize(("refused", "difference_minor", "expected"), CORRECTED.values(), ids=CORRECTED)
def test_a_correction_needs_the_exact_difference_credits_nobody_and_counts_once(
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


@pytest.mark.parametrize("days", [1, 7, 10, 14])
@pytest.mark.parametrize("fields", [{}, {"bank_reference": "another"}])
def test_an_entry_is_not_credited_again_however_far_it_has_moved(days, fields):
    account, moved = Account(), entry("anna", day=5 + days, **fields)
    account.upload(part(0, replace(A, bank_reference="first")))
    assert account.upload(part(0, moved), difference_minor=-20) in ("D", "L")
    assert account.upload(part(0, moved, entry("ben", day=20), opening_date="2027-01-01")) == "KN"
    assert [row.is_listed for row in account.rows.values()] == [False, True, False]


def test_a_corrected_upload_does_not_even_credit_the_files_that_fit():
    files = FIRST, part(50, B7), part(80, C8)
    assert Account().upload(*files, difference_minor=30) == "LLL"


def test_the_real_statement_repairs_an_edited_one_that_was_corrected():
    account, real = Account(), entry("ben", 25, 6)
    account.upload(FIRST, part(20, entry("ben", 250, 6), closing_minor=45), difference_minor=-225)
    assert account.upload(part(20, real), difference_minor=-25) == "L"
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
    assert account.upload(part(20, B7, C8, last)) == "NKK"
    assert [it.booking_date for it in account.corrections.values() if not it.is_filled] == [last.booking_date]


def test_the_days_of_an_earlier_release_are_paired_or_left_to_staff():
    account = Account(entry("anna", day=4), A, entry("", 30))
    assert account.upload(part(20, A, A, B, C, A6)) == "KDKDN"
    assert account.upload(part(0, entry("anna", day=4), entry("ben", day=3))) == "KD"
    assert account.upload(part(20, A, A, B, C, A6, B7)) == "KKKKKN"


def test_the_first_import_after_an_upgrade_skips_no_day_without_a_correction():
    refusal = Account(A).plan(part(40, B7)).refusal
    assert (refusal.code, "2027-01-05" in refusal.message) == (RefusalCode.DOES_NOT_CONTINUE, True)
    assert Account(A).upload(part(20, A6)) == "DOES_NOT_CONTINUE 0"
    assert Account(A).upload(FIRST, part(20, A6)) == "KN"
    assert Account(A).upload(part(40, B7), part(70, C8), difference_minor=0) == "LL"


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


@pytest.mark.parametrize("order", [*permutations(range(3))], ids=str)
def test_daily_files_in_any_order_record_each_top_up_and_credit_only_those_since_the_start(order):
    account, files = Account(), [FIRST, part(20, A6), part(40, B7)]
    for number in order * 2:
        account.upload(files[number])
    rows = sorted(account.rows.values(), key=lambda row: row.booking_date)
    expected = [(number >= order[0], number < order[0]) for number in range(3)]
    assert [(row.is_counted, row.is_possible_duplicate) for row in rows] == expected
    assert account.account.balance_minor == 70


def test_an_entry_from_before_a_start_in_mid_day_does_not_take_the_place_of_an_equal_counted_one():
    account, morning, afternoon = Account(), replace(A, bank_reference="1"), replace(A, bank_reference="2")
    account.upload(part(20, A, B))
    assert account.upload(part(0, morning, afternoon, B)) == "KDK"
    assert account.upload(part(20, afternoon, B, C8)) == "KKN"


# -- skipped days ---------------------------------------------------------------


def daily(day, number=0, *entries, opening_minor=0, **fields):
    """Return the statement of one day, which is in January 2027 if it is a number. The 4th is a Monday."""
    day = day if isinstance(day, str) else f"2027-01-{day:02}"
    dates = {"opening_date": day, "closing_date": day}
    return part(opening_minor, *entries, sequence_number=number, **dates | fields)


REFUSED, PERHAPS = "refused", "perhaps"
SKIPS = {
    "the next day": ([daily(4, 70), daily(5, 71)], None),
    "a weekend": ([daily(8, 70), daily(11, 71)], None),
    "a weekend without numbers": ([daily(8), daily(11)], None),
    "a weekend whose last day dates the balance": (
        [daily(8), daily(11, previous_closing_date="2027-01-10")],
        None,
    ),
    "days without entries": ([daily(4, 70), daily(14, 71, previous_closing_date="2027-01-13")], None),
    "days without entries or numbers": ([daily(4), daily(14, opening_date="2027-01-04")], None),
    "a period that begins without entries": (
        [daily(4, 70), daily(7, 72, opening_date="2027-01-05", from_date="2027-01-05")],
        None,
    ),
    "a week that begins without entries": ([daily(4), daily(8, opening_date="2027-01-05")], None),
    "a balance with the date of a missing Friday": (
        [daily(7), daily(11, opening_date="2027-01-08")],
        (PERHAPS, "2027-01-08", "2027-01-08"),
    ),
    "an overlap with any number": ([daily(4, 70), daily(7, 99, opening_date="2027-01-01")], None),
    "a number that never changes": ([daily(8, 1), daily(11, 1)], None),
    "a report before its day's statement": ([daily(4, 70), daily(5), daily(5, 71), daily(7, 72)], None),
    "a report before the previous statement": ([daily(4, 70), daily(5), daily(6), daily(5, 71)], None),
    "an old file in between": ([daily(4, 70), daily(5, 71), daily(4, 70), daily(7, 72)], None),
    "a new year": ([daily("2025-12-31", 250), daily("2026-01-01", 1)], None),
    "a new year's holiday": (
        [daily("2025-12-31", 250), daily("2026-01-02", 1, previous_closing_date="2026-01-01")],
        (PERHAPS, "2026-01-01", "2026-01-01"),
    ),
    "a new year without a restart": ([daily("2026-12-31", 250), daily(4, 251)], None),
    "a weekday without numbers": ([daily(4), daily(6)], (PERHAPS, "2027-01-05", "2027-01-05")),
    "a report in place of a statement": ([daily(4, 70), daily(5), daily(6, 72)], None),
    "a download that overlaps a statement": (
        [daily(4, 1), daily(5, opening_date="2027-01-03"), daily(6, 3)],
        None,
    ),
    "a report in place of one of two statements": (
        [daily(4, 70), daily(5), daily(7, 73)],
        (PERHAPS, "2027-01-06", "2027-01-06"),
    ),
    "the numbers of the calendar's days": ([daily(8, 8), daily(11, 11)], (PERHAPS, "2027-01-09", "2027-01-10")),
    "a counter for many accounts": ([daily(8, 70), daily(11, 900)], (PERHAPS, "2027-01-09", "2027-01-10")),
    "a missing number": ([daily(4, 70), daily(6, 72)], (REFUSED, "2027-01-05", "2027-01-05")),
    "a missing Saturday": ([daily(8, 70), daily(11, 72)], (REFUSED, "2027-01-09", "2027-01-10")),
    "a missing first number": ([daily("2026-12-31", 250), daily(5, 2)], (REFUSED, "2027-01-01", "2027-01-04")),
    "a missing previous statement": (
        [daily(4), daily(7, previous_closing_date="2027-01-06")],
        (REFUSED, "2027-01-05", "2027-01-06"),
    ),
}


@pytest.mark.parametrize("is_one_upload", [False, True])
@pytest.mark.parametrize(("parts", "expected"), SKIPS.values(), ids=SKIPS)
def test_staff_are_told_which_days_are_skipped_and_only_a_certain_gap_is_refused(parts, expected, is_one_upload):
    account = Account()
    for earlier in () if is_one_upload else parts[:-1]:
        assert account.upload(earlier) == ""
    plan = account.plan(*(parts if is_one_upload else parts[-1:]))
    verdict, *days = expected or (None,)
    assert [[it.first_date, it.last_date] for it in plan.skipped] == ([days] if verdict == PERHAPS else [])
    assert (plan.refusal and plan.refusal.code) == (RefusalCode.SKIPS_DAYS if verdict == REFUSED else None)
    if plan.refusal:
        assert all(day in plan.refusal.message for day in days)


MONDAY = daily(4, 70, entry("anna", 12, 4))
TUESDAY = daily(5, 71, entry("ben", 12), entry("", -12), opening_minor=12)
WEDNESDAY = daily(6, 72, entry("carl", 45, 6), opening_minor=12)


@pytest.mark.parametrize("is_corrected", [False, True])
def test_the_member_of_a_skipped_day_whose_entries_cancel_is_credited_once_it_is_uploaded(is_corrected):
    (account := Account()).upload(MONDAY)
    assert account.upload(WEDNESDAY) == "SKIPS_DAYS 0"
    if is_corrected:
        assert account.upload(WEDNESDAY, difference_minor=0) == "L"
    assert account.upload(TUESDAY, WEDNESDAY) == ("NNK" if is_corrected else "NNN")
    assert account.upload(daily(8, 73, opening_minor=57)) == ""


@pytest.mark.parametrize(
    ("numbers", "bank_references", "expected"),
    [
        ((70, 72), ("", ""), "SKIPS_DAYS 0"),
        ((0, 0), ("", ""), "D"),
        ((0, 0), ("1", ""), "D"),
        ((0, 0), ("1", "1"), "D"),
        ((0, 0), ("1", "2"), "N"),
        ((70, 71), ("", ""), "N"),
    ],
)
def test_a_skipped_credit_does_not_hide_an_equal_one_that_has_moved(numbers, bank_references, expected):
    first, second = (
        entry("anna", 12, day, bank_reference=it) for day, it in zip((4, 6), bank_references, strict=True)
    )
    (account := Account()).upload(daily(4, numbers[0], first))
    assert account.upload(daily(6, numbers[1], second, opening_minor=12)) == expected


@pytest.mark.parametrize(
    ("day", "bank_references", "expected"),
    [
        (7, ("", ""), "D"),
        (7, ("1", ""), "D"),
        (7, ("", "1"), "D"),
        (9, ("", ""), "D"),
        (10, ("", ""), "N"),
        (7, ("1", "2"), "N"),
        (7, ("1", "1"), "D"),
        (19, ("1", "1"), "D"),
    ],
)
def test_an_entry_that_has_moved_beyond_a_skipped_day_and_the_next_is_not_credited(day, bank_references, expected):
    first, second = (
        entry("anna", 12, on, bank_reference=it) for on, it in zip((4, day), bank_references, strict=True)
    )
    (account := Account()).upload(daily(4, 0, first))
    assert account.upload(daily(6, opening_minor=12)) == ""
    assert account.upload(daily(day, 0, second, opening_minor=12, opening_date="2027-01-06")) == expected


def test_weekly_top_ups_are_credited_at_a_bank_that_skips_empty_days_and_gives_no_numbers():
    account, letters = Account(), ""
    for week in range(260):
        day = str(date(2022, 1, 4) + timedelta(weeks=week, days=week % 10 == 0))  # Some fall on a holiday.
        top_up = replace(A, booking_date=day)
        letters += account.upload(part(20 * week, top_up, opening_date=day, closing_date=day))
    assert letters == "N" * 260


@pytest.mark.parametrize("is_held", [False, True])
@pytest.mark.parametrize(
    ("day", "bank_references", "expected"),
    [(7, ("", ""), "D"), (7, ("1", "2"), "N"), (18, ("", "1"), "D"), (19, ("", ""), "N")],
)
def test_an_entry_that_has_moved_since_a_step_back_is_not_credited(day, bank_references, expected, is_held):
    first, second = (
        entry("anna", 12, on, bank_reference=it) for on, it in zip((4, day), bank_references, strict=True)
    )
    (account := Account()).upload(daily(4, 0, first))
    account.rows = {
        key: replace(row, is_counted=False, is_possible_duplicate=is_held) for key, row in account.rows.items()
    }
    account.account = replace(account.account, balance_minor=0, imported_through="2027-01-03")
    assert account.upload(daily(6, opening_date="2027-01-03")) == ""
    assert account.upload(daily(day, 0, second, opening_date="2027-01-06")) == expected


@pytest.mark.parametrize(
    "moved", [part(50, entry("anna", 30, 7)), part(30, entry("carl", 30, 5))], ids=["forwards", "backwards"]
)
def test_a_moved_entry_that_fills_a_gap_in_place_of_an_equal_one_is_not_credited(moved):
    account = Account()
    account.upload(part(0, entry("anna", 30, 4)))
    account.upload(part(60, entry("emil", 11, 8)), difference_minor=30)
    account.upload(part(71, entry("carl", 30, 9)))
    assert account.upload(replace(moved, opening_minor=30, closing_minor=60)) == "D"


@pytest.mark.parametrize(
    ("corrected", "difference_minor"),
    [
        (daily(5, 71, opening_minor=0), -12),
        (daily(5, 71, entry("ben", 12), opening_minor=0), -12),
        (daily(6, 72, opening_minor=12), 0),
        (daily(6, 72, opening_minor=80), 68),
    ],
    ids=["an empty day", "an equal credit", "a skipped equal credit", "a skipped larger credit"],
)
def test_an_entry_that_reappears_after_the_correction_of_its_absence_is_not_credited(corrected, difference_minor):
    (account := Account()).upload(MONDAY)
    assert account.upload(corrected, difference_minor=difference_minor) in ("", "L")
    entries = entry("anna", 12, 14), entry("anna", 13, 14)
    later = daily(14, corrected.sequence_number + 1, *entries, opening_minor=corrected.closing_minor)
    assert account.upload(later) == "DN"


def test_a_correction_holds_no_repeated_top_up_after_90_days():
    (account := Account()).upload(daily("2026-10-01", 70, replace(A, booking_date="2026-10-01")))
    account.upload(daily("2026-10-05", 71, opening_minor=15), difference_minor=-5)
    assert account.upload(daily(5, 72, A, opening_minor=15)) == "N"


# -- batch bookings -------------------------------------------------------------


def batch(*entries, number=1):
    return [replace(it, batch_number=number) for it in entries]


RUN, PAYOUTS = entry("", -140), batch(entry("", -40), entry("", -100))
FORMS = {
    "a payout run": ([RUN], PAYOUTS),
    "a collective credit": ([entry("", 50)], batch(A, B)),
    "equal parts": ([entry("", 40)], batch(A, A)),
    "a credit less a charge": ([entry("", 10)], batch(B, FEE)),
    "two equal sums": ([RUN, RUN], [*PAYOUTS, *batch(entry("", -70), entry("", -70), number=2)]),
    "a fee that equals a part": ([entry("", -40), RUN], [*PAYOUTS, entry("", -40)]),
    "a fee that equals the sum": ([RUN, RUN], [RUN, *PAYOUTS]),
}


@pytest.mark.parametrize("is_sum_first", [False, True])
@pytest.mark.parametrize(("sums", "parts"), FORMS.values(), ids=FORMS)
def test_a_sum_and_its_parts_are_one_entry(sums, parts, is_sum_first):
    account, (first, second) = Account(), (sums, parts) if is_sum_first else (parts, sums)
    account.upload(part(500, *first))
    rows = dict(account.rows)
    assert set(account.upload(part(500, *second))) <= {"A", "K"}
    assert (account.rows, account.plan(part(500, *second)).missing) == (rows, [])
    assert account.upload(part(500, *second, C, B7)).endswith("NN")
    assert account.upload(part(500, *first, C, B7, C8)) == "K" * len(first) + "KKN"
    assert len(Account().plan(part(500, *first), part(500, *second, C)).faults) == 0


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ([entry("carl", 50)], batch(A, B)),
        (batch(A, B), [entry("carl", 50)]),
        ([A, B], [entry("", 50)]),
        ([entry("", 50)], [A, B]),
        ([entry("", 50, 4)], batch(A, B)),
    ],
)
def test_entries_that_merely_add_up_to_another_are_not_its_parts(first, second):
    (account := Account()).upload(part(0, *first))
    assert account.upload(part(0, *second)) == "DOES_NOT_CONTINUE -50"


def test_the_parts_that_an_earlier_release_recorded_are_recognized_by_the_banks_reference():
    (account := Account()).upload(
        part(500, entry("", -40, bank_reference="7"), entry("", -100, bank_reference="7"))
    )
    assert account.upload(part(500, RUN, B)) == "AN"


def test_a_sum_counts_the_parts_that_a_step_back_has_kept():
    (account := Account()).upload(part(0, *batch(A, B)))
    account.account, account.rows = None, {key: replace(it, is_counted=False) for key, it in account.rows.items()}
    assert (account.upload(part(0, entry("", 50))), account.account.balance_minor) == ("A", 50)


# -- identity -------------------------------------------------------------------

ERIKA, MAX = entry("", counterparty="Erika"), entry("", counterparty="Max")


def records(*entries):
    return number_entries([transfer_of(it, *OWNER) for it in entries], ())


def test_the_id_of_a_transfer_never_changes():
    assert records(A)[0].row_id == "transfer 2c703cfd127377edc4ca8dee43f2c849"
    [text_keyed] = derive_text_keyed_records([entry("", text="Straße 1", bank_reference="Ab 1")], *OWNER)
    assert text_keyed.row_id == "transfer dc3d1f227e9559ce2a3fc41f4fc950f4"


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
    assert account.upload(rest, difference_minor=-20) == "KL"


@pytest.mark.parametrize(("is_answered", "expected"), [(True, "LKKN"), (False, "NKKN")])
def test_a_top_up_that_arrives_after_the_answer_to_its_unmarked_recall_is_left_to_staff(is_answered, expected):
    account, debit = Account(), entry("anna", -30, 7, may_be_recall=True)
    account.upload(part(0, entry("ben", day=4)))
    account.upload(part(50, debit, entry("ben", 9, 7)), difference_minor=30)
    if is_answered:
        account.rows = {key: row.dismiss(1) if row.may_be_recall else row for key, row in account.rows.items()}
    assert (
        account.upload(part(20, entry("anna", 30, 5), debit, entry("ben", 9, 7), entry("anna", 30, 8))) == expected
    )
