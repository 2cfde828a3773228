"""`cluster shell`: log in as a user to make payments and view balances and history."""

import io
import os
import signal
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress

import click

from interbank.deadlines import deadlines
from interbank.names import fold_user
from interbank.text_files import marked_encoding
from nodes.common.errors import CommandError
from orchestrator.cli.options import DURATION, folder_option, password_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.errors import OK
lazy from interbank import Outbox
lazy from interbank.failpoints import set_failpoint_hook
lazy from nodes.common.failpoints import failpoint
lazy from nodes.storage import enable_storage_failpoints
lazy from orchestrator.config.cluster_yaml import load_config
lazy from orchestrator.shell import repl
lazy from orchestrator.shell.commands import Interpreter
lazy from orchestrator.shell.parser import ParseError, ShowStatement, parse
lazy from orchestrator.shell.session import Passwords, ShellSession, connect


@click.command()
@folder_option
@click.option(
    "-u",
    "--user",
    type=fold_user,
    metavar="USER",
    default="",
    help="Log in as this user before running any commands.",
)
@click.option(
    "-e",
    "--execute",
    "lines",
    multiple=True,
    help="Run this shell command instead of starting an interactive shell. Repeat this option to run several"
    " commands in order.",
)
@click.option(
    "--keep-going",
    is_flag=True,
    help="Run each line of a script as soon as it is read, and continue even if a line fails. By default, the"
    " shell checks the whole script first, and stops at the first failure. With this option, every"
    " transaction that is read from standard input needs an idempotency key.",
)
@click.option(
    "--force",
    is_flag=True,
    help="Make a payment without an idempotency key even if it looks like a repeat of an earlier payment. Payments"
    " that have a key (`id KEY`) are still made only once.",
)
@click.option(
    "--wait",
    "wait_s",
    type=DURATION,
    show_default="5s, or 2.5 times the cluster's payment timeout if that is longer",
    help="How long a script keeps trying to send a payment before it leaves the payment queued in the outbox. An"
    " interactive shell ignores this option.",
)
@password_option
@click.option(
    "-o",
    "--output",
    type=click.Choice(["table", "wide", "json", "csv", "camt053", "camt053.08"]),
    default="table",
    show_default=True,
    help="The output format. `table` and `wide` are for people to read, and `json` is for scripts. `csv`,"
    " `camt053` and `camt053.08` are formats for account statements. With these three, statements are written to"
    " standard output, and all other results to standard error.",
)
def shell(
    *,
    user: str,
    lines: tuple[str, ...],
    keep_going: bool,
    force: bool,
    wait_s: float | None,
    password: str | None,
    output: str,
    folder: ClusterFolder,
) -> None:
    """Log in as a user to make payments and view balances and history.

    The shell reads commands interactively, from `-e` options, or from a pipe. Type `help` in the shell to list its
    commands.

    The shell prompts for the user's password. If there is no terminal, provide the password with `--password-file`
    or in the CLUSTER_PASSWORD environment variable. In each case you can give an API key instead of the password,
    which is how a user who has a passkey logs in.

    While the gateway is unavailable, the shell queues payments in a local outbox, and sends them when the gateway
    is available again.

    In a script, give every transaction an idempotency key by adding `id KEY` to its line. The transaction is then
    made only once, however often the script runs. The shell checks a script before it runs the first line, and
    refuses a script with several transactions unless each of them has a key.

    A non-interactive shell exits with 0 if every line succeeded. Otherwise, the exit code describes the first line
    that failed, according to that line's state when the shell exits:

    \b
      1  The line could not be executed.
      2  The line is not a valid command, or lacks an idempotency key.
      3  The payment, or at least one payment in a file, was declined.
      4  The payment is queued, and the next shell will send it. Do not pay again.
      7  The outcome is unknown. Repeat a refund, authorize, capture, void or
         charge command with the same idempotency key. Repeat an approve or
         pay-file command unchanged.

    \b
    Examples:
      cluster shell
      cluster shell -u alice
      cluster shell -u alice -e "balance HDFC" -e "pay bob@HDFC 1000 from ICICI"
      echo "history -n 5" | CLUSTER_PASSWORD=... cluster shell -u alice -o json
      cluster shell -u alice --password-file alice.key -e balance
    """
    config = load_config(folder.config)
    wait_s = deadlines.call_s if wait_s is None else wait_s
    enable_storage_failpoints(folder.failpoint_file("shell") if config.is_test else None)
    set_failpoint_hook(failpoint if config.is_test else None)
    is_interactive = not lines and sys.stdin.isatty()
    # Only one shell of a user sends at a time, so one that Ctrl-Z suspended would block the others.
    signal.signal(signal.SIGTSTP, signal.SIG_IGN)
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is signal.SIG_DFL:  # nohup ignores SIGHUP
            signal.signal(number, lambda received, _: sys.exit(128 + received))  # reports the payment in flight
    with connect(config) as client:
        session = ShellSession(
            client,
            Outbox(folder.outbox),
            config.currency,
            passwords=_password_sources(user, password, is_interactive=is_interactive),
            patience_s=0.0 if is_interactive else wait_s,
            sends_at_login=is_interactive,
        )
        interpreter = Interpreter(
            session,
            banks=config.banks,
            is_json=output == "json",
            file_format=_file_format(output, lines),
            is_interactive=is_interactive,
            prompt=repl.prompt_user if is_interactive else None,
            is_forced=force,
        )
        try:
            if user:
                interpreter.run_line(f"login {user}")
            if is_interactive:
                repl.run_repl(interpreter, session, folder.shell_history, list(config.banks))
                return
            script: Iterable[str] = lines or _read_stdin()
            may_run = keep_going or interpreter.exit_code == OK
            if keep_going and not lines:
                interpreter.require_keys()
            elif may_run:
                script = list(script)
                may_run = interpreter.check_script(script, keep_going=keep_going)
            if may_run:
                interpreter.run_lines(script, keep_going=keep_going)
                interpreter.send_pending()
        finally:
            session.close()
    interpreter.end_script()
    sys.exit(interpreter.exit_code)


def _file_format(output: str, lines: tuple[str, ...]) -> str:
    """Return the format of the file that stdout is reserved for, if any. Even a greeting would spoil it."""
    for line in lines:
        with suppress(ParseError):  # reported when the line runs
            if isinstance(command := parse(line), ShowStatement) and command.file_format:
                return command.file_format
    return "" if output in ("table", "wide", "json") else output


def _read_stdin() -> Iterator[str]:
    """Yield the lines of stdin. Invalid UTF-8 is kept, so that the parser rejects only its line."""
    if isinstance(sys.stdin, io.TextIOWrapper):
        start = sys.stdin.buffer.peek(2) if isinstance(sys.stdin.buffer, io.BufferedReader) else b""
        sys.stdin.reconfigure(encoding=marked_encoding(start) or "utf-8", errors="surrogateescape")
    try:
        for line in sys.stdin:
            yield line.rstrip("\r\n")
    except UnicodeError:
        raise CommandError("the script is not valid text; save it as UTF-8") from None


def _password_sources(user: str, given: str | None, *, is_interactive: bool) -> Passwords:
    known = os.environ.get("CLUSTER_PASSWORD") if given is None else given
    if is_interactive:  # several users may log in, so the known password is only for the one named by -u
        return Passwords(known if user else None, user, _prompt_password, _prompt_new_password)
    return Passwords(known, prompt=_prompt_password if sys.stdin.isatty() else None)


def _prompt_password(user: str) -> str:
    return _prompt_hidden(f"Password for {user}", confirm=False)


def _prompt_new_password() -> str:
    return _prompt_hidden("New password", confirm=True)


def _prompt_hidden(question: str, *, confirm: bool) -> str:
    try:
        return str(click.prompt(question, hide_input=True, confirmation_prompt=confirm, err=True))
    except click.Abort:
        raise KeyboardInterrupt from None  # returns to the shell's prompt, which reports a payment in progress
