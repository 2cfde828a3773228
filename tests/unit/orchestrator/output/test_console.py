import io
import sys

import click
import pytest

from orchestrator.output.console import render_table

HEADER = ("PAYEE", "AMOUNT", "MEMO")


class Tty(io.StringIO):
    def isatty(self):
        return True


@pytest.fixture
def render_on_terminal(monkeypatch):
    def render(rows, columns=60):
        with monkeypatch.context() as patch:
            patch.setattr(sys, "stdout", Tty())
            patch.setenv("COLUMNS", str(columns))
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
