"""Describes the banks' positions and the settlement windows, as JSON documents and as rows of spreadsheets."""

from collections.abc import Iterator, Sequence
from datetime import tzinfo
from typing import NamedTuple

from google.protobuf.timestamp_pb2 import Timestamp

from interbank.csv_writer import Amount, Row
from interbank.money import format_money
from interbank.v1 import settlement_pb2 as pb
from interbank.v1.payment_pb2 import TRANSACTION_KIND_SETTLEMENT, Payment
from nodes.core.settlement import Positions

ACCOUNT_COLUMNS = (
    "window",
    "account",
    "bank",
    "merchant",
    "opening_balance",
    "in",
    "out",
    "closing_balance",
    "currency",
    "note",
    "name",
    "refunds",
    "payouts",
)
"""New columns go last, because people's spreadsheets refer to the others by position."""
WINDOW_COLUMNS = (
    "window",
    "state",
    "transfers",
    "opened_at",
    "closed_at",
    "settled_at",
    "closed_by",
    "settled_by",
    "reference",
    "note",
)


class Settlement(NamedTuple):
    """The banks' positions in a snapshot, with its time ``at`` (RFC 3339) and its number of ``decisions``."""

    at: str
    decisions: int
    positions: Positions
    absent: Sequence[str] = ()
    """The banks whose ledgers could not be read."""

    def to_json(self) -> list[dict[str, object]]:
        """Return the document that `cluster settlement -o json` prints: an entry for each bank and currency."""
        return [
            {
                "at": self.at,
                "decisions": self.decisions,
                "bank": bank,
                "currency": currency,
                "net_minor": -sum(clearing.due_to.values()),
                "owed_by_minor": {other: -due_minor for other, due_minor in sorted(clearing.due_to.items())},
                "absent_banks": list(self.absent),
            }
            for bank, currencies in sorted(self.positions.items())
            for currency, clearing in sorted(currencies.items())
        ]


def describe_debt(debt: pb.Debt, verb: str = "pays") -> str:
    """Return the transfer outside the cluster that settles a debt, such as ``ICICI pays HDFC ₹10.00``."""
    return f"{debt.debtor} {verb} {debt.creditor} {format_money(int(debt.amount_minor), debt.currency)}"


def can_record_more(response: pb.SettleWindowResponse) -> bool:
    """Return whether repeating a window's settlement can record one of the debts that remain."""
    return len(response.remaining) > len(response.window.blocked_debts)


def accounts_as_paid(payment: Payment) -> tuple[str, str]:
    """Return the account that pays and the account that is paid. In a settlement, the debtor pays."""
    if payment.kind == TRANSACTION_KIND_SETTLEMENT:
        return payment.payee_account, payment.payer_account
    return payment.payer_account, payment.payee_account


def summary_to_json(window: pb.Window) -> dict[str, object]:
    """Return the JSON summary of a window, without its report. Times are in RFC 3339 format, or None."""
    document = {
        name: getattr(window, name)
        for name in window.DESCRIPTOR.fields_by_name
        if name
        not in ("banks", "debts", "settled_debts", "rebilled_debts", "blocked_debts", "settlements", "last_date")
    }
    times = {name: at for name, at in document.items() if isinstance(at, Timestamp)}
    return (
        document
        | {name: at.ToJsonString() if at.seconds else None for name, at in times.items()}
        | {"state": describe_state(window)}
    )


def report_to_json(window: pb.Window, balances: Sequence[pb.WindowBalance] = ()) -> dict[str, object]:
    """Return a window with its banks and debts. Amounts are integers in minor units."""
    return summary_to_json(window) | {
        "banks": [*map(_row_to_json, window.banks)],
        "debts": [*map(_row_to_json, window.debts)],
        "settled_debts": [*map(_row_to_json, window.settled_debts)],
        "rebilled_debts": [*map(_row_to_json, window.rebilled_debts)],
        "settlements": [*map(_settlement_to_json, window.settlements)],
        "balances": [*map(_row_to_json, balances)],
    }


def _settlement_to_json(settlement: pb.DebtSettlement) -> dict[str, object]:
    values = {name: getattr(settlement, name) for name in settlement.DESCRIPTOR.fields_by_name}
    return values | {"settled_at": settlement.settled_at.ToJsonString()}


def _row_to_json(row: pb.WindowPosition | pb.WindowBalance | pb.Debt) -> dict[str, object]:
    values = {name: getattr(row, name) for name in row.DESCRIPTOR.fields_by_name if name != "error"}
    return values | {name: int(text) if text else None for name, text in values.items() if name.endswith("_minor")}


def describe_state(window: pb.Window) -> str:
    """Return the state of a window in one word, such as ``closed``."""
    return pb.WindowState.Name(window.state).removeprefix("WINDOW_STATE_").lower()


def accounts_to_rows(number: int, page: pb.ListWindowAccountsResponse) -> Iterator[Row]:
    """Yield the `ACCOUNT_COLUMNS` of each account on a page of the window ``number``."""
    for row in page.accounts:
        figures = row.opening_minor, row.in_minor, row.out_minor, row.closing_minor
        parts = row.refunds_minor, row.withdrawals_minor
        amounts = [Amount(int(minor) if minor else None, page.currency) for minor in figures + parts]
        note = "retired_bank" if row.is_bank_retired else "own_ledger" if row.has_own_ledger else ""
        owner = row.account, row.account.partition("@")[2], row.merchant_name
        yield (
            number,
            *owner,
            *amounts[:4],
            page.currency,
            note,
            row.merchant_name or row.display_name,
            *amounts[4:],
        )


def summary_to_row(window: pb.Window, zone: tzinfo) -> Row:
    """Return the `WINDOW_COLUMNS` of a window, with its times in ``zone``."""
    times = [
        at.ToDatetime(zone) if at.seconds else None
        for at in (window.opened_at, window.closed_at, window.settled_at)
    ]
    texts = window.closed_by, window.settled_by, window.reference, "recovered" if window.is_recovered else ""
    return window.number, describe_state(window), window.transfers, *times, *texts
