"""The numbered menu builds the payment that its answers describe."""

import pytest

from nodes.common.errors import CommandError
from orchestrator.shell.menu import Menu
from orchestrator.shell.parser import Pay
from tests.support.shell import Shell

PAYMENT = Pay("bob@HDFC", "10", "ICICI", "")


def ask_payment(answers, *, is_interactive=True, user="alice"):
    remaining = answers.split("|")
    command = Menu(lambda _: remaining.pop(0), ("HDFC", "ICICI"), "INR", is_interactive).ask_command(2, user)
    assert not remaining
    return command


@pytest.mark.parametrize("is_interactive", [True, False])
@pytest.mark.parametrize("answers", ["icici|Bob|hdfc|10", "ICICI|bob@HDFC|10", "bob@HDFC|10|ICICI|"])
def test_the_recipient_is_a_name_and_a_bank_or_an_account(answers, is_interactive):
    assert ask_payment(answers, is_interactive=is_interactive) == PAYMENT


def test_a_person_is_asked_again_after_each_mistake(capsys):
    assert ask_payment("|ICIC|ICICI|bob!|bob@HDCF|bob|HDCF|HDFC|ten|0|-1|1.0005|10") == PAYMENT
    assert capsys.readouterr().err.count("error:") == 9


def test_ones_own_account_as_the_first_answer_is_the_payer_for_a_person_and_the_payee_for_a_script():
    assert ask_payment("alice@ICICI|bob|HDFC|10") == PAYMENT
    assert ask_payment("alice@HDFC|10|ICICI|", is_interactive=False).payee_account == "alice@HDFC"


def test_a_person_who_has_not_logged_in_is_asked_nothing():
    with pytest.raises(CommandError, match="log in first"):
        ask_payment("", user="")


def test_the_answers_are_trimmed(tmp_path, closed_at_end):
    shell = closed_at_end(Shell(tmp_path, answers=["Alice ", " bob@HDFC", "10 ", "ICICI\t", " it's for lunch "]))
    assert shell.run("1", "2", "4", "5") == 0
    [view] = shell.gateway.views.values()
    assert (view.amount_minor, view.memo) == (1000, "it's for lunch")


@pytest.mark.parametrize(("answers", "code"), [("bob", 2), ("ICICI|bob|HDFC|ten", 1), ("bob@HDFC|ten|ICICI|", 1)])
def test_in_a_script_an_invalid_answer_ends_the_command(tmp_path, closed_at_end, answers, code):
    shell = closed_at_end(Shell(tmp_path, answers=answers.split("|")))
    assert (shell.run("login alice", "2"), shell.gateway.sent) == (code, [])
