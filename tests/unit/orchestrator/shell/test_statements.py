"""The shell prints a statement completely or not at all."""

from datetime import UTC, datetime
from unittest.mock import Mock

import pytest

from interbank import Movement, PaymentView, Statement, Unauthenticated, Unavailable, statements_to_csv
from interbank.feed import statements_to_parts
from orchestrator.output.console import render_long_table, render_table
from orchestrator.shell.parser import ShowStatement
from orchestrator.shell.statements import print_statements

NOW = datetime.now(UTC)
PAYMENT = PaymentView("0" * 32, "a@A", "b@B", 1, "INR", "é", "committed", "", "incoming", NOW, NOW)
STATEMENT = Statement("b@B", "INR", "UTC", NOW, NOW, 0, 600, (Movement(PAYMENT, 1, 1),) * 600)


def client_that_ends_with(*errors):
    """Return a client whose streams of `STATEMENT` each end with the next error, or well if that is None."""
    remaining = iter(errors)

    def statement_parts(*_arguments, **_options):
        yield from statements_to_parts([STATEMENT])
        if error := next(remaining):
            raise error

    return Mock(statement_parts=statement_parts)


@pytest.mark.parametrize("output", ["table", "json", "csv", "camt053"])
def test_a_failure_midway_prints_nothing(capsys, output):
    client = client_that_ends_with(Unavailable("killed"))
    with pytest.raises(Unavailable):
        print_statements(Mock(query=lambda call: call(client)), ShowStatement(), output)
    assert not capsys.readouterr().out


def test_a_statement_that_is_repeated_after_a_new_login_is_printed_once(capsysbinary):
    client = client_that_ends_with(Unauthenticated("expired"), None)

    def query(call):
        with pytest.raises(Unauthenticated):
            call(client)
        return call(client)

    assert print_statements(Mock(query=query), ShowStatement(), "csv")
    assert capsysbinary.readouterr().out == statements_to_csv([STATEMENT]).encode()


def test_a_long_table_is_aligned_like_one_in_memory():
    rows = [("A", "B", "C", "D"), *((str(n**2), "x" if n == 550 else str(n), "-", "\x1b") for n in range(600))]
    assert list(render_long_table(rows)) == render_table(rows)
