"""A script that runs again pays nothing twice: always with `id`, and without it if the outcome was never shown."""

import json
import time
from contextlib import suppress
from itertools import chain

import click
import pytest

from interbank import InvalidArgument, Outbox
from orchestrator.shell import commands
from orchestrator.shell.commands import Interpreter
from orchestrator.shell.session import Passwords, ShellSession
from tests.support.timing import wait_until
from tests.unit.orchestrator.shell.fake_gateway import FakeGateway

PAY = "pay bob@HDFC 77 from ICICI"
TOO_MUCH = "pay bob@HDFC 999999 from ICICI"


class Machine:
    """Runs shells one after another, as `cluster shell` does, with one gateway and one outbox."""

    def __init__(self, path):
        self.gateway = FakeGateway()
        self.outbox = Outbox(path / "outbox.db")

    @property
    def paid(self):
        return [view.amount_minor // 100 for view in self.gateway.views.values() if view.outcome == "committed"]

    def run(self, *lines, script=None, is_json=False, answer=None, keep_going=False):
        """Return the exit code. With an ``answer`` to its questions, the shell is interactive."""
        session = ShellSession(self.gateway, self.outbox, "INR", passwords=Passwords("alice123"))
        shell = Interpreter(session, is_json=is_json, is_interactive=answer is not None, prompt=lambda _: answer)
        try:
            shell.run_lines(chain(["login alice"], script or lines), keep_going=keep_going)
            session.finish()
        finally:
            session.close()
        shell.print_late_outcomes()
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


@pytest.mark.parametrize("stop", [Machine.leave_queued, Machine.lose_output, Machine.interrupt])
@pytest.mark.parametrize("meanwhile", [None, "balance", "outbox send", "history", "pay bob@HDFC 99999 from HDFC"])
def test_an_outcome_that_was_never_shown_is_reported_once_instead_of_paying(machine, stop, meanwhile):
    stop(machine, PAY)
    if meanwhile:
        machine.run(meanwhile)
    assert (machine.run(PAY), machine.paid) == (5, [77])
    assert (machine.run(PAY), machine.paid) == (0, [77, 77])


@pytest.mark.parametrize(
    ("line", "code", "paid"),
    [
        ("PAY Bob@hdfc ₹77.00 from icici memo ''", 5, [77]),
        (f"{PAY} --force", 0, [77, 77]),
        (f"{PAY} memo other", 0, [77, 77]),
        (f"{PAY} id other", 0, [77, 77]),
        ("pay bob@HDFC 77 from HDFC", 0, [77, 77]),
    ],
)
def test_a_repeat_is_the_same_payment_in_any_spelling(machine, line, code, paid):
    machine.leave_queued(PAY)
    assert (machine.run(line), machine.paid) == (code, paid)


def test_a_notice_in_an_interactive_shell_does_not_make_the_script_pay_again(machine, capsys):
    machine.leave_queued(PAY)
    machine.run(answer="")
    assert "Paid ₹77.00" in capsys.readouterr().err
    assert (machine.run(PAY), machine.paid) == (5, [77])


@pytest.mark.parametrize(("is_killed", "code"), [(True, 5), (False, 0)])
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


def test_a_repeat_of_a_payment_that_is_still_queued_queues_no_other(machine):
    machine.leave_queued(PAY)
    machine.leave_queued(PAY)
    assert (machine.run(PAY), machine.paid) == (5, [77])


def test_a_repeat_of_a_declined_payment_pays_nothing_and_stops_the_script(machine):
    machine.lose_output(TOO_MUCH)
    machine.gateway.balances_minor["alice@ICICI"] = 10**10
    assert (machine.run(TOO_MUCH, PAY), machine.paid) == (6, [])


def test_a_script_continues_after_a_repeat_and_a_later_failure_sets_the_exit_code(machine):
    machine.interrupt(PAY)
    assert (machine.run(PAY, "pay bob@HDFC 1 from ICICI", TOO_MUCH), machine.paid) == (3, [77, 1])


@pytest.mark.parametrize("stop", [Machine.leave_queued, Machine.lose_output])
def test_equal_lines_of_one_script_are_separate_payments(machine, stop):
    stop(machine, PAY, PAY)
    assert len(machine.outbox.all_items()) == 2
    assert (machine.run(PAY, PAY), machine.paid) == (5, [77, 77])
    assert (machine.run(PAY, PAY), machine.paid) == (0, [77] * 4)


@pytest.mark.parametrize(("hours", "code"), [(23.9, 5), (24.1, 0)])
def test_a_line_is_a_repeat_for_24_hours(machine, hours, code):
    machine.lose_output(PAY)
    machine.outbox = Outbox(machine.outbox.path, clock=lambda: time.time() + hours * 3600)
    assert machine.run(PAY) == code


def test_json_marks_a_repeat(machine, capsys):
    machine.leave_queued(PAY)
    machine.run(PAY, is_json=True)
    result = json.loads(capsys.readouterr().out.splitlines()[-1])
    assert (result["is_repeat"], result["payment"]["state"]) == (True, "committed")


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
    assert (machine.run(PAY), machine.paid) == (5, [77])
