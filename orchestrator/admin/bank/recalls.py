"""Prints payment recalls, for a bank and for the operator alike."""

import json
import sys
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, tzinfo
from typing import Any

import click

from interbank.csv_writer import Amount, Cell, CsvWriter, Dialect
from interbank.money import format_money
from interbank.sanitize import escape_unprintable
from interbank.v1.payment_recall_pb2 import PaymentRecall
from nodes.core.payment_recalls import RecallState
from nodes.presentation.payment_recalls import describe_answer, name_reason, name_request, name_state
from orchestrator.output.console import fit_terminal, render_table

_FIELDS = (
    *("id", "state", "transaction_id", "payer_account", "payee_account"),
    *("paid_minor", "refundable_minor", "amount_minor", "currency", "reason", "note"),
    *("requested_at", "expires_at", "answered_at"),
    *("needs_operator", "refusal", "operator", "reversal_transaction_id", "decline", "requested_minor"),
)


def print_recall(recall: PaymentRecall, output: str) -> None:
    """Print the state in which a command has left a recall."""
    if output == "json":
        click.echo(json.dumps(_to_json(recall)))
    else:
        line = f"{recall.id} is {name_state(recall.state)}. {describe_answer(recall)}"
        click.echo("\n".join(fit_terminal([escape_unprintable(line)])))


def print_recalls(recalls: Sequence[PaymentRecall], output: str, dialect: Dialect, zone: tzinfo) -> None:
    """Print a list as a ``table``, or as ``json`` or ``csv``."""
    if output == "json":
        click.echo(json.dumps({"recalls": [_to_json(recall) for recall in recalls]}))
    elif output == "csv":
        columns = [name.removesuffix("_minor") for name in _FIELDS]
        writer = CsvWriter(columns, dialect, with_bom=not sys.stdout.isatty())
        rows = writer.encode([_to_cell(recall, name, zone) for name in _FIELDS] for recall in recalls)
        click.echo(("".join(rows) + writer.finish()).encode(), nl=False)
    elif recalls:
        click.echo("\n\n".join("\n".join(render_table(_describe(recall, zone))) for recall in recalls))
    else:
        click.echo("There are no such recalls.", err=True)


def _describe(recall: PaymentRecall, zone: tzinfo) -> Iterator[tuple[str, str]]:
    """Yield one recall's rows. Each text of a bank ends its own row, so that it cannot pass for another fact."""
    paid = format_money(recall.paid_minor, recall.currency)
    yield "Recall", f"{recall.id}, {name_state(recall.state)}"
    yield "Payment", recall.transaction_id
    yield "Paid", f"{paid} from {recall.payer_account} to {recall.payee_account}"
    if recall.refundable_minor < recall.paid_minor:
        yield "Not refunded", format_money(recall.refundable_minor, recall.currency)
    yield "Requested", f"{recall.requested_at.ToDatetime(zone):%Y-%m-%d %H:%M %Z}"
    yield "Reason", name_reason(recall.reason)
    yield "Asked for", name_request(recall.requested_minor, recall.currency)
    if recall.note:
        yield "Note", recall.note
    yield "Answer", describe_answer(recall)
    if RecallState(recall.state) is RecallState.OPEN:
        yield "Expires", f"{recall.expires_at.ToDatetime(zone):%Y-%m-%d %H:%M %Z}"
    if recall.reversal_transaction_id:
        yield "Reversal", recall.reversal_transaction_id


def _read(recall: PaymentRecall, name: str, zone: tzinfo) -> Any:
    if name == "state":
        return name_state(recall.state)
    if name == "reason":
        return name_reason(recall.reason).replace(" ", "-")
    if name.endswith("_at"):
        return getattr(recall, name).ToDatetime(zone) if recall.HasField(name) else None  # type: ignore[arg-type]
    return getattr(recall, name)


def _to_json(recall: PaymentRecall) -> dict[str, Any]:
    values = {name: _read(recall, name, UTC) for name in _FIELDS}
    return {name: value.isoformat() if isinstance(value, datetime) else value for name, value in values.items()}


def _to_cell(recall: PaymentRecall, name: str, zone: tzinfo) -> Cell:
    value: Cell = _read(recall, name, zone)
    if isinstance(value, bool):
        return "yes" if value else "no"
    return Amount(value, recall.currency) if isinstance(value, int) else value
