"""Sends the rows of a list to the gateway's FundingService, in parts that each fit into one request."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from interbank import FailedPrecondition, IdempotencyConflict, NotStarted
from interbank.connection import REQUEST_BYTES_MAX
from interbank.deadlines import deadlines
from interbank.v1.funding_pb2 import (
    FundingBatch,
    FundingResult,
    FundingRow,
    PreviewLargeBatchRequest,
    PreviewLargeBatchResponse,
    RunBatchRequest,
)
from interbank.v1.payment_pb2 import OUTCOME_COMMITTED, TransactionKind
from nodes.common.errors import CommandError
from nodes.core.funding.batches import ErrorCode
from nodes.core.models import Kind
from nodes.spreadsheets.funding_file import FundingFile
from orchestrator.admin.client import AdminClient
from orchestrator.admin.registry.users import confirm

_PART_ROWS = 100
"""A part is full at this size, so that the progress bar moves."""
_PART_BYTES_MAX = REQUEST_BYTES_MAX - 1024
_PREVIEW_TIMEOUT_S = 3600.0
"""The gateway reads every earlier deposit or withdrawal."""
_ANOTHER_RUN = "another run has ordered these rows: repeat the command to see what is left"
_ADVICE: dict[int, str] = {
    ErrorCode.UNKNOWN_ACCOUNT: ": `cluster account ls` lists the accounts",
    ErrorCode.CHANGED_AMOUNT: " (the batch name is the value of --id)",
    ErrorCode.POSSIBLE_REPEAT: " (--rows-are-new)",
}


class Plan(NamedTuple):
    """The gateway's preview of a file."""

    rows: list[FundingRow]
    """The rows that a run would order."""
    earlier_minor: list[int]
    """The amounts of the rows that earlier runs have completed."""
    empty: int
    """The number of whole balances that are skipped because nothing is available."""
    has_row_ids: bool
    warnings: list[str]
    parts: list[FundingBatch]
    """What a run sends, which is every row of the accounts in ``rows``."""


def preview_file(
    gateway: AdminClient, kind: Kind, key: str, file: FundingFile, source: Path, *, rows_are_new: bool = False
) -> Plan:
    """Compare a file with the cluster, and change nothing. Raises `CommandError` with all of its errors."""
    batch = partial(FundingBatch, kind=TransactionKind.ValueType(kind), key=key, rows_are_new=rows_are_new)
    results, warnings = list[FundingResult](), list(file.warnings)
    if file.rows:
        try:
            preview = _preview(gateway, [batch(rows=rows) for rows in _pack([row] for row in file.rows)])
        except FailedPrecondition as error:
            raise CommandError(f"no money was moved, because {error}") from None
        except NotStarted as error:
            if error.retry_after_s is None:  # The gateway has not responded.
                raise
            raise CommandError(f"no money was moved, because {error}: repeat the command later") from None
        results, warnings = list(preview.results), [*warnings, *preview.warnings]
    errors = file.errors + [
        (result.row.line, result.error + _ADVICE.get(result.error_code, "")) for result in results if result.error
    ]
    left = [result.row for result in results if result.outcome != OUTCOME_COMMITTED and result.row.amount_minor]
    by_account: dict[str, list[FundingRow]] = {row.account: [] for row in left}
    for result in results:
        if result.row.amount_minor and result.row.account in by_account:
            by_account[result.row.account].append(result.row)
    errors += [
        (rows[0].line, f"{account} has too many rows for one batch: divide them among files with different --ids")
        for account, rows in by_account.items()
        if _size(rows) > _PART_BYTES_MAX
    ]
    if errors:
        lines = (f"{source}, line {line}: {error}" for line, error in sorted(errors))
        raise CommandError("\n".join(["no money was moved, because the file has errors:", *lines]))
    earlier_minor = [result.row.amount_minor for result in results if result.outcome == OUTCOME_COMMITTED]
    empty, parts = (
        len(results) - len(left) - len(earlier_minor),
        [batch(rows=rows) for rows in _pack(by_account.values())],
    )
    return Plan(left, earlier_minor, empty, bool(file.rows[0].row_id), warnings, parts)


def run_plan(gateway: AdminClient, plan: Plan, actor: str, progress: Callable[[int], None]) -> list[FundingResult]:
    """Order the planned rows, and return the declined ones. ``progress`` gets the number of decided rows."""
    planned, decided, declined = {row.line for row in plan.rows}, 0, list[FundingResult]()
    for part in plan.parts:
        request = RunBatchRequest(batch=part, actor=actor)
        try:
            results = confirm(partial(gateway.call, request, deadlines.slow_call_s)).results
        except IdempotencyConflict as error:
            raise CommandError(_ANOTHER_RUN) from error
        if any(result.error for result in results):
            raise CommandError(_ANOTHER_RUN)
        declined += [result for result in results if result.outcome != OUTCOME_COMMITTED]
        progress(decided := decided + sum(row.line in planned for row in part.rows))
    return sorted(declined, key=lambda result: result.row.line)


def _preview(gateway: AdminClient, parts: Sequence[FundingBatch]) -> PreviewLargeBatchResponse:
    preview = PreviewLargeBatchResponse()
    for response in gateway.stream([PreviewLargeBatchRequest(batch=part) for part in parts], _PREVIEW_TIMEOUT_S):
        preview.MergeFrom(response)
    return preview


def _pack(groups: Iterable[Sequence[FundingRow]]) -> Iterator[list[FundingRow]]:
    """Yield the rows in parts, without dividing a group."""
    part, size = list[FundingRow](), 0
    for group in groups:
        if part and (len(part) >= _PART_ROWS or size + _size(group) > _PART_BYTES_MAX):
            yield part
            part, size = [], 0
        part += group
        size += _size(group)
    if part:
        yield part


def _size(rows: Sequence[FundingRow]) -> int:
    return FundingBatch(rows=rows).ByteSize()
