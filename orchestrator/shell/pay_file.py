"""The shell's `pay-file` command. It needs no outbox, because running it again resumes where it stopped."""

import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryFile

import click

from interbank import (
    ClientError,
    DuplicateFile,
    FileResult,
    InvalidFile,
    PaymentFile,
    PaymentResult,
    UnderfundedFile,
    describe_reason,
    pain,
    read_payment_file,
)
from interbank.file_payer import summarize
from interbank.money import format_money
from interbank.sanitize import escape_unprintable
from nodes.common.errors import CommandError
from nodes.common.files import atomic_write
from nodes.common.progress import Progress
from orchestrator.output.errors import DECLINED, FAILED, OK, OUTCOME_UNKNOWN
from orchestrator.output.formats import pluralize
from orchestrator.shell.parser import PayFile
from orchestrator.shell.rendering import Output
from orchestrator.shell.session import ShellSession

_RUN_AGAIN = "Run the same command again: it resumes where it stopped, and pays nothing twice."


def pay_file(session: ShellSession, command: PayFile, prompt: Callable[[str], str] | None) -> tuple[Output, int]:
    """Make the payments in a file, and return the summary and the exit code.

    If ``prompt`` is given, the user is asked for confirmation first. An error is raised only before any payment is
    made.
    """
    source = Path(command.path).expanduser()
    choices = {
        "force": command.is_forced,
        "all_or_nothing": command.is_all_or_nothing,
        "allow_partial": command.allows_partial,
    }
    try:
        file = read_payment_file(
            source,
            command.key,
            session.currency,
            encoding=command.encoding,
            encoding_option="`--encoding windows-1252`",
        )
        total = format_money(file.total_minor, file.currency)
        count = pluralize(file.count, "payment")
        click.echo(f"'{escape_unprintable(file.name)}': {count}, {total} in total.", err=True)
        if file.ignored:
            click.echo(
                f"These fields are ignored, and are not passed on to the payees: {', '.join(file.ignored)}.",
                err=True,
            )
        report = None if command.is_dry_run else _report_path(command, is_csv=file.format == "csv")
        if report is None or prompt:
            checked = session.pay_file(file, dry_run=True, **choices)
            if report is None or (prompt and prompt("Pay them? Type yes: ").lower() != "yes"):
                return Output(["The file is valid. This run paid nothing."], summarize(checked)), OK
        return _pay(session, file, report, choices)
    except InvalidFile as error:
        is_duplicate = isinstance(error, DuplicateFile)
        if not command.is_dry_run and (refusal := error.report()):
            report = _report_path(command, is_csv=False)
            # The record of what an earlier version of this file has paid must not be replaced by a rejection.
            earlier = report.read_bytes() if os.access(report, os.R_OK) else b""
            is_same = is_duplicate or pain.element("OrgnlMsgId", error.name).encode() in earlier
            has_outcomes = is_same and b"<TxSts>" in earlier
            if not has_outcomes and _write_report(report, refusal):
                click.echo(f"Report: {report}", err=True)
        reasons = str(error)
        if is_duplicate:
            summary, *rows = error.mistakes
            lines = [f"line {row.line}: {row.message}" for row in rows]
            reasons = "\n".join([f"{summary.message} (pay-file ... --force)", *lines])
        elif isinstance(error, UnderfundedFile):
            other = "" if command.is_all_or_nothing else ", or add --allow-partial to have the rest declined"
            advice = f"Add money and run the same command again{other}."
            reasons = "\n".join([*(mistake.message for mistake in error.mistakes), advice])
        raise CommandError(f"{source} is refused, and this run paid nothing:\n{reasons}") from error
    except OSError as error:
        raise CommandError(f"cannot read {source}: {error.strerror}") from error


def _pay(session: ShellSession, file: PaymentFile, report: Path, choices: dict[str, bool]) -> tuple[Output, int]:
    try:
        with Progress("paying", file.count) as bar:
            result = session.pay_file(file, progress=lambda done, _: bar.advance_to(done), **choices)
        is_written = _write_report(report, result.report())
    except KeyboardInterrupt, SystemExit:
        with suppress(OSError):  # after SIGHUP there is no terminal
            click.echo(f"Interrupted; some payments may have been made. {_RUN_AGAIN}", err=True)
        raise
    return _render(result, report if is_written else None, is_group=choices["all_or_nothing"])


def _render(result: FileResult, report: Path | None, *, is_group: bool) -> tuple[Output, int]:
    fields = summarize(result) | {"report": report and str(report)}
    counts = "{paid:,} paid now, {already_paid:,} already paid, {declined:,} declined, {unknown:,} unknown."
    lines = [counts.format(**fields), *([f"Report: {report}"] if report else [])]
    for row, answer in zip(result.file.instructions, result.outcomes, strict=True) if is_group else ():
        if isinstance(answer, PaymentResult) and answer.reason not in ("", "other_leg_declined"):
            lines.insert(
                0, f"Nobody was paid, because line {row.line} was declined: {describe_reason(answer.reason)}."
            )
    if fields["unknown"]:
        cause = next(each for each in result.outcomes if isinstance(each, ClientError) and each.may_have_moved)
        click.echo(f"error: {cause.message}. {_RUN_AGAIN}", err=True)
    code = OUTCOME_UNKNOWN if fields["unknown"] else DECLINED if fields["declined"] else OK if report else FAILED
    return Output(lines, fields), code


def _report_path(command: PayFile, *, is_csv: bool) -> Path:
    """Return where the report goes. Raises `CommandError` if it cannot be written there."""
    source = Path(command.path).expanduser()
    beside = source.with_name(f"{source.stem}.report.{'csv' if is_csv else 'xml'}")
    path = Path(command.report).expanduser() if command.report else beside
    try:
        if path.exists() and (not path.is_file() or path.samefile(source)):
            raise CommandError(f"the report would replace {path}; name another file with --report")
        TemporaryFile(dir=path.parent).close()
    except OSError as error:
        raise CommandError(f"cannot write {path}: {error.strerror}; name another file with --report") from error
    return path


def _write_report(path: Path, content: bytes) -> bool:
    try:
        atomic_write(path, content)
    except OSError as error:
        click.echo(f"error: cannot write {path}: {error.strerror}. {_RUN_AGAIN}", err=True)
        return False
    return True
