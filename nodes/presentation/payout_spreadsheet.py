"""The spreadsheet of a payout run, which the console and `cluster payout` both offer."""

from collections.abc import Iterable, Iterator
from datetime import tzinfo
from uuid import UUID

from interbank.csv_writer import Amount, Row
from interbank.names import format_transaction_id
from interbank.v1 import payout_pb2 as pb
from nodes.core.models import BY_OPERATOR

COLUMNS = (
    *("name", "account", "iban", "holder", "amount", "currency", "reference"),
    *("state", "withdrawn_at", "sent_date", "returned_date", "transaction_id"),
)
_LISTED = pb.PAYOUT_STATE_OPEN, pb.PAYOUT_STATE_SENT, pb.PAYOUT_STATE_RETURNED


def to_rows(payouts: Iterable[pb.Payout], currency: str, zone: tzinfo) -> Iterator[Row]:
    """Yield a row of `COLUMNS` for `interbank.csv_writer.CsvWriter` for each payout, in the order of the accounts.

    Only open, sent and returned payouts have one, because a treasurer may make transfers from the rows.
    """
    for payout in sorted(payouts, key=lambda payout: (payout.account, payout.id)):
        if payout.withdrawal_id and payout.state in _LISTED:
            yield (
                *(payout.name, payout.account, payout.iban, payout.holder),
                *(Amount(payout.amount_minor, currency), currency, payout.end_to_end_id),
                pb.PayoutState.Name(payout.state).removeprefix("PAYOUT_STATE_").lower(),
                payout.withdrawn_at.ToDatetime(zone) if payout.HasField("withdrawn_at") else None,
                *(payout.sent_date, payout.returned_date),
                format_transaction_id(UUID(payout.withdrawal_id).bytes, BY_OPERATOR),
            )
