"""Reads lines from a person, -e or a pipe, and shows the results."""

import io
import json
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import click

from interbank import CannotCancel, ClientError, OutboxError, OutboxItem, OutboxState
from orchestrator.output.console import fit_terminal
from orchestrator.output.errors import DECLINED, FAILED, OK, QUEUED, USAGE, CommandError
from orchestrator.shell import parser as language
from orchestrator.shell.commands import (
    Choose,
    Command,
    LogIn,
    LogOut,
    Pay,
    Plain,
    ShowBalance,
    ShowHistory,
    Watch,
)
from orchestrator.shell.parser import Mistake, parse
from orchestrator.shell.rendering import describe_item, describe_waiting, render_json, render_text
from orchestrator.shell.results import Outboxed, Result, Sent
from orchestrator.shell.session import ShellSession

_SILENT_S = 1.0
"""How long a person may see nothing."""
_SAVED = (
    "No answer yet. The payment is saved: Ctrl-C returns to the prompt, and sending continues in the background."
)
_UNSAVED = "The payment is not saved yet, because another program is using the outbox. Ctrl-C cancels it."
_GREETING = "Type `help` for all commands, or a number from this menu:\n" + language.MENU


class Terminal:
    """Runs lines in a session. ``ask`` gets further answers from the source of the lines."""

    def __init__(self, session: ShellSession, *, is_json: bool, is_typed: bool, ask: Callable[[str], str]) -> None:
        self.is_over = False
        self._session = session
        self._is_json = is_json
        self._is_typed = is_typed
        self._ask = ask
        self._ends: dict[str | int, int] = {}  # exit codes of failed lines and of payments, in their order
        self._ended_since: list[OutboxItem] = []  # after a program was told that they wait
        session.waiting.tell = self._tell

    @property
    def code(self) -> int:
        """The exit code of the first failure, by the current state of its payments."""
        return next(filter(None, self._ends.values()), OK)

    def conclude(self) -> int:
        """Return the exit code once the session is closed; a program also gets the outcomes that it depends on."""
        # Only now: a program that reads one object for each command would take them for the next answer.
        if self._is_json:
            for item in self._ended_since:
                click.echo(json.dumps(render_json(Sent(item)), ensure_ascii=False))
        return self.code

    def run_line(self, line: str) -> int:
        """Run a line and show its result; return its exit code."""
        try:
            command = parse(line)
            return OK if command is None else self._run(command)
        except Mistake as error:
            return self._complain(error, USAGE)
        except (CommandError, CannotCancel, ClientError, OutboxError) as error:
            return self._complain(error, FAILED)

    def _run(self, command: Command) -> int:
        match command:
            case Plain.QUIT:
                self.is_over = True
            case Plain.HELP:
                click.echo(language.HELP)
            case Plain.SHOW_MENU:
                click.echo(language.MENU)
            case Watch(seconds):
                self._watch(seconds)
            case Choose(number):
                return self._run(self._fill_in(number))
            case LogIn(""):
                return self._run(LogIn(self._ask_until("User: ", language.read_user)))
            case Pay():
                return self._pay(command)
            case _:
                return self._show(self._session.perform(command))
        return OK

    def _pay(self, command: Pay) -> int:
        if self._is_typed and not self._is_meant(command):
            click.echo("Not paid a second time.")
            return OK
        try:
            with self._saying_that_it_waits():
                result = self._session.perform(command)
            return self._show(result)
        except KeyboardInterrupt:
            self._tell_of_interrupted()
            raise
        finally:
            self._session.waiting.forget_saved()

    def _is_meant(self, command: Pay) -> bool:
        """Ask before the same payment is made again: people often repeat one that seems to hang."""
        with self._saying_that_it_waits():
            same = self._session.find_same(command)
        if same is None:
            return True
        said = describe_item(same, self._session.trouble)
        click.echo(f"You have already asked for the same payment. {said}", err=True)
        return self._ask("Pay a second time? Type yes: ").strip().lower() == "yes"

    def _tell_of_interrupted(self) -> None:
        """Report the state of an interrupted payment, which may have been saved or completed by then."""
        sent = self._session.find_interrupted()
        if sent is None:
            click.echo("Nothing was saved, and nothing was paid.", err=True)
        elif sent.item.state.is_final:
            self._show(sent)
        else:
            payment_id = sent.item.request.payment_id
            click.echo(f"The payment is saved as {payment_id}: `outbox ls` shows its state.", err=True)

    @contextmanager
    def _saying_that_it_waits(self) -> Iterator[None]:
        """If an answer takes long, tell a person what happens if they stop waiting."""
        is_over = threading.Event()
        if self._is_typed:
            threading.Thread(target=self._say_how_it_waits, args=(is_over,), daemon=True).start()
        try:
            yield
        finally:
            is_over.set()

    def _say_how_it_waits(self, is_over: threading.Event) -> None:
        told = ""
        while not is_over.wait(_SILENT_S):
            if self._session.is_login_needed:
                continue  # The password is being asked for.
            said = _SAVED if self._session.waiting.is_saved else _UNSAVED
            if said != told:
                click.echo(said, err=True)
            told = said

    def _show(self, result: Result) -> int:
        try:
            if self._is_json:
                click.echo(json.dumps(render_json(result), ensure_ascii=False))
            else:
                click.echo("\n".join(fit_terminal(render_text(result))))
        except OSError as error:
            if not isinstance(result, Sent):
                raise
            # An error here would make the user pay again.
            _write_no_more()
            click.echo(f"This could not be printed ({error.strerror}): {describe_item(result.item)}", err=True)
        match result:
            case Sent(item):
                return self._note_ends([item])
            case Outboxed(items, was_sent=True, trouble=trouble):
                waits = [item for item in items if not item.state.is_final]
                if waits and trouble:
                    order = ", to be sent in this order" if len(waits) > 1 else ""
                    click.echo(f"{len(waits)} still waiting{order}: {language.name_as_typed(trouble)}", err=True)
                return self._note_ends(items)
        return OK

    def _note_ends(self, items: Sequence[OutboxItem]) -> int:
        """Record the exit codes of ``items``; return the first that is not OK."""
        ends: dict[str | int, int] = {item.request.payment_id: _judge(item) for item in items}
        self._ends |= ends
        return next(filter(None, ends.values()), OK)

    def _tell(self, item: OutboxItem) -> None:
        """Report a payment that has ended in the background."""
        if item.request.payment_id in self._ends:
            self._note_ends([item])
            self._ended_since.append(item)
        click.echo(describe_item(item), err=True)

    def _watch(self, seconds: float) -> None:
        ends = time.monotonic() + seconds if seconds else float("inf")
        try:
            for listed in self._session.watch():
                if listed.payments:
                    self._show(listed)
                if time.monotonic() >= ends:
                    return
        except KeyboardInterrupt:
            click.echo("", err=True)

    def _fill_in(self, number: int) -> Command:
        """Ask for the parts of a command that was chosen by its number."""
        match number:
            case 1:
                return LogIn("")
            case 2:
                return Pay(
                    self._ask_until("Pay to, such as bob@HDFC: ", language.read_account),
                    self._ask("Amount: ").strip(),
                    self._ask_until("From your account at the bank, such as ICICI: ", language.read_bank),
                    self._ask("Memo (optional): "),
                )
            case 3:
                bank = self._ask_until(
                    "Bank (empty for all): ", lambda text: text.strip() and language.read_bank(text)
                )
                return ShowBalance(bank)
            case 4:
                return ShowHistory(language.HISTORY_COUNT)
            case _:
                return LogOut()

    def _ask_until(self, question: str, read: Callable[[str], str]) -> str:
        """Ask until the answer is valid; without a person the first answer counts."""
        while True:
            try:
                return read(self._ask(question))
            except Mistake as error:
                if not self._is_typed:
                    raise
                click.echo(f"error: {error}", err=True)

    def _complain(self, error: Exception, code: int) -> int:
        self._ends[len(self._ends)] = code
        said = language.name_as_typed(str(error))
        if self._is_json:
            click.echo(json.dumps({"error": said, "exit_code": code}, ensure_ascii=False))
        click.echo(f"error: {said}", err=True)
        return code


def run_lines(terminal: Terminal, lines: Iterator[str], *, is_kept_going: bool) -> None:
    """Run lines until the first failure, or all of them if ``is_kept_going``."""
    for line in lines:
        code = terminal.run_line(line)
        if terminal.is_over or (code and not is_kept_going):
            break


def ask_person(question: str) -> str:
    """Return what a person answers; both Ctrl-C and Ctrl-D lead back to the shell's prompt."""
    from prompt_toolkit import prompt
    from prompt_toolkit.patch_stdout import patch_stdout

    try:
        with patch_stdout():
            return prompt(question)
    except EOFError:
        raise KeyboardInterrupt from None


def run_interactive(terminal: Terminal, session: ShellSession, history: Path, banks: Sequence[str] = ()) -> None:
    """Run the lines that a person types, with completion, history and a status line."""
    from prompt_toolkit import PromptSession
    from prompt_toolkit.completion import CompleteEvent, Completer, Completion
    from prompt_toolkit.document import Document
    from prompt_toolkit.history import FileHistory
    from prompt_toolkit.patch_stdout import patch_stdout

    class CommandCompleter(Completer):
        def get_completions(self, document: Document, _: CompleteEvent) -> Iterator[Completion]:
            line = document.text_before_cursor
            for each in language.complete(line, banks):
                yield Completion(each, start_position=-len(line.rpartition(" ")[2]))

    class CommandHistory(FileHistory):
        def store_string(self, string: str) -> None:
            # Do not save invalid commands: they may contain a password, which many type after `login alice`.
            with suppress(Mistake):
                parse(string)
                super().store_string(string)

    history.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    history.touch(mode=0o600)
    prompt: PromptSession[str] = PromptSession(
        history=CommandHistory(str(history)),
        completer=CommandCompleter(),
        complete_while_typing=False,
        bottom_toolbar=lambda: _describe_session(session),
        refresh_interval=1.0,  # The gateway may go and come back while nobody types.
    )
    click.echo(_GREETING)
    while not terminal.is_over:
        try:
            with patch_stdout():
                line = prompt.prompt(f"{session.user or 'cluster'}> ")
            run_lines(terminal, iter(line.splitlines()), is_kept_going=True)  # several lines if they were pasted
        except KeyboardInterrupt:
            what_next = (
                f"and sent after you log in: login {session.user}"
                if session.is_login_needed
                else "and sent in the background"
            )
            waiting = f" {len(session.waiting.items)} queued {what_next}." if session.waiting.items else ""
            click.echo(f"Interrupted.{waiting} Type `quit` to leave.")
        except EOFError:
            break
    session.close()
    for line in fit_terminal(
        describe_waiting(session.waiting.items, f"are sent when {session.user} logs in again")
    ):
        click.echo(line)


def read_lines() -> Iterator[str]:
    """Yield the piped lines; bytes that are not text make their line a mistake."""
    if isinstance(sys.stdin, io.TextIOWrapper):
        sys.stdin.reconfigure(errors="surrogateescape")
    for line in sys.stdin:
        yield line.rstrip("\n")


def _write_no_more() -> None:
    """Discard all further output to stdout, so that Python does not fail again when it flushes at exit."""
    with suppress(OSError, ValueError):  # stdout may not be a file
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _describe_session(session: ShellSession) -> str:
    who = session.user if session.is_logged_in else f"{session.user or 'nobody'} (not logged in)"
    line = session.trouble or ("connected" if session.is_logged_in else "-")
    if session.is_login_needed:
        line = f"log in to send what is queued: login {session.user}"
    return f" {who} | {line} | {len(session.waiting.items)} queued"


def _judge(item: OutboxItem) -> int:
    if item.state in (OutboxState.COMMITTED, OutboxState.CANCELLED):
        return OK
    if item.state is OutboxState.DECLINED:
        return DECLINED
    return FAILED if item.state.is_final else QUEUED
