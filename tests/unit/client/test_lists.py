"""The reader of lists. LibreOffice Calc has saved the files in the folder `workbooks`."""

import io
import random
import re
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from zipfile import ZIP_DEFLATED, ZipFile

import openpyxl
import pytest

from interbank.lists.rows import Choices, Layout, ListError
from interbank.lists.table import Table
from interbank.payment_files import InvalidFile, read_payment_file
from tests.support.workbooks import xlsx

LAYOUT = Layout(("account", "amount"), ("reason", "id"), 100, "amount")
HEADER = ["account", "amount"]
SUFFIXES = "xlsx", "xls", "ods"
each_format = pytest.mark.parametrize("suffix", SUFFIXES)


def saved(name):
    return (Path(__file__).parent / "workbooks" / name).read_bytes()


def read(content, currency="EUR", **choices):
    table = Table(content.encode() if isinstance(content, str) else content, LAYOUT, Choices(**choices))
    rows = [(row.line, table.match(row)) for row in table]
    amounts = [(line, it["account"], table.amounts.read(line, it["amount"], currency)) for line, it in rows]
    for line, problem in table.amounts.find_ambiguous():
        raise ListError(line, problem)
    return amounts


def edited(content, part, old, new):
    result = io.BytesIO()
    with ZipFile(io.BytesIO(content)) as source, ZipFile(result, "w", ZIP_DEFLATED) as target:
        assert old in source.read(part)
        for name in source.namelist():
            target.writestr(name, source.read(name).replace(old, new) if name == part else source.read(name))
    return result.getvalue()


@each_format
def test_a_workbook_has_the_payments_of_its_csv_file_so_that_the_gateway_sees_a_repeat(suffix):
    text = "Salaries, January;;;;\n;;;;\npayer;payee;amount;memo;end_to_end_id\n"
    text += "alice@HDFC;bob@ICICI;1.250,50;Küche;104821\nalice@HDFC;carol@SBI;0,3;;00042\n"
    text += "alice@HDFC;dave@SBI;7;rent;400123456789\n"
    from_csv = read_payment_file(text.encode(), "k", "EUR")
    assert (from_csv.total_minor, from_csv.instructions[0].line) == (125_780, 4)
    assert read_payment_file(saved(f"payments.{suffix}"), "k", "EUR").instructions == from_csv.instructions


@each_format
def test_no_cell_is_rounded_or_read_otherwise_than_it_is_shown(suffix):
    with pytest.raises(InvalidFile) as caught:
        read_payment_file(saved(f"doubtful.{suffix}"), "k", "EUR")
    causes = "date", "percentage", "decimals", "rounded", "special format", "decimals", "date", "negative"
    assert [mistake.line for mistake in caught.value.mistakes] == [*range(2, 10)]
    for mistake, cause in zip(caught.value.mistakes, causes, strict=True):
        assert cause in mistake.message


def several_sheets():
    book, content = openpyxl.load_workbook(io.BytesIO(xlsx(HEADER, ["a", 1]))), io.BytesIO()
    book.create_sheet("February").append(HEADER)
    book["February"].sheet_state = "hidden"
    book.save(content)
    return content.getvalue()


def formatted(number_format):
    book, content = openpyxl.load_workbook(io.BytesIO(xlsx(HEADER, ["a", 12.5]))), io.BytesIO()
    book.active["B2"].number_format = number_format
    book.save(content)
    return content.getvalue()


@pytest.mark.parametrize(
    "number_format",
    [
        '#,##0.00 "€"',
        "[$€-407] 0.00;[Red]-0.00",
        "0.00 [$EUR]",
        "[$-409]0.00",
        "_-* #,##0.00\\ _$_-",
        '0.00 "net"',
        "0.00 €",
        'General" €"',
    ],
)
def test_an_amount_may_be_shown_in_its_own_currency(number_format):
    assert read(formatted(number_format)) == [(2, "a", 1250)]


@pytest.mark.parametrize("number_format", ['"$"0.00', "[$$-409]0.00", "0.00 [$Kč-405]", "0\\ \\C\\H\\F", '"CA$"0'])
def test_an_amount_that_is_shown_in_another_currency_is_refused(number_format):
    with pytest.raises(ValueError, match="currency"):
        read(formatted(number_format))


@each_format
def test_the_currency_of_a_cell_is_known_in_each_format(suffix):
    assert read(saved(f"francs.{suffix}"), "CHF") == [(2, "a", 1250), (3, "b", 700)]
    with pytest.raises(ValueError, match="currency"):
        read(saved(f"francs.{suffix}"), "EUR")


@pytest.mark.parametrize("number_format", ["e", "r", "bb", "aaa", "[$-411]ggge", '"yes";"yes";"no"'])
def test_only_a_format_that_is_known_to_show_a_number_yields_an_amount(number_format):
    with pytest.raises(ValueError, match="not an amount"):
        read(formatted(number_format))


@each_format
def test_a_converted_date_or_truth_value_is_no_amount_whatever_its_format(suffix):
    table = Table(saved(f"formats.{suffix}"), LAYOUT, Choices())
    amounts = {"number": [], "other": []}
    for row in table:
        kind, cell = row.cells
        try:
            amounts[kind].append(table.amounts.read(row.line, cell, "EUR"))
        except ValueError:
            amounts[kind].append(None)
    assert amounts == {"number": [125_050] * 8 + [1200, 30], "other": [None] * 5}


@pytest.mark.parametrize("error", ["#N/A", "#NV", "#REF!", "#WERT!", "#NAME?", "#DIV/0!", "Err:502"])
def test_the_error_of_a_formula_is_refused_in_a_csv_file_too(error):
    with pytest.raises(ValueError, match="formula"):
        read(f"account,amount,id\na,1.00,{error}\n")
    assert read("account,amount,reason,id\na,1.00,#party!,#12\n") == [(2, "a", 100)]


def test_an_empty_format_shows_a_plain_number():
    assert read(edited(formatted("0.000"), "xl/styles.xml", b'"0.000"', b'""')) == [(2, "a", 1250)]


def uncalculated_xls(result):
    """Return a file as a program writes it: with a placeholder in a formula, and no record of a calculation."""
    content = saved("error.xls").replace(b"\xc1\x01\x08\x00\xc1\x01", b"\xff\x7f\x08\x00\xc1\x01")
    return re.sub(rb"\x02\x00.\x00\x00\x00\xff\xff", result, content, flags=re.DOTALL)


def encrypted_xlsx():
    """Such a file has the container of an .xls file, with another name for its stream."""
    old, new = (name.ljust(20, "\0").encode("utf-16-le") for name in ("Workbook", "EncryptedPackage"))
    return saved("payments.xls").replace(old, new)


SHEET, FORMULA = "xl/worksheets/sheet1.xml", xlsx(HEADER, ["a", "=1+1"])
REFUSALS = {
    "several sheets": (several_sheets, "February"),
    "no value": (lambda: FORMULA, "B2 has a formula"),
    "placeholder": (lambda: edited(FORMULA, SHEET, b"<v></v>", b"<v>0</v>"), "B2 has a formula"),
    "empty placeholder in xls": (lambda: uncalculated_xls(b"\3\0\0\0\0\0\xff\xff"), "C2 has a formula"),
    "zero placeholder in xls": (lambda: uncalculated_xls(bytes(8)), "C2 has a formula"),
    **{f"hidden row in {it}": (lambda it=it: saved(f"hidden.{it}"), "row 3 is hidden") for it in SUFFIXES},
    "error in xlsx": (lambda: xlsx(HEADER, ["a", "#N/A"]), "B2 has the error"),
    "far in xlsx": (lambda: xlsx(HEADER, XFD1048576=1), "XFD1048576"),
    **{f"error in {it}": (lambda it=it: saved(f"error.{it}"), "C2 has the error") for it in ("xls", "ods")},
    **{f"far in {it}": (lambda it=it: saved(f"far.{it}"), "IV65536") for it in ("xls", "ods")},
    **{f"password in {it}": (lambda it=it: saved(f"password.{it}"), "password") for it in ("xls", "ods")},
    "password in xlsx": (encrypted_xlsx, "password"),
    "unpacked size": (lambda: edited(FORMULA, SHEET, b"<sheetData>", b"<sheetData>" + b" " * 2**25), "unpacks"),
    "repeated text": (
        lambda: edited(saved("payments.xlsx"), "xl/sharedStrings.xml", b"alice", b"a" * 2**23),
        "unpacks",
    ),
    "repeated row": (
        lambda: edited(saved("error.ods"), "content.xml", b'"ro1">', b'"ro1" table:number-rows-repeated="999">'),
        "more than 100 rows",
    ),
    "rows in xlsx": (lambda: xlsx(HEADER, *[["a", 1]] * 101), "more than 100 rows"),
    "rows in CSV": (lambda: "account,amount\n" + "a,1\n" * 101, "more than 100 rows"),
    "empty cells": (lambda: "account,amount\na,1\n" + ("," * 60_000 + "\n") * 200, "too many cells"),
    "cut off": (lambda: FORMULA[:-99], "damaged"),
    "web page": (lambda: "<html><table>", "web page"),
    "sorted header": (lambda: "DE89 3704,1\naccount,amount\nbob,2", "above the header"),
}


@pytest.mark.parametrize("case", REFUSALS)
def test_a_list_is_refused_with_its_cause(case):
    make, cause = REFUSALS[case]
    with pytest.raises(ListError, match=cause):
        read(make())


def test_a_list_may_have_as_many_rows_as_its_limit():
    assert len(read(xlsx(["Title"], HEADER, *[["a", 1]] * 100))) == 100


@each_format
def test_a_damaged_workbook_is_refused_or_read(suffix):
    generator = random.Random(suffix)
    for _ in range(50):
        content = bytearray(saved(f"payments.{suffix}"))
        content[generator.randrange(8, len(content))] ^= 1 << generator.randrange(8)
        with suppress(InvalidFile):
            read_payment_file(bytes(content), "k", "EUR")


@pytest.mark.parametrize("separator", ",;\t|")
@pytest.mark.parametrize("title", ["Allowance", "Allowance; January, 2027\n", "Amount", "Printed:{0}2027-01-05"])
def test_the_header_is_found_below_a_title(title, separator):
    text = (title + "\nAccount{0}Amount\nbob{0}5").format(separator)
    assert read(text) == [(text.count("\n") + 1, "bob", 500)]


@pytest.mark.parametrize("row", ["Total;12", "Summe:;12,00 €", ";12", "Grand total;EUR 12"])
def test_a_total_is_named(row):
    with pytest.raises(ValueError, match="looks like a total"):
        read(f"account;amount\nsuma;5\ntotal@HDFC;7\n{row}")


def test_a_further_column_is_named_and_can_be_ignored():
    content = xlsx([*HEADER, "Phone"], ["bob", 5, 1.5])
    with pytest.raises(ListError) as caught:
        read(content)
    assert read(content, ignored=caught.value.unknown_columns) == [(2, "bob", 500)]


@pytest.mark.parametrize(
    ("separator", "amounts", "currency", "expected"),
    [
        (",", ["1,250", "2.50"], "EUR", [125_000, 250]),
        (",", ["1,250", "2,50"], "EUR", None),
        (";", ["1,250"], "EUR", None),
        (";", ["1.250"], "EUR", None),
        (";", ["1,250"], "KWD", [1250]),
        (";", ["1.250"], "KWD", None),
        (";", ["1.250", "0.500"], "KWD", [1250, 500]),
        (",", ["1.250"], "KWD", [1250]),
        (",", ["1,250"], "KWD", None),
        (",", ["100.00", "12.0000"], "JPY", [100, 12]),
    ],
)
def test_three_digits_after_a_mark_are_read_only_if_the_file_leaves_no_doubt(
    separator, amounts, currency, expected
):
    text = f"account{separator}amount\n" + "".join(f'a{separator}"{amount}"\n' for amount in amounts)
    if expected:
        assert [row[2] for row in read(text, currency)] == expected
    else:
        with pytest.raises(ValueError, match="ambiguous"):
            read(text, currency)


def test_only_a_workbook_loads_the_extra():
    program = (
        "import sys, interbank; sys.modules['python_calamine'] = None\n"
        "print(interbank.read_payment_file(b'payer,payee,amount\\na@A,b@B,1', 'k', 'EUR').count)\n"
        "interbank.read_payment_file(b'PK\\3\\4', 'k')"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert (done.stdout, "pip install python-calamine" in done.stderr) == ("1\n", True)
