"""The interactive prompt, with completion, history and a status line."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import click
from prompt_toolkit import PromptSession, prompt
from prompt_toolkit.completion import CompleteEvent, Completer, Completion
from prompt_toolkit.document import Document
from prompt_toolkit.history import FileHistory
from prompt_toolkit.patch_stdout import patch_stdout

from orchestrator.output.console import fit_terminal
from orchestrator.shell.commands import Interpreter
from orchestrator.shell.parser import MENU, ParseError, complete, parse
from orchestrator.shell.rendering import describe_error, describe_left_behind
from orchestrator.shell.session import ShellSession


class _CommandCompleter(Completer):
    def __init__(self, banks: Sequence[str]) -> None:
        self._banks = banks

    def get_completions(self, document: Document, _: CompleteEvent) -> Iterator[Completion]:
        line = document.text_before_cursor
        for word in complete(line, self._banks):
            yield Completion(word, start_position=-len(line.rpartition(" ")[2]))


class _CommandHistory(FileHistory):
    def store_string(self, string: str) -> None:
        # An invalid line is not stored: it may contain an API key, or a password typed after `login alice`.
        with suppress(ParseError):
            parse(string)
            super().store_string(string)


def prompt_user(question: str) -> str:
    """Read one line from the terminal. Both Ctrl-C and Ctrl-D raise `KeyboardInterrupt`."""
    try:
        with patch_stdout():
            return prompt(question)
    except EOFError:
        raise KeyboardInterrupt from None


def run_repl(interpreter: Interpreter, session: ShellSession, history: Path, banks: Sequence[str] = ()) -> None:
    """Run the lines that the user types until `quit` or Ctrl-D, then close the session."""
    history.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    history.touch(mode=0o600)
    reader: PromptSession[str] = PromptSession(
        history=_CommandHistory(str(history)),
        completer=_CommandCompleter(banks),
        complete_while_typing=False,
        bottom_toolbar=lambda: _status_line(session),
        refresh_interval=1.0,
    )
    click.echo(f"Type `help` for all commands, or a number from this menu:\n{MENU}")
    while not interpreter.has_quit:
        try:
            with patch_stdout():
                text = reader.prompt(f"{session.user or 'cluster'}> ")
            interpreter.run_lines(text.splitlines(), keep_going=True)  # pasted text may have several lines
        except KeyboardInterrupt:
            when = f"after you log in: login {session.user}" if session.needs_login else "in the background"
            queued = f" {len(session.pending.items)} queued and sent {when}." if session.pending.items else ""
            click.echo(f"Interrupted.{queued} Type `quit` to leave.")
        except EOFError:
            break
    session.close()
    for line in fit_terminal(describe_left_behind(session.pending.items)):
        click.echo(line)


def _status_line(session: ShellSession) -> str:
    user = session.user if session.is_logged_in else f"{session.user or 'nobody'} (not logged in)"
    state = describe_error(session.wait_reason) or ("connected" if session.is_logged_in else "-")
    if session.needs_login:
        state = f"log in to send what is queued: login {session.user}"
    return f" {user} | {state} | {len(session.pending.items)} queued"
