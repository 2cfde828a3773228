"""A script that runs again pays nothing twice, and the shell never takes a new line for an earlier one."""

import time
from contextlib import suppress
from unittest.mock import Mock

import click
import pytest

from interbank import InvalidArgument, Outbox, OutcomeUnknown
from orchestrator.shell import commands
from orchestrator.shell.commands import Interpreter
from orchestrator.shell.session import Passwords, ShellSession
from tests.support.fake_gateway import FakeGateway
from tests.support.shell import view
from tests.support.timing import wait_until

PAY = "pay bob@HDFC 77 from ICICI"
OTHER = "pay bob@HDFC 1 from ICICI"
TOO_MUCH = "pay bob@HDFC 999999 from ICICI"


class Machine:
    """Runs shells one after another, as `cluster shell` does, with one gateway and one outbox."""

    def __init__(self, path):
        self.gateway = FakeGateway()
        self.outbox = Outbox(path / "outbox.db")

    @property
    def paid(self):
        return [view.amount_minor // 100 for view in self.gateway.views.values() if view.outcome == "committed"]

    def run(self, *lines, script=None, is_json=False, answer=None, keep_going=False, **options):
        """Return the exit code. With an ``answer`` to its questions, the shell is interactive."""
        session = ShellSession(self.gateway, self.outbox, "INR", passwords=Passwords("alice123"))
        prompt = None if answer is None else lambda question: "y" if "[y/N]" in question else answer
        shell = Interpreter(
            session,
            banks=("HDFC", "ICICI"),
            is_json=is_json,
            is_interactive=bool(prompt),
            prompt=prompt,
            **options,
        )
        try:
            shell.run_line("login alice")
            if prompt or shell.check_script(lines, keep_going=keep_going):
                shell.run_lines(script or lines, keep_going=keep_going)
                session.finish()
        finally:
            session.close()
        shell.end_script()
        return shell.exit_code

    def leave_queued(self, *lines):
        self.gateway.is_down = True
        assert self.run(*lines, keep_going=True) == 4
        self.gateway.is_down = False

    def lose_output(self, *lines, error=BrokenPipeError):
        """Run lines, and raise ``error`` when the first outcome is printed."""
        echo, errors = click.echo, [error]

        def fail_once(text, *, err=False):
            if not err and "bob@HDFC" in text and errors:
                raise errors.pop()
            echo(text, err=err)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(click, "echo", fail_once)
            patch.setattr(commands, "discard_stdout", lambda: None)
            self.run(*lines)

    def interrupt(self, *lines):
        with pytest.raises(SystemExit):
            self.lose_output(*lines, error=SystemExit)


@pytest.fixture
def machine(tmp_path):
    return Machine(tmp_path)


@pytest.mark.parametrize(("line", "code", "paid"), [(PAY, 0, [77]), (TOO_MUCH, 3, [])])
def test_a_line_with_an_id_reports_the_recorded_outcome_however_often_it_runs(machine, line, code, paid):
    line += " id salary"
    assert machine.run(line, line) == machine.run(line, answer="yes") == code
    machine.gateway.balances_minor["alice@ICICI"] = 10**10
    machine.outbox.path.unlink()
    assert (machine.run(line), machine.paid) == (code, paid)


def test_a_line_with_an_id_completes_its_queued_payment(machine):
    machine.leave_queued(f"{PAY} id a")
    assert (machine.run(f"{PAY} id a", f"{PAY} id b"), machine.paid) == (0, [77, 77])


@pytest.mark.parametrize("other", [TOO_MUCH, f"{PAY} memo x", "pay bob@HDFC 77 from HDFC"])
def test_a_key_with_other_details_is_an_error_that_shows_its_payment(machine, capsys, other):
    assert (machine.run(f"{PAY} id K", f"{other} id K"), machine.paid) == (1, [77])
    assert "id 'K' was used for another payment: ₹77.00 to bob@HDFC" in capsys.readouterr().err


def test_a_rejected_line_can_be_corrected_under_its_key(machine, monkeypatch):
    def reject(*_, **__):
        raise InvalidArgument("there is no bank 'HDCF'")

    with monkeypatch.context() as patch:
        patch.setattr(machine.gateway, "_decide", reject)
        assert machine.run("pay bob@HDCF 77 from ICICI id K") == 1
    assert (machine.run(f"{PAY} id K"), machine.paid) == (0, [77])


def test_a_cancelled_payment_keeps_its_key_and_holds_back_no_other(machine):
    machine.gateway.is_down = True
    assert machine.run(f"{PAY} id K", "outbox cancel K", keep_going=True) == 0
    machine.gateway.is_down = False
    assert (machine.run(f"{PAY} id K"), machine.paid) == (1, [])
    assert (machine.run(PAY), machine.paid) == (0, [77])


@pytest.mark.parametrize(
    "other",
    [
        OTHER,
        "refund a 5",
        "capture a",
        "void a",
        "charge a 5",
        "authorize bob@HDFC 5 from ICICI",
        f"{OTHER} --force",
    ],
)
@pytest.mark.parametrize("keep_going", [False, True])
def test_a_script_with_several_transactions_pays_nothing_unless_each_has_an_id(machine, capsys, other, keep_going):
    for lines in (f"{PAY} id a", "balance", other), (other, "balance", f"{PAY} id a"):
        assert (machine.run(*lines, keep_going=keep_going, is_forced=True), machine.gateway.sent) == (2, [])
        assert f"line {lines.index(other) + 1}: " in capsys.readouterr().err


def test_a_payment_from_the_menu_and_a_file_count_as_transactions(machine):
    assert machine.run(f"{PAY} id a", "2", "bob@HDFC", "9", "ICICI", "rent") == 2
    assert (machine.run(PAY, f"pay-file {__file__} id b"), machine.paid) == (2, [])


def test_a_different_script_pays_a_line_that_equals_one_of_a_script_that_stopped(machine):
    assert machine.run(f"{PAY} id a", f"{TOO_MUCH} id b") == 3
    assert machine.run(PAY, "payment unknown") == 1
    assert (machine.run(f"{PAY} id c", f"{OTHER} id d"), machine.run(PAY)) == (0, 0)
    assert machine.paid == [77, 77, 77, 1, 77]


@pytest.mark.parametrize("stop", [Machine.leave_queued, Machine.lose_output, Machine.interrupt])
@pytest.mark.parametrize("meanwhile", ["balance", "outbox send", "history"])
def test_a_line_that_may_repeat_an_unseen_payment_is_refused_with_its_id(machine, capsys, stop, meanwhile):
    stop(machine, PAY)
    machine.run(meanwhile)
    assert (machine.run(PAY), machine.paid) == (1, [77])
    advice = f"id {machine.gateway.sent[-1]}"
    assert f"`{advice}`" in capsys.readouterr().err
    assert (machine.run(f"{PAY} {advice}"), machine.paid) == (0, [77])
    assert (machine.run(PAY), machine.paid) == (0, [77, 77])


@pytest.mark.parametrize(
    ("line", "code", "paid"),
    [
        ("PAY Bob@hdfc ₹77.00 from icici memo ''", 1, [77]),
        (f"{PAY} --force", 0, [77, 77]),
        (f"{PAY} memo other", 0, [77, 77]),
        (f"{PAY} id other", 0, [77, 77]),
        ("pay bob@HDFC 77 from HDFC", 0, [77, 77]),
    ],
)
def test_a_possible_repeat_is_the_same_payment_in_any_spelling(machine, line, code, paid):
    machine.leave_queued(PAY)
    assert (machine.run(line), machine.paid) == (code, paid)


def test_a_notice_in_an_interactive_shell_does_not_make_the_script_pay_again(machine, capsys):
    machine.leave_queued(PAY)
    machine.run(answer="")
    assert "Paid ₹77.00" in capsys.readouterr().err
    assert (machine.run(PAY), machine.paid) == (1, [77])


@pytest.mark.parametrize(("is_killed", "code"), [(True, 1), (False, 0)])
def test_a_late_outcome_counts_as_shown_only_if_the_script_reaches_its_end(machine, is_killed, code):
    def script():
        machine.gateway.is_down = True
        yield PAY
        machine.gateway.is_down = False
        wait_until(lambda: not machine.outbox.waiting("alice"), "the payment is sent")
        if is_killed:
            raise SystemExit

    with suppress(SystemExit):
        machine.run(script=script(), keep_going=True)
    assert machine.run(PAY) == code


@pytest.mark.parametrize(("answer", "paid"), [("", [77]), ("yes", [77, 77])])
def test_an_interactive_user_is_asked_about_an_old_outcome_that_was_never_shown(machine, answer, paid):
    path = machine.outbox.path
    machine.outbox = Outbox(path, clock=lambda: time.time() - 3600)
    machine.lose_output(PAY)
    machine.outbox = Outbox(path)
    assert (machine.run(PAY, answer=answer), machine.paid) == (0, paid)


def test_a_key_that_was_paid_elsewhere_reports_that_although_it_was_cancelled_here(machine, tmp_path):
    assert machine.run(f"{PAY} id K") == 0
    machine.outbox = Outbox(tmp_path / "another.db")
    machine.gateway.is_down = True
    machine.run(f"{PAY} id K", "outbox cancel K", keep_going=True)
    machine.gateway.is_down = False
    assert (machine.run(f"{PAY} id K"), machine.paid) == (0, [77])


def test_an_outcome_is_not_shown_by_a_shell_that_started_without_stdout(machine, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("sys.__stdout__", None)
        machine.run(PAY)
    assert (machine.run(PAY), machine.paid) == (1, [77])


@pytest.mark.parametrize(
    ("wrong", "code"),
    [
        ("pya bob@HDFC 1 from ICICI", 2),
        ("history -n x", 2),
        ("pay bob@HDFC 1.001 from ICICI id b", 1),
        ("pay bob@HDFC 0 from ICICI id b", 1),
        ("pay bob@HDCF 1 from ICICI id b", 1),
        ("authorize bob@HDFC 1 from ICIC id b", 1),
        (f"{OTHER} memo {'x' * 141} id b", 1),
        ("refund a 1O id b", 1),
        (f"void a memo {'x' * 141} id b", 1),
        ("pay-file missing.csv id a", 1),
        ("2\nbob@HDFC\nten\nICICI\nrent", 1),
    ],
)
def test_a_script_with_an_invalid_line_pays_nothing(machine, capsys, wrong, code):
    assert (machine.run(f"{PAY} id a", "# a comment", *wrong.splitlines()), machine.paid) == (code, [])
    assert "line 3: " in capsys.readouterr().err


def test_answers_to_the_menu_and_lines_after_quit_are_not_checked_as_commands(machine):
    assert (machine.run("2", "bob@HDFC", "9", "ICICI", "rent", "quit", "pya", PAY), machine.paid) == (0, [9])


@pytest.mark.parametrize(
    "line", ["refund a 5", "capture a 5", "void a", "charge a 5", "authorize bob@HDFC 5 from ICICI"]
)
@pytest.mark.parametrize(("option", "answer", "count"), [("", "", 1), ("", "yes", 2), (" --force", "", 2)])
def test_a_person_is_asked_before_a_line_without_a_response_is_sent_again(machine, line, option, answer, count):
    transact = Mock(side_effect=[OutcomeUnknown("lost"), view("refund")])
    setattr(machine.gateway, line.split()[0], transact)
    machine.run(line, line + option, answer=answer, keep_going=True)
    assert len({call.kwargs["idempotency_key"] for call in transact.call_args_list}) == count


def test_a_script_does_not_repeat_a_payment_that_a_person_left_queued(machine):
    machine.gateway.is_down = True
    machine.run(PAY, answer="")
    machine.gateway.is_down = False
    assert (machine.run(PAY), machine.paid) == (1, [77])
