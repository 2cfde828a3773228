"""The reader of lists. LibreOffice Calc has saved the files in `workbooks`, and xlwt those in `xlwt`."""

import io
import random
import re
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from struct import pack, pack_into
from zipfile import ZIP_DEFLATED, ZipFile

import openpyxl
import pytest
from openpyxl.formatting.rule import Rule
from openpyxl.styles.differential import DifferentialStyle
from openpyxl.styles.numbers import NumberFormat

from interbank.file_reader import read_payment_file
from interbank.lists.rows import Choices, Layout, ListError
from interbank.lists.table import Table
from interbank.payment_files import InvalidFile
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


def changed(change, *rows):
    book, content = openpyxl.load_workbook(io.BytesIO(xlsx(*rows))), io.BytesIO()
    change(book.active)
    book.save(content)
    return content.getvalue()


def formatted(number_format, value=12.5):
    return changed(lambda sheet: setattr(sheet["B2"], "number_format", number_format), HEADER, ["a", value])


def ods(*rows, columns=""):
    """Return a workbook whose cells are texts or XML."""
    cells = ([it if it.startswith("<") else ods_cell(it) for it in row] for row in rows)
    body = "".join(f"<table:table-row>{''.join(row)}</table:table-row>" for row in cells)
    source = ZipFile(io.BytesIO(saved("francs.ods"))).read("content.xml")
    old = re.search(rb"<table:table-column.*</table:table-row>", source)[0]
    return edited(saved("francs.ods"), "content.xml", old, (columns + body).encode())


def ods_cell(shown, value=None, more="", inside="", tag="table:table-cell"):
    kind = '"string"' if value is None else f'"float" office:value="{value}"'
    return f"<{tag} office:value-type={kind} {more}>{inside}<text:p>{shown}</text:p></{tag}>"


SHOWN_AS_STORED = [
    ('#,##0.00 "€"', 1250.5, "1.250,50 €", "EUR"),
    ("[$€-407] 0.00;[Red]-0.00", 12.5, "€ 12,50", "EUR"),
    ("#,##0.00\\ [$€-40C];[RED]\\-#,##0.00\\ [$€-40C]", 1250.5, "1\u202f250,50\xa0€", "EUR"),
    ('_-* #,##0.00\\ "€"_-;\\-* #,##0.00\\ "€"_-;_-* "-"??\\ "€"_-;_-@_-', 1250, " 1.250,00 € ", "EUR"),
    ('_-* #,##0.00\\ "€"_-;\\-* #,##0.00\\ "€"_-;_-* "-"??\\ "€"_-;_-@_-', 0, " - € ", "EUR"),
    ("_ [$€-x-euro2]\\ * #,##0.00_ ", 12.5, "€ 12.50", "EUR"),
    ("0.00 [$EUR]", 12.5, "12.50 EUR", "EUR"),
    ('0.00 "Euro"', 12.5, "12,50 Euro", "EUR"),
    ("[$-409]0.00", 12.5, "12.50", "EUR"),
    ("_-* #,##0.00\\ _$_-", 12.5, "12.50", "EUR"),
    ('General" €"', 12.5, "12,5 €", "EUR"),
    ("#,##0", 1250, "1.250", "EUR"),
    ("#\\ ##0.000", 1.25, "1,250", "EUR"),
    ('_("$"* #,##0.00_);_("$"* \\(#,##0.00\\);_("$"* "-"??_);_(@_)', 1234567.5, "$1,234,567.50", "USD"),
    ('"CA$"0.00', 12.5, "CA$12.50", "CAD"),
    ("[$£-809]#,##0.00", 12.5, "£12.50", "GBP"),
    ('"Fr."\\ #,##0.\\-\\-', 1250, "Fr. 1’250.--", "CHF"),
    ("#,##0.00\\ [$kr.-406]", 12.5, "12,50 kr.", "DKK"),
    ("#,##0.00\\ [$zł-415]", 1250.5, "1 250,50 zł", "PLN"),
    ("[$₹-4009]\\ #,##,##0.00", 125000.5, "₹ 1,25,000.50", "INR"),
    ("[>=10000000]##\\,##\\,##\\,##0;[>=100000]##\\,##\\,##0;##,##0.00", 125000, "1,25,000", "INR"),
    ("0.00", 100 - 91.9, "8.10", "EUR"),
    ("General", 1_000_000 - 999_991.9, "8.1", "EUR"),
]
SHOWN_OTHERWISE = [
    ('0"."00', 1250, "12.50"),
    ("0\\,00", 1250, "12,50"),
    ('0 "ct"', 1250, "1250 ct"),
    ('0 "T€"', 12, "12 T€"),
    ("0.00,", 12500, "12.50"),
    ("#,##0,", 12000, "12"),
    ('0"0"', 12, "120"),
    ("\\-0.00", 12.5, "-12.50"),
    ("(0.00)", 12.5, "(12.50)"),
    ("[<100]0.00;0.00,", 12500, "12.50"),
    (";;;", 12.5, ""),
    ("0", 12.5, "13"),
    ("0.00", 12.345, "12.35"),
    ("0.00E+00", 1254, "1.25E+03"),
    ("# ?/?", 12.5, "12 1/2"),
]


@pytest.mark.parametrize(("code", "value", "shown", "currency"), SHOWN_AS_STORED)
def test_an_amount_may_have_any_usual_format_of_its_currency(code, value, shown, currency):
    for content in formatted(code, value), ods(HEADER, ["a", ods_cell(shown, value)]):
        assert read(content, currency) == [(2, "a", round(value * 100))]


@pytest.mark.parametrize(("code", "value", "shown"), SHOWN_OTHERWISE)
def test_an_amount_that_is_shown_as_another_is_refused_with_its_cell(code, value, shown):
    for content in formatted(code, value), ods(HEADER, ["a", ods_cell(shown, value)]):
        with pytest.raises(ValueError, match="cell B2"):
            read(content)


def stored_text(code, shown):
    """Return workbooks whose amount is the text 12.50."""
    cell = ods_cell(shown, more='office:string-value="12.50"')
    return formatted(code, "12.50"), ods(HEADER, ["a", cell])


@pytest.mark.parametrize("code", ["@", "0", "mm-dd-yy", 'General" €"', "0;-0;;@", "_-* 0_-;-0;0;_-@_-"])
def test_an_amount_may_be_text_that_its_format_leaves_alone(code):
    for content in stored_text(code, " 12.50 "):
        assert read(content) == [(2, "a", 1250)]


@pytest.mark.parametrize(
    ("code", "shown"), [(";;;", ""), ('0;0;0;"1"', "1"), ("\\-@", "-12.50"), ('0;@" ct"', "12.50 ct")]
)
def test_an_amount_that_is_text_is_refused_if_its_format_shows_another(code, shown):
    for content in stored_text(code, shown):
        with pytest.raises(ValueError, match="cell B2"):
            read(content)


def test_the_format_of_a_text_counts_in_an_xls_file_too_but_only_for_an_amount():
    content = saved("payments.xls").replace(b"\7\0\0General", b'\7\0\0;;;"12"')
    layout = Layout(("payer", "memo"), ("payee",), 9, "memo")  # The memo stands in for an amount that is text.
    table = Table(content, layout, Choices(ignored=["amount", "end_to_end_id"]))
    values = table.match(next(iter(table)))
    assert (values["payer"], type(values["payer"])) == ("alice@HDFC", str)
    with pytest.raises(ValueError, match="cell D4"):
        table.amounts.read(4, values["memo"], "EUR")


def test_an_xls_file_pays_only_what_it_shows():
    assert read_amounts(saved("xlwt/formats.xls")) == {"number": [810, 125_050], "other": [None] * 5}


def merged(area, *rows):
    """Unlike openpyxl, keep the values that the merged cells cover."""
    element = f'</sheetData><mergeCells><mergeCell ref="{area}"/></mergeCells>'
    return edited(xlsx(*rows), SHEET, b"</sheetData>", element.encode())


def test_merged_cells_are_harmless_in_a_title_in_an_ignored_column_and_over_an_unused_one():
    title = ods_cell("May", more='table:number-columns-spanned="2"')
    for content in merged("A1:B1", ["May"], HEADER, ["a", 1]), ods([title], HEADER, ["a", "1"]):
        assert read(content) == [(3, "a", 100)]
    assert read(saved("xlwt/title.xls")) == [(3, "a", 100)]
    assert len(read(merged("C2:C3", [*HEADER, "team"], ["a", 1, "red"], ["b", 2]), ignored=["team"])) == 2
    assert read(merged("B2:C2", HEADER, ["a", 1])) == [(2, "a", 100)]


def with_rule(number_format):
    rule = Rule("cellIs", operator="greaterThan", formula=["0"], dxf=DifferentialStyle(numFmt=number_format))
    return changed(lambda sheet: sheet.conditional_formatting.add("B2:B9", rule), HEADER, ["a", 1250])


@pytest.mark.parametrize("number_format", [None, NumberFormat(164, "General")])
def test_conditional_formatting_that_sets_no_number_format_changes_nothing(number_format):
    assert read(with_rule(number_format)) == [(2, "a", 125_000)]


def test_a_comment_a_picture_and_an_empty_hidden_column_change_nothing():
    picture = "<draw:frame><draw:image><text:p/></draw:image></draw:frame>"
    comment = "<office:annotation><text:p>9</text:p></office:annotation>"
    row = [ods_cell("a", inside=comment + picture), ods_cell("1.00", 1, inside=TEXT_BOX)]
    assert read(ods(HEADER, row, columns=COLUMN * 2 + HIDDEN_COLUMN)) == [(2, "a", 100)]


@pytest.mark.parametrize("number_format", ['"$"0.00', "[$$-409]0.00", "0.00 [$Kč-405]", "0\\ \\C\\H\\F", '"CA$"0'])
def test_an_amount_that_is_shown_in_another_currency_is_refused(number_format):
    with pytest.raises(ValueError, match="currency"):
        read(formatted(number_format, 12))


@each_format
def test_the_currency_of_a_cell_is_known_in_each_format(suffix):
    assert read(saved(f"francs.{suffix}"), "CHF") == [(2, "a", 1250), (3, "b", 700)]
    with pytest.raises(ValueError, match="currency"):
        read(saved(f"francs.{suffix}"), "EUR")


@pytest.mark.parametrize("number_format", ["e", "r", "bb", "aaa", "[$-411]ggge", '"yes";"yes";"no"'])
def test_only_a_format_that_is_known_to_show_a_number_yields_an_amount(number_format):
    with pytest.raises(ValueError, match="not an amount"):
        read(formatted(number_format))


def read_amounts(content):
    table = Table(content, LAYOUT, Choices())
    amounts = {"number": [], "other": []}
    for row in table:
        kind, cell = row.cells
        try:
            amounts[kind].append(table.amounts.read(row.line, cell, "EUR"))
        except ValueError:
            amounts[kind].append(None)
    return amounts


@each_format
def test_a_converted_date_or_truth_value_is_no_amount_whatever_its_format(suffix):
    numbers = [125_050, None, *[125_050] * 4, None, 125_050, 1200, 30]  # not "1251" or "1250.50 a month"
    assert read_amounts(saved(f"formats.{suffix}")) == {"number": numbers, "other": [None] * 5}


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
COLUMN, HIDDEN_COLUMN = "<table:table-column/>", '<table:table-column table:visibility="collapse"/>'
TEXT_BOX = "<draw:frame><draw:text-box><text:p>9</text:p></draw:text-box></draw:frame>"
TALL, COVERED = 'table:number-rows-spanned="2"', "table:covered-table-cell"


def with_sheets(count):
    entry = '<sheet name="S{0}" sheetId="{0}" r:id="rId1"/>'
    entries = "".join(map(entry.format, range(2, count + 1)))
    return edited(xlsx(HEADER, ["a", 1]), "xl/workbook.xml", b"</sheets>", f"{entries}</sheets>".encode())


def shut_xls(record, offset, *values):
    """Overwrite some fields of the record that begins with these bytes."""
    content = bytearray(saved("francs.xls"))
    pack_into(f"<{len(values)}H", content, content.index(pack(f"<{len(record)}H", *record)) + 4 + offset, *values)
    return bytes(content)


def without_xls(kind, content):
    """Give the records for the columns' or the rows' own sizes a type that nobody reads."""
    length = {0x7D: 12, 0x208: 16}[kind]
    return content.replace(pack("<2H", kind, length), pack("<2H", 0x7FFF, length))


def shut_ods(old, new):
    return edited(saved("francs.ods"), "content.xml", old, new)


def with_default(name, *, has_own_sizes=False):
    """Return a workbook in which this default size is zero."""

    def change(sheet):
        setattr(sheet.sheet_format, name, 0)
        sheet.row_dimensions[1].height, sheet.column_dimensions["A"].width = 15, 10
        if has_own_sizes:
            sheet.row_dimensions[2].height, sheet.column_dimensions["B"].width = 15, 12

    return changed(change, HEADER, ["a", 1])


@pytest.mark.parametrize("name", ["defaultRowHeight", "defaultColWidth"])
def test_a_sheet_may_hide_its_unused_rows_and_columns(name):
    assert read(with_default(name, has_own_sizes=True)) == [(2, "a", 100)]


REFUSALS = {
    "default height of zero": (lambda: with_default("defaultRowHeight"), "row 2 is hidden"),
    "default width of zero": (lambda: with_default("defaultColWidth"), "B1 is hidden"),
    "default width of zero in xls": (lambda: without_xls(0x7D, shut_xls((0x55, 2), 0, 0)), "A1 is hidden"),
    "default height of zero in xls": (lambda: without_xls(0x208, shut_xls((0x225, 4), 2, 0)), "row 1 is hidden"),
    "merged over members": (lambda: merged("B2:B4", HEADER, ["a", 10], ["b"], ["c"]), "B2:B4 are merged"),
    "merged over a value": (lambda: merged("B2:B3", HEADER, ["a", 10], ["b", 200]), "B2:B3 are merged"),
    "merged over a column": (lambda: merged("A2:B2", HEADER, ["a", 10]), "A2:B2 are merged"),
    "merged from an empty row": (lambda: merged("B2:B3", HEADER, [], ["b", 200]), "B2:B3 are merged"),
    "merged in xls": (lambda: saved("xlwt/merged.xls"), "B2:B3 are merged"),
    "merged in ods": (
        lambda: ods(HEADER, ["a", ods_cell("10", 10, TALL)], ["b", ods_cell("200", 200, tag=COVERED)]),
        "B2:B3 are merged",
    ),
    "hidden column in xlsx": (
        lambda: changed(lambda sheet: setattr(sheet.column_dimensions["B"], "hidden", True), HEADER, ["a", 1]),
        "B1 is hidden",
    ),
    "column dragged shut": (
        lambda: changed(lambda sheet: setattr(sheet.column_dimensions["B"], "width", 0.14), HEADER, ["a", 1]),
        "B1 is hidden",
    ),
    "row dragged shut": (
        lambda: changed(lambda sheet: setattr(sheet.row_dimensions[2], "height", 0.75), HEADER, ["a", 1]),
        "row 2 is hidden",
    ),
    "column dragged shut in xls": (lambda: shut_xls((0x7D, 12, 0), 4, 36), "A1 is hidden"),
    "row dragged shut in xls": (lambda: shut_xls((0x208, 16, 1), 6, 15, 0, 0, 0x140), "row 2 is hidden"),
    "column dragged shut in ods": (lambda: shut_ods(b"0.8299in", b"0.049cm"), "A1 is hidden"),
    "row dragged shut in ods": (lambda: shut_ods(b"0.2083in", b"0.0102in"), "row 1 is hidden"),
    "conditional number format": (lambda: with_rule(NumberFormat(164, '0"."00')), "B2:B9"),
    "hidden column in xls": (lambda: saved("xlwt/hidden.xls"), "B1 is hidden"),
    "hidden column in ods": (lambda: ods(HEADER, ["a", "1"], columns=COLUMN + HIDDEN_COLUMN), "B1 is hidden"),
    "hidden sheet": (
        lambda: edited(xlsx(HEADER, ["a", 1]), "xl/workbook.xml", b'"visible" r:', b'"hidden" r:'),
        "hidden",
    ),
    "text box": (lambda: ods(HEADER, ["a", ods_cell("1", inside=TEXT_BOX)]), "cell B2"),
    "deep xlsx": (
        lambda: edited(FORMULA, SHEET, b"<sheetData>", b"<a>" * 200 + b"</a>" * 200 + b"<sheetData>"),
        "damaged",
    ),
    "deep ods": (lambda: ods(HEADER, ["a", "1"], columns="<a>" * 200 + "</a>" * 200), "damaged"),
    "one sheet many times": (lambda: with_sheets(2000), "damaged"),
    "many sheets": (
        lambda: changed(lambda it: [it.parent.create_sheet() for _ in range(20)], HEADER),
        "20 sheets",
    ),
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
