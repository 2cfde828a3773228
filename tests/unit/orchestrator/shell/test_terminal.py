"""Scripted lines end with an exit code; typed lines go through prompt_toolkit."""

import io
import json
import sys
import threading

import click
import pytest
from prompt_toolkit.application import create_app_session
from prompt_toolkit.input import create_pipe_input
from prompt_toolkit.output import DummyOutput
from prompt_toolkit.utils import get_cwidth

from interbank import Outbox, OutboxError, OutcomeUnknown, PaymentRequest, new_payment_id
from nodes.core.validation import MEMO_MAX
from orchestrator.cli.shell import _ask_password as ask_password
from orchestrator.shell import session, terminal
from orchestrator.shell.passwords import Passwords
from orchestrator.shell.session import ShellSession
from orchestrator.shell.terminal import Terminal, ask_person, read_lines, run_interactive, run_lines
from tests.support.watching import wait_until
from tests.unit.orchestrator.fake_gateway import FakeGateway


class Room:
    def __init__(self, path, *, is_json=False, is_typed=False, passwords=None, answers=()):
        self.gateway = FakeGateway()
        passwords = passwords or Passwords("alice123")
        self.session = ShellSession(self.gateway, Outbox(path / "outbox.db"), "INR", passwords=passwords)
        given = iter(answers)
        self.terminal = Terminal(self.session, is_json=is_json, is_typed=is_typed, ask=lambda _: next(given))

    def run(self, *lines, is_kept_going=False):
        run_lines(self.terminal, iter(lines), is_kept_going=is_kept_going)
        return self.terminal.code

    def close(self):
        self.gateway.hold.set()
        self.session.close()


@pytest.fixture
def open_room(tmp_path, closed_at_end):
    """Return a function that opens a shell at a terminal, and closes it when the test is over."""
    return lambda **options: closed_at_end(Room(tmp_path, **options))


@pytest.fixture
def room(open_room):
    return open_room()


PAY = "pay bob@HDFC 1 from ICICI"


@pytest.mark.parametrize(
    ("lines", "code"),
    [
        (["login alice", "balance HDFC", PAY, "logout"], 0),
        (["balance HDFC"], 1),
        (["login alice", "pya"], 2),
        (["login alice", "pay bob@HDFC 999999 from ICICI"], 3),
        (["quit", "pya"], 0),
    ],
)
def test_the_exit_code_is_that_of_the_failure(room, lines, code):
    assert room.run(*lines) == code


@pytest.mark.parametrize("error", [BrokenPipeError(32, "Broken pipe"), OSError(28, "No space left on device")])
@pytest.mark.parametrize("is_json", [False, True])
def test_a_payment_whose_outcome_cannot_be_printed_has_not_failed(open_room, monkeypatch, capsys, error, is_json):
    room = open_room(is_json=is_json)
    room.run("login alice")
    echo = click.echo

    def write_no_answer(text, *, err=False):
        if not err:
            raise error
        echo(text, err=True)

    monkeypatch.setattr(click, "echo", write_no_answer)
    monkeypatch.setattr(terminal, "_write_no_more", lambda: None)
    assert room.run(PAY) == 0
    said = capsys.readouterr().err
    assert error.strerror in said
    assert "Paid ₹1.00 to bob@HDFC" in said


def test_the_exit_code_counts_the_final_outcome_of_a_payment(open_room, capsys):
    room = open_room(is_json=True)
    room.run("login alice")
    pay = room.gateway.pay

    def lose_the_answer(request, **options):
        room.gateway.pay = pay
        pay(request, **options)
        room.gateway.hold.clear()
        raise OutcomeUnknown("no answer in time")

    room.gateway.pay = lose_the_answer
    room.run(PAY)
    room.gateway.hold.set()
    wait_until(lambda: not room.session.waiting.items, "it is asked for again")
    room.session.close()
    assert room.terminal.conclude() == 0
    shown = capsys.readouterr()
    states = [json.loads(line)["payment"]["state"] for line in shown.out.splitlines()[1:]]
    assert (states, shown.err.count("Paid")) == (["unknown", "committed"], 1)


@pytest.mark.parametrize("is_typed", [True, False])
def test_only_an_interactive_user_is_told_that_an_answer_is_late(open_room, monkeypatch, is_typed):
    room = open_room(is_typed=is_typed)
    said = []

    def hear(text, **_):
        said.append(text)
        if "No answer yet" in text:  # on a slow disk, it first says that the payment is not saved yet
            room.gateway.hold.set()

    monkeypatch.setattr(terminal.click, "echo", hear)
    monkeypatch.setattr(terminal, "_SILENT_S", 0.01)
    room.terminal.run_line("login alice")
    if is_typed:
        room.gateway.hold.clear()
    room.terminal.run_line(PAY)
    assert any("Ctrl-C returns to the prompt" in line for line in said) is is_typed


def test_a_payment_is_not_reported_as_saved_while_the_outbox_is_slow(open_room, monkeypatch):
    room = open_room(is_typed=True)
    room.terminal.run_line("login alice")
    said, heard, save = [], threading.Event(), room.session._outbox.save

    def save_late(*what):
        assert heard.wait(10)
        return save(*what)

    monkeypatch.setattr(room.session._outbox, "save", save_late)
    monkeypatch.setattr(terminal.click, "echo", lambda text, **_: said.append(text) or heard.set())
    monkeypatch.setattr(terminal, "_SILENT_S", 0.01)
    room.terminal.run_line(PAY)
    assert said[0].startswith("The payment is not saved yet")


@pytest.mark.parametrize("is_saved", [True, False])
def test_an_interrupted_payment_is_reported_as_saved_or_not(open_room, capsys, monkeypatch, is_saved):
    room = open_room(is_typed=True)
    room.terminal.run_line("login alice")
    room.gateway.hold.clear()
    outbox = room.session._outbox
    save = outbox.save

    def interrupt(*what):
        if is_saved:
            save(*what)
        raise KeyboardInterrupt

    monkeypatch.setattr(outbox, "save", interrupt)
    with pytest.raises(KeyboardInterrupt):
        room.terminal.run_line(PAY)
    assert len(room.session.waiting.items) == len(outbox.items("alice")) == int(is_saved)
    said = capsys.readouterr().err
    if is_saved:
        [item] = outbox.items("alice")
        assert f"The payment is saved as {item.request.payment_id}" in said
        wait_until(lambda: room.gateway.sent, "it goes out by itself")
    else:
        assert "Nothing was saved" in said
    room.gateway.hold.set()


def test_interrupting_a_payment_before_it_begins_does_not_report_the_last_one(room, capsys, monkeypatch):
    room.run("login alice", PAY)
    capsys.readouterr()

    def interrupt(_):
        raise KeyboardInterrupt

    monkeypatch.setattr(room.session, "perform", interrupt)
    with pytest.raises(KeyboardInterrupt):
        room.run(PAY)
    shown = capsys.readouterr()
    assert (shown.out, "Nothing was saved" in shown.err) == ("", True)


def test_interrupting_a_finished_payment_reports_its_outcome(room, capsys, monkeypatch):
    room.run("login alice")
    find = room.session._outbox.find

    def interrupt(*which):
        monkeypatch.setattr(room.session._outbox, "find", find)
        raise KeyboardInterrupt

    carry = room.session._carry
    monkeypatch.setattr(
        room.session,
        "_carry",
        lambda *what: carry(*what) or monkeypatch.setattr(room.session._outbox, "find", interrupt),
    )
    with pytest.raises(KeyboardInterrupt):
        room.run(PAY)
    assert "Paid ₹1.00 to bob@HDFC" in capsys.readouterr().out


def test_repeating_a_recent_payment_asks_for_confirmation(open_room, capsys, monkeypatch):
    room = open_room(is_typed=True, answers=["", "yes"])
    room.run("login alice", PAY, PAY)
    assert len(room.gateway.sent) == 1
    assert f"payment. Paid ₹1.00 to bob@HDFC from alice@ICICI.  {room.gateway.sent[0]}" in capsys.readouterr().err
    room.run(PAY, f"{PAY} memo another")
    assert len(room.gateway.sent) == 3
    monkeypatch.setattr(session, "_MOMENT_S", 0.0)
    room.run(PAY)
    assert len(room.gateway.sent) == 4


def test_repeating_a_waiting_payment_asks_for_confirmation(open_room, capsys):
    room = open_room(is_typed=True, answers=["", "yes"])
    room.run("login alice")
    room.gateway.is_away = True
    room.run(PAY)
    room.run(PAY)
    [item] = room.session.waiting.items
    said = capsys.readouterr().err
    assert "You have already asked for the same payment" in said
    assert item.request.payment_id in said
    assert "the gateway is away" in said, "and not that it waits for another payment"
    room.run("pay bob@HDFC 2 from ICICI", PAY, is_kept_going=True)
    assert [item.request.amount_minor for item in room.session.waiting.items] == [100, 200, 100]


def test_the_first_failed_line_is_the_last_unless_kept_going(room):
    assert room.run("login alice", "pya", PAY) == 2
    assert room.gateway.sent == []
    assert room.run("pya", PAY, is_kept_going=True) == 2
    assert len(room.gateway.sent) == 1


def test_json_output_is_one_object_per_command_mistakes_included(open_room, capsys):
    room = open_room(is_json=True)
    room.run("login alice", PAY, "history -n ²", is_kept_going=True)
    objects = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert [next(iter(each)) for each in objects] == ["user", "payment", "error"]


@pytest.mark.parametrize("padding", [".", " ", "\u00a0", "\u754c"])
@pytest.mark.parametrize("columns", [1, 40, 80, 120, 132])
def test_a_long_memo_cannot_wrap_into_a_forged_payment(room, capsys, monkeypatch, columns, padding):
    forged = "2026-12-19 23:04:11  01a2090b-a7e9-72e2-957f-38c243214b85  in to HDFC  bob@SBI  ₹5,000.00  paid"
    monkeypatch.setenv("COLUMNS", str(columns))
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    room.run("login alice")
    memos = [padding * count + forged for count in range(1, MEMO_MAX + 1 - len(forged))]
    for memo in memos:
        room.gateway.pay(PaymentRequest(new_payment_id(), "alice@ICICI", "bob@HDFC", 1, "INR", memo))
    capsys.readouterr()
    room.run("history -n 100")
    shown = click.unstyle(capsys.readouterr().out).splitlines()
    assert max(map(get_cwidth, shown)) <= max(columns, 6)
    assert sum(not line.startswith(" ") for line in shown) == len(["TIME", *memos])


def test_an_unusable_outbox_is_reported_in_one_line(room, capsys, monkeypatch):
    room.run("login alice")

    def refuse(*_):
        raise OutboxError("state/outbox.db is not a database: move it away")

    monkeypatch.setattr(room.session._outbox, "save", refuse)
    assert room.run(PAY) == 1
    assert "error: state/outbox.db is not a database" in capsys.readouterr().err


def test_the_menu_asks_for_each_part_of_a_payment(open_room):
    room = open_room(answers=["alice", "bob@HDFC", "10", "ICICI", "it's for lunch"])
    assert room.run("1", "2", "4", "5") == 0
    [view] = room.gateway.views.values()
    assert (view.amount_minor, view.memo) == (1000, "it's for lunch")


def test_the_menu_asks_again_after_an_invalid_answer(open_room, capsys):
    answers = ["Alice!", "alice", "bob", "bob@hdfc", "10", "", "icici", ""]
    room = open_room(is_typed=True, answers=answers)
    assert room.run("1", "2") == 0
    complaints = capsys.readouterr().err
    for said in ("'Alice!' is not a user", "'bob' is not an account", "'' is not a bank"):
        assert said in complaints
    assert len(room.gateway.views) == 1


def test_in_a_script_an_invalid_menu_answer_ends_the_command(open_room):
    room = open_room(answers=["alice", "bob", "bob@HDFC"])
    assert room.run("1", "2") == 2
    assert room.gateway.sent == []


def test_a_piped_line_that_is_not_text_is_a_mistake(room, monkeypatch):
    lines = io.BytesIO(b'login alice\npay bob@HDFC 1 from ICICI memo "\xff"\n')
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(lines, encoding="utf-8"))
    run_lines(room.terminal, read_lines(), is_kept_going=True)
    assert (room.terminal.code, room.gateway.sent) == (2, [])


def test_a_password_typed_after_a_command_is_not_saved_in_the_history(open_room, tmp_path):
    room = open_room(is_typed=True)
    history = tmp_path / "state" / "shell_history"
    with create_pipe_input() as typed, create_app_session(input=typed, output=DummyOutput()):
        typed.send_text("login alice alice123\ralice123\rpassword alice123\rlogin alice\rquit\r")
        run_interactive(room.terminal, room.session, history)
    kept = [line for line in history.read_text().splitlines() if line.startswith("+")]
    assert kept == ["+login alice", "+quit"]
    assert history.stat().st_mode & 0o077 == 0


def test_pasted_lines_run_one_by_one(open_room, tmp_path, capsys):
    room = open_room(is_typed=True)
    with create_pipe_input() as typed, create_app_session(input=typed, output=DummyOutput()):
        typed.send_text(f"\x1b[200~login alice\n{PAY}\nnonsense\n{PAY} memo 2\n\x1b[201~\rquit\r")
        run_interactive(room.terminal, room.session, tmp_path / "shell_history")
    assert capsys.readouterr().out.count("Paid ₹1.00 to bob@HDFC") == 2


def test_ctrl_d_leaves_the_prompt_and_ctrl_c_does_not(open_room, tmp_path, capsys):
    room = open_room()
    with create_pipe_input() as typed, create_app_session(input=typed, output=DummyOutput()):
        typed.send_text("\x03help\n\x04")
        run_interactive(room.terminal, room.session, tmp_path / "shell_history")
    assert "history [-n COUNT]" in capsys.readouterr().out


@pytest.mark.parametrize("key", ["\x03", "\x04"], ids=["ctrl-c", "ctrl-d"])
def test_ctrl_c_and_ctrl_d_at_a_question_lead_back_to_the_prompt(open_room, tmp_path, capsys, key):
    room = open_room(is_typed=True)
    room.terminal._ask = ask_person
    with create_pipe_input() as typed, create_app_session(input=typed, output=DummyOutput()):
        typed.send_text(f"login alice\r2\rbpb@HDFC\x1b[D\x1b[D\x1b[D\x1b[D\x1b[D\x1b[D\x7fo\r{key}help\r\x04")
        run_interactive(room.terminal, room.session, tmp_path / "shell_history")
    shown = capsys.readouterr()
    assert "history [-n COUNT]" in shown.out
    assert (shown.err, room.gateway.sent) == ("", [])


def test_ctrl_c_at_the_password_prompt_of_a_payment_leaves_it_queued(open_room, tmp_path, capsys, monkeypatch):
    room = open_room(is_typed=True, passwords=Passwords("alice123", "alice", ask_password))
    room.run("login alice")
    room.session._forget_password()
    room.gateway.expire()

    def press_ctrl_c(*_, **__):
        raise click.Abort

    monkeypatch.setattr(click, "prompt", press_ctrl_c)
    with create_pipe_input() as typed, create_app_session(input=typed, output=DummyOutput()):
        typed.send_text(f"{PAY}\nhelp\n\x04")
        run_interactive(room.terminal, room.session, tmp_path / "shell_history")
    shown = capsys.readouterr()
    [item] = room.session.waiting.items
    assert f"The payment is saved as {item.request.payment_id}" in shown.err
    assert "1 queued and sent after you log in: login alice." in shown.out
    _, _, after = shown.out.partition("history [-n COUNT]")
    assert "are sent when alice logs in again" in after
    assert item.request.payment_id in after


def test_a_failed_outbox_send_says_why_and_has_its_own_exit_code(room, capsys):
    room.gateway.is_away = True
    assert room.run("login alice", PAY, PAY, is_kept_going=True) == 4
    assert room.terminal.run_line("outbox ls") == 0
    assert room.run("outbox send") == 4
    assert "2 still waiting, to be sent in this order: the gateway is away" in capsys.readouterr().err
