"""`cluster audit`: proves that all records agree, or says which payment is wrong and how."""

import json
import sys
import time
from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import click

from orchestrator.cli.options import books_option, folder_option, output_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.errors import AUDIT_FAILED, FAILED
from orchestrator.output.formats import pluralize

_EVERY_S = 5.0
_ALARMS_SHOWN = 5


@click.command()
@click.option(
    "-w",
    "--watch",
    "is_watched",
    is_flag=True,
    help="Audit repeatedly, until Ctrl-C, even while a node is unavailable.",
)
@click.option("--files", "is_of_files", is_flag=True, help="Audit the files of a stopped cluster.")
@click.option(
    "--outbox",
    type=click.Path(path_type=Path, exists=True, dir_okay=False),
    help="The client outbox whose outcomes are checked.  [default: the shell's own]",
)
@books_option
@output_option
@folder_option
def audit(
    *,
    is_watched: bool,
    is_of_files: bool,
    outbox: Path | None,
    books: tuple[tuple[str, Path], ...],
    output: str,
    folder: ClusterFolder,
) -> None:
    """Compare the gateway's decisions, the books of every bank, and what clients were told.

    All records are read as of one moment, while payments continue. The audit checks the hash chains over all
    records and what nodes know of each other's, each account against its journal, each payment at the gateway
    and at its banks, and the total of all money.

    An alarm names a payment on which a bank and the gateway have disagreed, until an operator settles it, or
    one that an operator settled otherwise than its payer had been told. An alarm alone does not fail the audit;
    an error in the books appears as a finding.

    Exit code: 0 if everything agrees, 8 if something is wrong, 1 if the audit is not possible.

    \b
    Examples:
      cluster audit
      cluster audit -w
      cluster audit --files --outbox /backup/outbox.db
      cluster audit -o json | jq '.findings[]'
    """
    from interbank import ClientError

    if books and not is_of_files:
        raise click.UsageError("--bank needs --files: without it, the running banks are asked")
    while True:
        try:
            report = _look(folder, outbox, dict(books) if is_of_files else None)
        except ClientError as error:
            if not is_watched:
                raise
            lines = [str(error), *getattr(error, "__notes__", ())]
            for line in lines:
                click.echo(f"{_time_of_day()}cannot audit: {line}", err=True)
            if output == "json":
                click.echo(json.dumps({"error": "\n".join(lines), "exit_code": FAILED}))
        else:
            described = [json.dumps(_make_document(report))] if output == "json" else _describe(report, is_watched)
            click.echo("\n".join(described))
            if not is_watched:
                sys.exit(AUDIT_FAILED if report.findings else 0)
        time.sleep(_EVERY_S)


def _look(folder: ClusterFolder, outbox: Path | None, books: Mapping[str, Path] | None) -> Any:
    """Run one audit: of the files, with ``books`` from other hosts, or of the running cluster if that is None.

    If it fails because cluster.yaml has changed since `up`, or the cluster is down, notes on the error say so.
    """
    from interbank import ClientError
    from orchestrator.config.cluster_yaml import load_config
    from orchestrator.ops.audit import audit_files, audit_running, bank_databases, read_receipts
    from orchestrator.ops.drift import check_drift
    from orchestrator.ops.status import describe_nodes, is_down
    from orchestrator.supervisor.lock import cluster_read_lock

    config = load_config(folder.config)
    outbox = outbox or folder.outbox
    if books is not None:
        # Held while the files are open: a node started now could not open its file and would be given up.
        with cluster_read_lock(folder.state):
            return audit_files(folder, bank_databases(config, books), read_receipts(outbox))
    try:
        return audit_running(config, outbox)
    except ClientError as error:
        nodes = describe_nodes(folder)
        for line in check_drift(config, nodes):
            error.add_note(line)
        if is_down(nodes):
            error.add_note("the cluster is down: `cluster audit --files` audits what it has left")
        raise


def _time_of_day() -> str:
    return f"{datetime.now().astimezone():%H:%M:%S}  "


def _describe(report: Any, is_watched: bool) -> list[str]:
    from nodes.core.validation import format_payment_id
    from orchestrator.ops.audit import describe_money

    seen = f"{pluralize(report.decisions, 'decision')}, {pluralize(report.entries, 'entry', 'entries')}"
    verdict = f"FAILED, findings: {len(report.findings)}" if report.findings else "all records agree"
    time_of_day = _time_of_day() if is_watched else ""
    resolved = [
        f"resolved by {each.who} as {'committed' if each.commit else 'aborted'}: payment"
        f" {format_payment_id(each.payment_id)} of {each.payer}, epoch {each.epoch}: {each.why}"
        for each in report.resolutions
    ]
    recovered = [
        f"{each.summary} by {each.who},"
        f" {datetime.fromtimestamp(each.at_us / 1_000_000).astimezone():%Y-%m-%d %H:%M}: {each.why}"
        for each in report.recoveries
    ]
    more = len(report.alarms) - _ALARMS_SHOWN
    return [
        *map(str, report.findings),
        *map(str, report.alarms[:_ALARMS_SHOWN]),
        *([f"alarm: {more} more; -o json lists all"] if more > 0 else []),
        *recovered,
        *resolved,
        f"{time_of_day}money {describe_money(report)} | {seen} | {report.in_doubt} in doubt | {verdict}",
    ]


def _make_document(report: Any) -> dict[str, Any]:
    from nodes.core.validation import format_payment_id

    def write(found: Any) -> dict[str, Any]:
        return {
            "check": found.check,
            "node": found.node,
            "payment_id": format_payment_id(found.key[0]) if found.key else None,
            "payer": found.key[1] if found.key else None,
            "said": found.said,
        }

    return {
        "audited_at": datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ"),
        "is_clean": not report.findings,
        "money": {currency: sums._asdict() for currency, sums in report.money.items()},
        "decisions": report.decisions,
        "entries": report.entries,
        "in_doubt": report.in_doubt,
        "findings": list(map(write, report.findings)),
        "alarms": list(map(write, report.alarms)),
        "resolutions": [
            {**each._asdict(), "payment_id": format_payment_id(each.payment_id)} for each in report.resolutions
        ],
        "recoveries": [each._asdict() for each in report.recoveries],
    }
