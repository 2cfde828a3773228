"""The shell's `statement`.

The output is collected in an unnamed temporary file, and printed only when it is complete. A long statement
therefore needs little memory, and a failure leaves no partial document in a file to which stdout is redirected.
"""

from collections.abc import Iterable, Iterator
from contextlib import closing
from datetime import UTC, datetime
from itertools import chain, groupby
from tempfile import SpooledTemporaryFile, gettempdir
from typing import IO
from zoneinfo import ZoneInfo

import click

from interbank import Client, Movement, StatementPart, StatementSummary
from interbank.money import format_money
from interbank.statement_formats import create_encoder
from nodes.common.errors import CommandError
from nodes.common.local_time import format_local
from orchestrator.output.console import fit_terminal, stream_table
from orchestrator.shell.parser import ShowStatement
from orchestrator.shell.session import ShellSession

_IN_MEMORY_BYTES = 1024 * 1024
_PRINTED_AT_ONCE = 64 * 1024
_HEADER = "TIME", "ID", "KIND", "COUNTERPARTY", "AMOUNT", "BALANCE", "MEMO"


def print_statements(session: ShellSession, command: ShowStatement, output: str) -> bool:
    """Print the statements as a ``table`` or in a `StatementFormat`. Return False if the user has no accounts."""
    with SpooledTemporaryFile(_IN_MEMORY_BYTES, "w+", encoding="utf-8", newline="") as file:
        if not session.query(lambda client: _collect(client, command, output, file)):
            return False
        file.seek(0)
        while (
            text := "".join(file.readlines(_PRINTED_AT_ONCE)) if output == "table" else file.read(_PRINTED_AT_ONCE)
        ):
            click.echo(text if output in ("table", "json") else text.encode(), nl=False)
    return True


def _collect(client: Client, command: ShowStatement, output: str, file: IO[str]) -> bool:
    first, last, zone, bank, user = command.first, command.last, command.time_zone, command.bank, command.user
    file.seek(0)
    file.truncate()  # An earlier attempt may have lost its session midway.
    with closing(client.statement_parts(first, last, time_zone=zone, bank=bank, user=user)) as stream:
        if (first_part := next(stream, None)) is None:
            return False
        if output.startswith("camt053"):
            _require_one_account(first_part.summaries)
        parts = chain([first_part], stream)
        try:
            for text in _render_tables(parts) if output == "table" else _encode(parts, output):
                file.write(text)
            file.flush()
        except OSError as error:
            raise CommandError(
                f"cannot collect the statement in {gettempdir()}: {error.strerror}; set TMPDIR to another"
                " directory"
            ) from error
    return True


def _require_one_account(summaries: Iterable[StatementSummary]) -> None:
    """Ask for the choice in the shell's own words, before the encoder would ask for it in the library's."""
    banks = [summary.account.partition("@")[2] for summary in summaries if summary.opening_minor is not None]
    if len(banks) > 1:
        choices = " or ".join(f"`at {bank}`" for bank in banks)
        raise CommandError(f"a camt.053 document describes one account; choose it by adding {choices}")


def _encode(parts: Iterable[StatementPart], file_format: str) -> Iterator[str]:
    encoder = create_encoder(file_format)
    for part in parts:
        yield "".join(encoder.encode(part))
    yield encoder.finish()


def _render_tables(parts: Iterable[StatementPart]) -> Iterator[str]:
    for summary, own_parts in groupby(parts, lambda part: part.summary):
        movements = chain.from_iterable(part.movements for part in own_parts)
        yield from (f"{line}\n" for line in _render_table(summary, movements))


def _render_table(summary: StatementSummary, movements: Iterable[Movement]) -> Iterator[str]:
    currency, local = summary.currency, summary.local_time
    rows = (
        (
            format_local(local(movement.payment.decided_at), zone=ZoneInfo(summary.time_zone)),
            movement.payment.transaction_id,
            movement.payment.kind,
            movement.counterparty,
            ("+" if movement.change_minor > 0 else "") + format_money(movement.change_minor, currency),
            "-" if movement.balance_minor is None else format_money(movement.balance_minor, currency),
            movement.payment.remittance,
        )
        for movement in movements
    )
    period = f"from {local(summary.start):%Y-%m-%d %H:%M %z} to {local(summary.end):%Y-%m-%d %H:%M %z}"
    yield from fit_terminal([f"{summary.account}, {period} ({summary.time_zone})"])
    if summary.opening_minor is None or summary.closing_minor is None:
        yield from stream_table(chain([_HEADER], rows))
        note = (
            "This bank has its own ledger. Ask the bank for the balances, and for transactions made outside this"
            " gateway."
        )
        yield from fit_terminal([note])
        return
    opening = "opening", "", "", "", "", format_money(summary.opening_minor, currency), ""
    label = "so far" if summary.end > datetime.now(UTC) else "closing"
    last = label, "", "", "", "", format_money(summary.closing_minor, currency), ""
    yield from stream_table(chain([_HEADER, opening], rows, [last]))
