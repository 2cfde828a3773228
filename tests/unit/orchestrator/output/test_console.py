import io
import subprocess
import sys
import tracemalloc

import click
import pytest

from orchestrator.output.console import render_table, shorten_cells, stream_table

HEADER = ("PAYEE", "AMOUNT", "MEMO")


class Tty(io.StringIO):
    def isatty(self):
        return True


@pytest.fixture
def render_on_terminal(monkeypatch):
    def render(rows, columns=60, shares=None):
        with monkeypatch.context() as patch:
            patch.setattr(sys, "stdout", Tty())
            patch.setenv("COLUMNS", str(columns))
            if shares:
                rows = shorten_cells(rows, shares)
            return [click.unstyle(line) for line in render_table(rows)]

    return render


def test_a_piped_table_is_plain_with_numbers_to_the_right():
    assert render_table([HEADER, ("bob", "₹1,00,000.00", "x" * 300), ("carol", "₹5.00", "")]) == [
        "PAYEE        AMOUNT  MEMO",
        "bob    ₹1,00,000.00  " + "x" * 300,
        "carol         ₹5.00",
    ]


def test_a_table_that_fits_has_the_same_layout_on_a_terminal(render_on_terminal):
    rows = [HEADER, ("bob", "₹1,000.00", "rent"), ("carol", "₹5.00", "")]
    assert render_on_terminal(rows) == render_table(rows)
    assert render_on_terminal(rows[1:]) == render_table(rows[1:])
    assert render_on_terminal([]) == render_table([]) == []


def test_text_is_not_interpreted_as_markup_or_escapes(render_on_terminal):
    rows = [HEADER, ("bob", "1", "[red]:smile:\x1b[2J\nx")]
    for lines in render_table(rows), render_on_terminal(rows):
        assert lines[1:] == [r"bob         1  [red]:smile:\x1b[2J\nx"]


@pytest.mark.parametrize("columns", [20, 60])
@pytest.mark.parametrize("filler", ["x", " ", "語"])
def test_a_long_memo_is_complete_and_cannot_pass_for_a_row(render_on_terminal, columns, filler):
    _, _, *continued = lines = render_on_terminal([HEADER, ("bob", "1", f".{filler * 100} eve 999")], columns)
    assert all(line.startswith("    ") for line in continued if line)
    assert all(len(line) + line.count("語") <= columns for line in lines)
    assert "".join("".join(lines).split()).endswith(f".{filler.strip() * 100}eve999")


@pytest.mark.parametrize("count", [1, 600])
def test_a_memo_wraps_within_its_column_however_long_the_table_is(render_on_terminal, count):
    lines = render_on_terminal([HEADER, *[("bob", "1", "rent for the month of May")] * count], 36)
    assert lines[1:] == ["bob         1  rent for the month", "               of May"] * count


def test_wide_characters_are_aligned_on_a_terminal(render_on_terminal):
    assert render_on_terminal([("語語", "a"), ("bob", "b")]) == ["語語  a", "bob   b"]


@pytest.mark.parametrize("columns", range(30, 60, 7))
def test_shortened_rows_take_one_line_each(render_on_terminal, columns):
    rows = [HEADER, ("語" * 30, "₹5.00", "x" * 90), ("é" * 9, "₹1.00", "crème brûlée " * 9)]
    lines = render_on_terminal(rows, columns, {"PAYEE": 3, "MEMO": 1})
    assert (len(lines), "₹5.00" in lines[1], "₹1.00" in lines[2]) == (3, True, True)


def test_a_long_table_is_aligned_by_all_its_rows_without_being_kept_in_memory():
    count, memo = 2000, "x" * 5000
    rows = ((str(number), "text" if number == count else "1", f"{memo}{number}") for number in range(count + 1))
    tracemalloc.start()
    try:
        starts = [line[:13] for line in stream_table(rows)]
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert (starts[1], starts[count]) == ("   1  1     x", "2000  text  x")
    assert peak_bytes < count * len(memo) / 3


def test_a_piped_table_does_not_import_rich():
    code = (
        "import sys; from orchestrator.output.console import render_table;"
        " render_table([['\\u20b9']]); assert 'rich' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", code], check=True, capture_output=True)
