"""A script that runs again pays nothing twice: always with `id`, and without it after a run that ended early."""

import json
import time
from contextlib import suppress
from types import SimpleNamespace
from unittest.mock import Mock

import click
import pytest

from interbank import InvalidArgument, Outbox, OutcomeUnknown
from orchestrator.shell import commands, unfinished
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
            if keep_going or shell.check_script(lines):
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


@pytest.mark.parametrize("stop", [Machine.leave_queued, Machine.lose_output, Machine.interrupt])
@pytest.mark.parametrize("meanwhile", [None, "balance", "outbox send", "history", "pay bob@HDFC 99999 from HDFC"])
@pytest.mark.slow
def test_an_outcome_that_was_never_shown_is_reported_instead_of_paying(machine, stop, meanwhile):
    stop(machine, PAY)
    if meanwhile:
        machine.run(meanwhile)
    assert (machine.run(PAY), machine.paid) == (5, [77])


@pytest.mark.parametrize(
    ("line", "code", "paid"),
    [
        ("PAY Bob@hdfc ₹77.00 from icici memo ''", 5, [77]),
        (f"{PAY} --force", 0, [77, 77]),
        (f"{PAY} memo other", 0, [77, 77]),
        (f"{PAY} id other", 1, [77]),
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
    assert (machine.run(PAY, PAY, is_forced=True), machine.paid) == (0, [77] * 4)


@pytest.fixture
def set_hours_passed(monkeypatch):
    return lambda hours: monkeypatch.setattr(
        unfinished, "time", SimpleNamespace(time=lambda: time.time() + hours * 3600)
    )


@pytest.mark.parametrize(("hours", "code"), [(119, 5), (121, 0)])
def test_a_line_is_a_repeat_for_five_days(machine, set_hours_passed, hours, code):
    machine.run(PAY, TOO_MUCH)
    set_hours_passed(hours)
    assert machine.run(PAY) == code


def test_a_loop_that_retries_until_exit_code_0_pays_once_and_a_later_run_pays_again(machine, set_hours_passed):
    machine.interrupt(PAY, OTHER)
    for hours in (0, 0.4, 0.8):
        set_hours_passed(hours)
        assert (machine.run(PAY, OTHER), machine.paid) == (5, [77, 1])
    set_hours_passed(2)
    assert (machine.run(PAY, OTHER), machine.paid) == (0, [77, 1] * 2)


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


@pytest.mark.parametrize(
    ("wrong", "code"),
    [
        ("pya bob@HDFC 1 from ICICI", 2),
        ("history -n x", 2),
        ("pay bob@HDFC 1.001 from ICICI", 1),
        ("pay bob@HDFC 0 from ICICI", 1),
        ("pay bob@HDCF 1 from ICICI", 1),
        ("authorize bob@HDFC 1 from ICIC", 1),
        (f"{OTHER} memo {'x' * 141}", 1),
        ("refund a 1O", 1),
        (f"void a memo {'x' * 141}", 1),
        ("pay-file missing.csv id a", 1),
        ("2\nbob@HDFC\nten\nICICI\nrent", 1),
    ],
)
def test_a_script_with_an_invalid_line_pays_nothing(machine, capsys, wrong, code):
    assert (machine.run(PAY, "# a comment", *wrong.splitlines()), machine.paid) == (code, [])
    assert "line 3: " in capsys.readouterr().err
    assert (machine.run(PAY, OTHER), machine.paid) == (0, [77, 1])


def test_answers_to_the_menu_and_lines_after_quit_are_not_checked_as_commands(machine):
    assert (machine.run(PAY, "2", "bob@HDFC", "9", "ICICI", "rent", "quit", "pya"), machine.paid) == (0, [77, 9])


@pytest.mark.parametrize("end", [TOO_MUCH, "payment unknown", "pya", KeyboardInterrupt, SystemExit, "outage"])
@pytest.mark.parametrize("keep_going", [False, True])
@pytest.mark.slow
def test_paid_lines_are_not_paid_again_after_any_early_end(machine, end, keep_going):
    def script():
        yield from (PAY, PAY)
        if not isinstance(end, str):
            raise end
        machine.gateway.is_down = end == "outage"
        yield "balance" if end == "outage" else end

    with suppress(KeyboardInterrupt, SystemExit):
        machine.run(script=script(), keep_going=keep_going)
    machine.gateway.is_down = False
    assert machine.run("balance", "pay bob@HDFC 2 from ICICI") == 0
    assert (machine.run(OTHER, PAY, TOO_MUCH, PAY), machine.paid) == (3, [77, 77, 2, 1])
    assert (machine.run(PAY, PAY, OTHER, PAY), machine.paid) == (5, [77, 77, 2, 1, 77])


def test_a_script_that_succeeded_pays_again(machine):
    assert (machine.run(PAY), machine.run(PAY), machine.paid) == (0, 0, [77, 77])


def test_a_declined_line_is_tried_again(machine):
    machine.run(PAY, TOO_MUCH)
    machine.gateway.balances_minor["alice@ICICI"] = 10**10
    assert (machine.run(PAY, TOO_MUCH), machine.paid) == (5, [77, 999999])


def test_a_paid_line_is_not_paid_again_after_the_outbox_was_lost(machine):
    machine.run(PAY, TOO_MUCH)
    machine.outbox.path.unlink()
    machine.run(PAY)
    assert machine.paid == [77]


def test_a_line_that_cannot_be_remembered_is_not_sent(machine, tmp_path):
    (tmp_path / "unfinished").touch()
    assert (machine.run(PAY), machine.run(f"{PAY} --force"), machine.paid) == (1, 1, [])


@pytest.mark.parametrize(
    "line", ["refund a 5", "capture a 5", "void a", "charge a 5", "authorize bob@HDFC 5 from ICICI"]
)
@pytest.mark.parametrize(("is_response_lost", "answer"), [(False, None), (True, None), (True, "")])
def test_no_kind_of_transaction_is_made_again_unless_forced(machine, line, is_response_lost, answer):
    keys = []

    def transact(*_, idempotency_key, **__):
        keys.append(idempotency_key)
        if is_response_lost and len(keys) == 1:
            raise OutcomeUnknown("lost")
        return view("refund", replayed=idempotency_key in keys[:-1])

    setattr(machine.gateway, line.split()[0], transact)
    assert machine.run(line, TOO_MUCH, answer=answer) == (7 if is_response_lost else 3)
    assert (machine.run(line.replace("5", "₹5.00"), answer=answer), len(set(keys))) == (5, 1)
    assert (machine.run(f"{line} --force", answer=answer), len(set(keys))) == (0, 2)


def test_a_paid_line_that_is_given_an_id_is_refused_with_the_id_that_it_had(machine, capsys):
    machine.run(f"{PAY} id old", PAY, TOO_MUCH)
    advice = f"id {machine.gateway.sent[1]}"
    assert (machine.run(f"{PAY} id new"), f"`{advice}`" in capsys.readouterr().err) == (1, True)
    assert (machine.run(f"{PAY} id old", f"{PAY} {advice}"), machine.paid) == (0, [77, 77])


@pytest.mark.slow
def test_a_line_that_differs_in_any_detail_is_no_repeat(machine):
    for verb in ("refund", "capture", "authorize"):
        setattr(
            machine.gateway, verb, lambda *_, idempotency_key, **__: keys.append(idempotency_key) or view("refund")
        )
    keys, reserve = [], "authorize bob@HDFC 77 from ICICI"
    lines = "refund a", "refund b", "refund a 5", "refund a of bob", "refund a memo m", "capture a", reserve
    for line in (*lines, f"{reserve} for 1d", reserve.replace("bob", "eve")):
        assert machine.run(line, "payment unknown") == 1
    assert len(set(keys)) == 9


@pytest.mark.slow
def test_a_declined_refund_is_tried_again_under_a_new_id(machine):
    machine.gateway.refund = Mock(return_value=view("refund", outcome="declined"))
    assert machine.run("refund a") == machine.run("refund a") == 3
    assert len({each.kwargs["idempotency_key"] for each in machine.gateway.refund.call_args_list}) == 2


@pytest.mark.slow
def test_a_script_does_not_repeat_a_payment_that_a_person_left_queued(machine):
    machine.gateway.is_down = True
    machine.run(PAY, answer="")
    machine.gateway.is_down = False
    assert (machine.run(PAY), machine.paid) == (5, [77])
