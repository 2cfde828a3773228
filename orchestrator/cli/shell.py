"""`cluster shell`: log in, pay, and look at accounts."""

import os
import signal
import sys
from typing import TYPE_CHECKING

import click

from orchestrator.cli.options import DURATION, folder_option, output_option, password_option
from orchestrator.config.folder import ClusterFolder
from orchestrator.output.errors import OK

if TYPE_CHECKING:
    from orchestrator.shell.passwords import Passwords


@click.command()
@folder_option
@click.option("-u", "--user", default="", help="Log in as this user first.")
@click.option("-e", "--execute", "lines", multiple=True, help="Run this line; may be repeated.")
@click.option("--keep-going", "is_kept_going", is_flag=True, help="Continue after a line that failed.")
@click.option(
    "--wait",
    "wait_s",
    type=DURATION,
    default="5s",
    show_default=True,
    help="How long to try to send a payment before leaving it queued; ignored in an interactive shell.",
)
@password_option
@output_option
def shell(
    *,
    user: str,
    lines: tuple[str, ...],
    is_kept_going: bool,
    wait_s: float,
    password: str | None,
    output: str,
    folder: ClusterFolder,
) -> None:
    """Log in, pay, and see balances and history: interactively, with -e "...", or from a pipe.

    The shell asks for the password; without a terminal it comes from --password-file or CLUSTER_PASSWORD.
    While the gateway is unavailable, payments are saved, and sent when it is back.

    \b
    Exit code of a non-interactive shell, for the first line that failed, by its state at the end:
      1  it could not be carried out
      2  it is not a valid command
      3  the payment was declined
      4  the payment is queued, and the next shell will send it: do not pay again
    \b
    Examples:
      cluster shell
      cluster shell -u alice
      cluster shell -u alice -e "balance HDFC" -e "pay bob@HDFC 1000 from ICICI"
      echo "history -n 5" | CLUSTER_PASSWORD=... cluster shell -u alice -o json
    """
    from interbank import Outbox
    from interbank.failpoints import set_failpoint_hook
    from nodes.common.failpoints import failpoint
    from nodes.storage.sqlite.failpoint_vfs import enable_storage_failpoints
    from orchestrator.config.config import load
    from orchestrator.shell.connection import connect
    from orchestrator.shell.session import ShellSession
    from orchestrator.shell.terminal import Terminal, ask_person, read_lines, run_interactive, run_lines

    config = load(folder.config)
    enable_storage_failpoints(folder.crash_order("shell") if config.is_test else None)
    set_failpoint_hook(failpoint if config.is_test else None)
    is_typed = not lines and sys.stdin.isatty()
    # Only one shell of a user sends at a time: if Ctrl-Z stopped it, the others would wait for ever.
    signal.signal(signal.SIGTSTP, signal.SIG_IGN)
    given = iter(lines) if lines else read_lines()
    with connect(config) as client:
        session = ShellSession(
            client,
            Outbox(folder.outbox),
            config.currency,
            passwords=_find_passwords(user, password, is_typed=is_typed),
            patience_s=0.0 if is_typed else wait_s,
        )
        session.sends_at_login = is_typed
        # Further answers come from the person who types, or are the lines that follow.
        ask = ask_person if is_typed else lambda _: next(given, "")
        terminal = Terminal(session, is_json=output == "json", is_typed=is_typed, ask=ask)
        try:
            if user:
                terminal.run_line(f"login {user}")
            if is_typed:
                run_interactive(terminal, session, folder.shell_history, list(config.banks))
            elif terminal.code == OK or is_kept_going:
                run_lines(terminal, given, is_kept_going=is_kept_going)
                session.finish()
        finally:
            session.close()
    sys.exit(OK if is_typed else terminal.conclude())


def _find_passwords(user: str, given: str | None, *, is_typed: bool) -> "Passwords":
    from orchestrator.shell.passwords import Passwords

    at_hand = os.environ.get("CLUSTER_PASSWORD") if given is None else given
    # A person may log in as several users. A script has one password, and with -e perhaps a terminal to ask at.
    if not is_typed:
        return Passwords(at_hand, ask=_ask_password if sys.stdin.isatty() else None)
    return Passwords(at_hand if user else None, user, _ask_password, _ask_new_password)


def _ask_password(user: str) -> str:
    return _ask_hidden(f"Password for {user}")


def _ask_new_password() -> str:
    return _ask_hidden("New password", is_confirmed=True)


def _ask_hidden(question: str, *, is_confirmed: bool = False) -> str:
    try:
        answer: str = click.prompt(question, hide_input=True, confirmation_prompt=is_confirmed, err=True)
    except click.Abort:
        # Also during a payment: Ctrl-C returns to the shell's prompt, which reports the payment's state.
        raise KeyboardInterrupt from None
    return answer
