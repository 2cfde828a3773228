"""The shell prints a statement completely or not at all."""

import re
from dataclasses import replace
from datetime import UTC, datetime
from unittest.mock import Mock

import pytest

from interbank import Movement, PaymentView, Statement, Unauthenticated, Unavailable, statements_to_csv
from interbank.feed import statements_to_parts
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


@pytest.mark.slow
def test_a_table_runs_from_the_opening_to_the_closing_balance_of_each_account_in_local_time(capsys):
    payment = replace(PAYMENT, decided_at=datetime(2020, 1, 1, 20, tzinfo=UTC), creditor_reference="RF18")
    paid = Statement("a@A", "INR", "Asia/Tokyo", NOW, NOW, 900, 700, (Movement(payment, -200, 700),))
    received = Statement("b@B", "INR", "Asia/Tokyo", NOW, NOW, 0, 200, (Movement(payment, 200, 200),))
    client = Mock(statement_parts=lambda *_, **__: (part for part in statements_to_parts([paid, received])))
    print_statements(Mock(query=lambda call: call(client)), ShowStatement(), "table")
    shown = capsys.readouterr().out
    assert " ".join(re.findall(r"\w@\w|[-+]?₹\d", shown)) == "a@A ₹9 b@B -₹2 ₹7 ₹7 b@B ₹0 a@A +₹2 ₹2 ₹2"
    assert shown.count("2020-01-02 05:00:00") == shown.count("é RF18") == 2
