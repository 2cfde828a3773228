"""Describes what stops the payouts of a bank, for `cluster payout`."""

from collections.abc import Sequence
from datetime import tzinfo
from typing import Any

from interbank.money import format_money
from interbank.v1 import payout_pb2 as pb
from interbank.v1.bank_statement_pb2 import BankTransfer
from nodes.bank_statements.transfers import describe_state
from nodes.core.closed_loop.bank_transfers import State
from nodes.core.closed_loop.coverage import Coverage
from nodes.core.history.witness import GONE_BACK, REMEDY
from nodes.presentation.payout_evidence import list_debits, list_reversals
from orchestrator.admin.money.payouts import describe_payouts, payout_to_json
from orchestrator.output.console import render_table


def describe(bank: str, found: pb.GetPayoutEvidenceResponse, currency: str, zone: tzinfo) -> list[str]:
    """Return the lines that list a bank's evidence, with the command that resolves each kind."""
    if found.has_gone_back:  # The recovery will change everything else.
        return [f"{bank}: the payouts are stopped, because {GONE_BACK}: {REMEDY}"]
    lines = [f"{bank}: " + ("the payouts are stopped" if found.is_stopped else "nothing stops the payouts")]
    if reversals := list_reversals(found):
        lines += _describe_entries(reversals)
        lines.append(
            "Run `cluster payout dismiss`, which takes a recalled top-up back from its member. For a debit that"
            " may take back a top-up, add --take-back if it does, or --keep-payouts if it is accounted for."
        )
    if debits := list_debits(found):
        lines += _describe_entries([*debits, *found.credits])
        if found.payouts:
            lines += ["The debits may have paid these payouts:", *describe_payouts(found.payouts, currency, zone)]
        lines.append("Look up whom the debits have paid, and record that with `cluster payout resolve-debits`.")
    if found.corrections:
        lines += _describe_corrections(found.corrections, currency)
    if found.HasField("statements"):
        lines.append(_describe_coverage(found.statements))
    if found.HasField("recovery"):
        lines += describe_review(found.recovery, zone)
    return lines


def _describe_corrections(corrections: Sequence[pb.OpenCorrection], currency: str) -> list[str]:
    rows = [("CORRECTION", "FROM", "THROUGH", "AMOUNT", "BY", "REASON")]
    for it in corrections:
        rows.append(
            (
                it.id,
                it.days.first_date,
                it.days.last_date,
                format_money(it.amount_minor, currency),
                it.actor,
                it.reason,
            )
        )
    advice = (
        "A correction may hide a recall or a payout. Upload the statements of its days with `cluster account"
        " deposit-statement`. If none fills it, check those days, and run `cluster payout confirm-correction`."
    )
    return [*render_table(rows), advice]


def _describe_coverage(coverage: pb.StatementCoverage) -> str:
    state = "No statement has been imported."
    if coverage.final_date:
        state = f"The statements are final through {coverage.final_date}."
    if coverage.is_current:
        return f"{state} {coverage.confirmed_by} has confirmed the account." if coverage.confirmed_by else state
    upload = (
        "Upload" if coverage.confirmable_date else "Because of today's recovery, wait until tomorrow. Then upload"
    )
    option = "--balance AMOUNT" if coverage.final_date else "--no-statements"
    return (
        f"{state} {upload} the statements through {coverage.required_date} with `cluster account"
        f" deposit-statement`. If the bank has none, run `cluster payout confirm-account {option}`."
    )


def describe_review(review: pb.RecoveryReview, zone: tzinfo) -> list[str]:
    """Return the lines that staff read before the first run after a recovery."""
    ends_at = review.history_ends_at.ToDatetime(zone)
    lines = [f"A recovery has lost the records after {ends_at:%Y-%m-%d %H:%M}, which may have contained payouts."]
    if review.missing_through:  # The debits are not known yet.
        return lines
    if not review.is_covered:
        lines.append("The imported statements do not show all of these days, so check them at the real bank.")
    if not review.debits:
        return [*lines, "The imported statements show no other debit since then that you must check."]
    advice = "If one of these debits has paid out money that is still in a wallet, withdraw it before the run:"
    return [*lines, advice, *_describe_entries(review.debits)]


def _describe_entries(transfers: Sequence[BankTransfer]) -> list[str]:
    rows = [("ENTRY", "BOOKED", "AMOUNT", "ACCOUNT", "STATE", "TEXT")]
    for transfer in transfers:
        entry = transfer.entry
        amount = format_money(entry.amount_minor if entry.is_credit else -entry.amount_minor, entry.currency)
        text = " ".join(filter(None, [entry.counterparty, entry.text, transfer.payout_reference.upper()]))
        rows.append((transfer.id, entry.booking_date, amount, entry.account, describe_state(transfer.state), text))
    return render_table(rows)


def to_json(found: pb.GetPayoutEvidenceResponse) -> dict[str, Any]:
    """Return the fields of a bank's evidence. ``recovery`` is None unless a run must confirm one."""
    review, recovery = found.recovery, None
    if found.HasField("recovery"):
        recovery = {
            "history_ends_at": review.history_ends_at.ToJsonString(),
            "recovered_at": review.recovered_at.ToJsonString(),
            "missing_through": review.missing_through,
            "is_covered": review.is_covered,
            "debits": [*map(_entry_to_json, review.debits)],
        }
    statements = {name: getattr(found.statements, name) for name in Coverage._fields}
    return {
        "is_stopped": found.is_stopped,
        "has_gone_back": found.has_gone_back,
        "entries": [*map(_entry_to_json, found.entries)],
        "credits": [*map(_entry_to_json, found.credits)],
        "payouts": [*map(payout_to_json, found.payouts)],
        "corrections": [*map(_correction_to_json, found.corrections)],
        "statements": statements if found.HasField("statements") else None,
        "recovery": recovery,
    }


def _correction_to_json(correction: pb.OpenCorrection) -> dict[str, Any]:
    fields = {name: getattr(correction, name) for name in ("id", "amount_minor", "reason", "actor")}
    return fields | {"first_date": correction.days.first_date, "last_date": correction.days.last_date}


def _entry_to_json(transfer: BankTransfer) -> dict[str, Any]:
    names = "booking_date", "amount_minor", "currency", "is_credit", "is_reversal", "account", "text"
    fields = {name: getattr(transfer.entry, name) for name in names}
    state = State(transfer.state).name.lower()
    return {"id": transfer.id, "state": state, **fields, "payout_reference": transfer.payout_reference}
