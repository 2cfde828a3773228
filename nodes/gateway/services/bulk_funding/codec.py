"""Converts between the messages of funding.proto and a `nodes.core.funding.batches.Batch`."""

import re
from collections.abc import Mapping, Sequence
from uuid import UUID

from interbank.money import PAYMENT_MAX
from interbank.names import format_transaction_id, normalize_account, payment_id_from_key
from interbank.sanitize import quote, validate_memo
from interbank.v1 import funding_pb2 as pb
from interbank.v1.account_pb2 import ChangeAccountRequest
from interbank.v1.payment_pb2 import DeclineReason, Outcome, TransactionKind
from nodes.core.funding.batches import Batch, Progress, Row, is_payout_row_id, normalize_row_id
from nodes.core.kinds import FUNDING
from nodes.core.list_limits import COMMAND_ROWS_MAX
from nodes.core.models import Kind, Transaction
from nodes.gateway.fields import parse_field
from nodes.gateway.services.payments.operator_orders import parse_change
from nodes.rpc.errors import invalid_fields

_PAYOUT_KEY = re.compile(r"payout-window-[1-9][0-9]{0,18}")
_PLACEHOLDER_ID = str(UUID(int=1))


def parse_row(kind: Kind, row: Row, currency: str, actor: str) -> Transaction:
    """Return a row's transaction, whose payment ID the caller must replace. Raises `InvalidArgument`."""
    return parse_change(
        ChangeAccountRequest(
            payment_id=_PLACEHOLDER_ID,
            kind=TransactionKind.ValueType(kind),
            account=row.account,
            amount_minor=row.amount_minor,
            currency=currency,
            actor=actor,
            memo=row.reason,
            is_cash=row.is_cash,
        )
    )


def explain_payout_key(key: str) -> str:
    """Return why a batch cannot have a key that asks for a window's payout, or an empty string for another key."""
    if _PAYOUT_KEY.fullmatch(key):
        return (
            "a batch can no longer pay out a window: start a payout run for the window in the console, or with"
            " PayoutService.StartPayoutRun, which pays what the stalls are still owed"
        )
    return ""


def parse_batch(batch: pb.FundingBatch, currency: str) -> Batch:
    """Return a batch in which each malformed row has an error. Raises `InvalidArgument` for any other field."""
    if int(batch.kind) not in FUNDING:
        raise invalid_fields(("batch.kind", "must be DEPOSIT or WITHDRAWAL"))
    try:
        key = payment_id_from_key(batch.key)
    except ValueError as error:
        raise invalid_fields(("batch.key", str(error))) from None
    if explanation := explain_payout_key(batch.key):
        raise invalid_fields(("batch.key", explanation))
    if not batch.rows:
        raise invalid_fields(("batch.rows", "must not be empty"))
    parsed = Batch(Kind(batch.kind), key, currency, rows_are_new=batch.rows_are_new)
    add_rows(parsed, batch.rows)
    return parsed


def parse_proposed(batch: pb.FundingBatch) -> Batch:
    """Return the batch of a stored proposal, to compare it with the records. It may have paid out a window."""
    parsed = Batch(Kind(batch.kind), payment_id_from_key(batch.key), currency="")  # Only a preview needs one.
    for row in batch.rows:
        parsed.add(_parse_progress(parsed.kind, row))
    return parsed


def add_rows(batch: Batch, rows: Sequence[pb.FundingRow]) -> None:
    """Append rows to a batch. Each row that is malformed or has a reserved row ID gets an error."""
    if len(batch.rows) + len(rows) > COMMAND_ROWS_MAX:
        raise invalid_fields(("batch.rows", f"must contain at most {COMMAND_ROWS_MAX:,} rows"))
    for row in rows:
        progress = _parse_progress(batch.kind, row)
        if not progress.error and is_payout_row_id(row_id := progress.row.row_id):
            progress.error = f"the id {quote(row_id)} is reserved for payouts: give the row another id"
        batch.add(progress)


def _parse_progress(kind: Kind, message: pb.FundingRow) -> Progress:
    row = Row(message.account, message.amount_minor, message.reason, line=message.line, is_cash=message.is_cash)
    try:
        row = row._replace(account=normalize_account(row.account))
        if row.amount_minor < (kind is Kind.DEPOSIT):
            raise ValueError("the amount must be greater than 0")
        if not row.reason.strip():
            raise ValueError("the reason must not be empty")
        if message.row_id:
            row = row._replace(row_id=normalize_row_id(message.row_id))
    except ValueError as error:
        return Progress(row, str(error))
    try:
        validate_memo(row.reason)
    except ValueError as error:
        return Progress(row, f"the reason {error}")
    return Progress(row, is_whole_balance=not row.amount_minor)


def parse_run(request: pb.RunBatchRequest, currency: str) -> Batch:
    """Like `parse_batch`, but also raise `InvalidArgument` if a row is malformed or lacks its amount."""
    batch = parse_batch(request.batch, currency)
    if request.name and parse_field("name", request.name, payment_id_from_key) != request.batch.key:
        raise invalid_fields(("name", "must be the name from which the batch's key is derived"))
    for index, progress in enumerate(batch.rows):
        if progress.error or not 0 < progress.row.amount_minor <= PAYMENT_MAX:
            problem = (
                progress.error or f"the amount must be greater than 0, and at most {batch.money(PAYMENT_MAX)}"
            )
            raise invalid_fields((f"batch.rows[{index}]", problem))
    return batch


def parse_whole_balances(request: pb.RunBatchRequest) -> set[str]:
    """Return the accounts whose whole balance was previewed. Raises `InvalidArgument`."""
    try:
        return {*map(normalize_account, request.whole_balance_accounts)}
    except ValueError as error:
        raise invalid_fields(("whole_balance_accounts", str(error))) from None


def results_to_proto(
    progresses: Sequence[Progress], rows: Sequence[pb.FundingRow], names: Mapping[str, str]
) -> list[pb.FundingResult]:
    """Return the results of the rows that were parsed from ``rows``. ``names`` has the owners, by account."""
    results = []
    for progress, row in zip(progresses, rows, strict=True):
        result = pb.FundingResult(row=row, name=names.get(progress.row.account, ""), error=progress.error)
        result.row.account, result.row.amount_minor = progress.row.account, progress.row.amount_minor
        result.error_code = pb.FundingError.ValueType(progress.error_code)
        if decision := progress.decision:
            result.outcome = Outcome.ValueType(decision.outcome)
            result.reason = DeclineReason.ValueType(decision.reason)
            result.transaction_id = format_transaction_id(*decision.transaction.key)
        results.append(result)
    return results
