"""The outcomes of a payment file, and their report as an ISO 20022 pain.002 file or as a CSV file."""

import io
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property, lru_cache
from itertools import groupby

from interbank import pain
from interbank.csv_writer import CsvWriter
from interbank.declines import describe_reason
from interbank.errors import ClientError, IdempotencyConflict, PermissionDenied, Rejected
from interbank.models import PaymentResult
from interbank.money import format_amount
from interbank.payment_files import Instruction, PaymentFile

_COLUMNS = (
    *("line", "payer", "payee", "amount", "currency", "memo", "end_to_end_id"),
    *("payment_id", "status", "reason_code", "reason", "creditor_reference", "transaction_id"),
)
_REASON_CODES = {
    "insufficient_funds": "AM04",
    "payer_account_not_found": "AC02",
    "payee_account_not_found": "AC03",
    "currency_mismatch": "AM03",
    "bank_unavailable": "AB05",
    "balance_limit_exceeded": "AM02",
    "not_authorized": "AG01",
    "user_limit_exceeded": "AM14",
    "api_key_limit_exceeded": "AM14",
    "bank_limit_exceeded": "AM13",
    "account_frozen": "AC06",
    "account_closed": "AC04",
    "payee_cannot_receive": "AC03",
    "declined_by_bank": "MS03",
    "float_cannot_pay_merchant": "AG01",
    "cash_payout_stopped": "AG01",
}
_ERROR_CODES: dict[type, str] = {PermissionDenied: "AG01", IdempotencyConflict: "AM05"}


@dataclass(frozen=True)
class FileResult:
    """The outcomes of the payments in a file, as returned by `Client.pay_file`."""

    file: PaymentFile
    """The file that was paid."""
    outcomes: Sequence[PaymentResult | ClientError] = field(repr=False)
    """A `PaymentResult` or a `ClientError` for each payment, in the order of ``file.instructions``.

    It is empty after a dry run.
    """

    @property
    def committed(self) -> int:
        """The number of payments that have been made, including those made by an earlier call for this file."""
        return self._counts["ACSC"]

    @property
    def rejected(self) -> int:
        """The number of payments that were declined or rejected, and will never be made."""
        return self._counts["RJCT"]

    @property
    def pending(self) -> int:
        """The number of payments whose outcome is not known. Submit the same file again to complete them."""
        return self._counts["PDNG"]

    @property
    def replayed(self) -> int:
        """The number of payments whose outcome had already been recorded by an earlier attempt."""
        return sum(isinstance(each, PaymentResult) and each.replayed for each in self.outcomes)

    @cached_property
    def _counts(self) -> Counter[str]:
        return Counter(_status(each)[0] for each in self.outcomes)

    def report(self) -> bytes:
        """Return a report with the status of each payment, encoded in UTF-8.

        For a CSV file, the report is also a CSV file. For a pain.001 file, it is an ISO 20022 status report, in
        the format pain.002.001.03 if the file has version 03, and in pain.002.001.10 otherwise.
        """
        return self._csv_report() if self.file.format == "csv" else self._pain_report()

    def _csv_report(self) -> bytes:
        text, writer = io.StringIO(), CsvWriter(_COLUMNS)
        for each, outcome in zip(self.file.instructions, self.outcomes, strict=True):
            status, code, reason = _status(outcome)
            payment = each.line, each.payer, each.payee, _decimal(each), each.currency
            texts = each.memo, each.end_to_end_id
            last = reason, each.creditor_reference
            transaction_id = outcome.transaction_id if isinstance(outcome, PaymentResult) else ""
            text.write(
                writer.format_row((*payment, *texts, outcome.payment_id, status, code, *last, transaction_id))
            )
        return (text.getvalue() + writer.finish()).encode()

    def _pain_report(self) -> bytes:
        group = f"<OrgnlNbOfTxs>{self.file.count}</OrgnlNbOfTxs><GrpSts>{_summary(self.outcomes)}</GrpSts>"
        return pain.status_report(self.file.name, self.file.format, group, self._batches())

    def _batches(self) -> Iterator[str]:
        reason = lru_cache(pain.reason)
        pairs = zip(self.file.instructions, self.outcomes, strict=True)
        for batch_id, group in groupby(pairs, lambda pair: pair[0].batch_id):
            batch = [*group]
            yield f"<OrgnlPmtInfAndSts>{pain.element('OrgnlPmtInfId', batch_id)}"
            yield f"<PmtInfSts>{_summary(outcome for _, outcome in batch)}</PmtInfSts>\n"
            for each, outcome in batch:
                status, code, text = _status(outcome)
                yield (
                    f"<TxInfAndSts>{pain.element('OrgnlInstrId', each.instruction_id)}"
                    f"{pain.element('OrgnlEndToEndId', each.end_to_end_id)}<TxSts>{status}</TxSts>"
                    f"{code and reason(code, text)}"
                    f"{pain.element('AcctSvcrRef', (outcome.payment_id or '').replace('-', ''))}"
                    f'<OrgnlTxRef><Amt><InstdAmt Ccy="{each.currency}">{_decimal(each)}</InstdAmt></Amt>'
                    "</OrgnlTxRef></TxInfAndSts>\n"
                )
            yield "</OrgnlPmtInfAndSts>\n"


def _decimal(instruction: Instruction) -> str:
    return format_amount(instruction.amount_minor, instruction.currency).replace(",", "")


def _status(outcome: PaymentResult | ClientError) -> tuple[str, str, str]:
    """Return the ISO 20022 status, the reason code and the reason in words."""
    if isinstance(outcome, Rejected):
        return "RJCT", _ERROR_CODES.get(type(outcome), "NARR"), outcome.message
    if isinstance(outcome, ClientError):
        # Also if this run did not start it: an earlier one may have paid it, and the next one will.
        return "PDNG", "NARR", outcome.message
    if outcome.outcome == "declined":
        return "RJCT", _REASON_CODES.get(outcome.reason, "NARR"), describe_reason(outcome.reason)
    return "ACSC" if outcome.outcome == "committed" else "PDNG", "", ""


def _summary(outcomes: Iterable[PaymentResult | ClientError]) -> str:
    statuses = {_status(each)[0] for each in outcomes}
    return statuses.pop() if len(statuses) == 1 else "PART" if "ACSC" in statuses else "PDNG"
