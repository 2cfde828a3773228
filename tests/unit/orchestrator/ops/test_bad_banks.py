"""What one bad bank says hides neither the other banks' answers nor an audit's verdict."""

from contextlib import nullcontext
from types import SimpleNamespace

from interbank import PermissionDenied
from nodes.audit.checks import MoneyTotals
from orchestrator.ops import admin_client as operator_line
from orchestrator.ops.audit import describe_money


def test_the_other_banks_answers_are_shown_whatever_error_one_gives(monkeypatch):
    def ask(bank):
        if bank == "SBI":
            raise PermissionDenied("SBI says: go away")
        return "nothing in doubt"

    monkeypatch.setattr(operator_line, "connect_bank", lambda _, name: nullcontext(name))
    answers = operator_line.ask_banks(None, ask, ["HDFC", "SBI"])
    assert answers == ({"HDFC": "nothing in doubt"}, {"SBI": "SBI says: go away"})


def test_a_made_up_currency_cannot_control_the_terminal():
    said = describe_money(SimpleNamespace(money={"\x1b[2JOK": MoneyTotals(0, 1, 0)}))
    assert said.startswith("FAILED")
    assert said.isprintable()
