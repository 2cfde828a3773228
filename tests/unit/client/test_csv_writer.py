"""An export suits either programs or a German spreadsheet, and no text in it can run as a formula."""

import csv
from datetime import datetime
from zoneinfo import ZoneInfo

import pytest

from interbank.csv_writer import Amount, CsvWriter

AT = datetime(2027, 1, 2, 3, 4, 5, 6, ZoneInfo("Europe/Berlin"))


@pytest.mark.parametrize(
    ("dialect", "expected"),
    [
        ("standard", "a,b\r\nSüd 1.5,-1234.50,1200,,2027-01-02T03:04:05+01:00,7,\r\n"),
        ("de", '\ufeffa;b\r\n"Süd 1.5";"-1234,50";"1200";"";"02.01.2027 03:04:05";"7";""\r\n'),
    ],
)
def test_amounts_and_times_follow_the_dialect_and_text_does_not(dialect, expected):
    writer = CsvWriter(["a", "b"], dialect)
    row = "Süd 1.5", Amount(-123_450, "EUR"), Amount(1200, "JPY"), Amount(None, "EUR"), AT, 7, None
    assert writer.format_row(row) + writer.finish() == expected


def test_a_document_without_rows_has_its_header():
    assert CsvWriter(["a", "b"]).finish() == "a,b\r\n"


@pytest.mark.parametrize("dialect", ["standard", "de"])
@pytest.mark.parametrize("separator", ",;")
def test_no_cell_is_a_formula_whichever_separator_the_program_assumes(dialect, separator):
    for text in "=1+1", " +1", "\t@A1", "a;-1", "a,=1", 'a",=1', 'a";"=1':
        lines = CsvWriter(["a", "b"], dialect).format_row(["x", text]).splitlines()
        _, cells = csv.reader(lines, delimiter=separator)
        assert not [cell for cell in cells if cell.lstrip().startswith(tuple("=+-@"))], text
