"""A bank's transactions as the items of a table, of a JSON document or of a CSV file."""

import json
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from interbank.csv_writer import Amount, Cell, CsvWriter, Dialect, Row
from interbank.deadlines import deadlines
from interbank.money import format_amount
from interbank.v1.member_bank_pb2 import BankPayment, ListBankPaymentsRequest, ListBankPaymentsResponse
from nodes.common.local_time import format_local, to_local
from nodes.core.kinds import CUSTOMER_TRANSFERS
from nodes.core.models import Kind, Outcome, Reason
from nodes.core.short_references import short_reference
from orchestrator.admin.bank.client import BankClient
from orchestrator.output.console import stream_table

_EPOCH = datetime.fromtimestamp(0, UTC)
_KINDS = {kind.value: kind.name.lower() for kind in Kind}
_OUTCOMES = {outcome.value: outcome.name.lower() for outcome in Outcome}
_REASONS = {reason.value: reason.name.lower() for reason in Reason if reason}


class Item(NamedTuple):
    """One transaction from the point of view of one bank. docs/reference/bank-commands.md defines the fields."""

    time: datetime
    window: int
    kind: str
    outcome: str
    reason: str
    direction: str
    account: str
    other_account: str
    other_bank: str
    amount_minor: int
    net_minor: int
    currency: str
    transaction_id: str
    original_transaction_id: str
    ledger_reference: str
    receipt_reference: str
    memo: str


def fetch_items(
    gateway: BankClient, request: ListBankPaymentsRequest, bank: str, currency: str, *, needs_all: bool = False
) -> Iterator[Item]:
    """Yield the items that ``request`` selects, newest first. Raises `interbank.ClientError`.

    If the caller ``needs_all`` items, each page waits for its turn at the gateway while the last one is printed.
    """
    pages = gateway.pages(request, deadlines.slow_call_s)
    for page in _read_ahead(pages) if needs_all else pages:
        for payment in page.payments:
            yield _to_item(payment, bank, currency)


def _read_ahead(pages: Iterator[ListBankPaymentsResponse]) -> Iterator[ListBankPaymentsResponse]:
    with ThreadPoolExecutor(1) as thread:
        following = thread.submit(lambda: next(pages, None))
        while (page := following.result()) is not None:
            following = thread.submit(lambda: next(pages, None))
            yield page


def _to_item(payment: BankPayment, bank: str, currency: str) -> Item:
    payer, payee = payment.payer_account, payment.payee_account
    payer_bank, payee_bank = payer.partition("@")[2], payee.partition("@")[2]
    if payer_bank != bank:
        direction, sign, account, other_account, other_bank = "in", 1, payee, payer, payer_bank
    elif payee_bank != bank:
        direction, sign, account, other_account, other_bank = "out", -1, payer, payee, payee_bank
    else:
        direction, sign, account, other_account, other_bank = "within", 0, payer, payee, bank
    is_counted = int(payment.outcome) == Outcome.COMMITTED and int(payment.kind) in CUSTOMER_TRANSFERS
    return Item(
        time=to_local(_EPOCH + timedelta(microseconds=payment.decided_at_us)),
        window=payment.window,
        kind="reversal" if payment.is_reversal else _KINDS[payment.kind],
        outcome=_OUTCOMES[payment.outcome],
        reason=_REASONS.get(payment.reason, ""),
        direction=direction,
        account=account.removeprefix("@"),
        other_account=other_account.removeprefix("@"),
        other_bank=other_bank,
        amount_minor=payment.amount_minor,
        net_minor=sign * payment.amount_minor if is_counted else 0,
        currency=currency,
        transaction_id=payment.transaction_id,
        original_transaction_id=payment.original_transaction_id,
        ledger_reference=payment.ledger_reference,
        receipt_reference=short_reference(payment.transaction_id),
        memo=payment.memo,
    )


def encode_json(document: dict[str, object], items: Iterable[Item]) -> Iterator[str]:
    """Yield the pieces of ``document`` with the additional key ``items``, without holding all items in memory."""
    yield json.dumps(document | {"items": []}).removesuffix("]}")
    separator = ""
    for item in items:
        yield separator + json.dumps(item._asdict() | {"time": item.time.isoformat()})
        separator = ", "
    yield "]}\n"


def encode_csv(items: Iterable[Item], dialect: Dialect) -> Iterator[str]:
    """Yield the lines of a CSV file, in which the amounts are in major units."""
    writer = CsvWriter([name.removesuffix("_minor") for name in Item._fields], dialect, with_bom=True)
    yield from writer.encode(map(_to_csv_row, items))
    yield writer.finish()


def _to_csv_row(item: Item) -> Row:
    cells: dict[str, Cell] = item._asdict()
    cells |= {
        "amount_minor": Amount(item.amount_minor, item.currency),
        "net_minor": Amount(item.net_minor, item.currency),
        # Without the prefix, a spreadsheet could read 001-002 as a date.
        "receipt_reference": f"Ref {item.receipt_reference}",
    }
    return list(cells.values())


def encode_table(items: Iterable[Item], *, is_wide: bool) -> Iterator[str]:
    """Yield the lines of a table."""
    for line in stream_table(_table_rows(items, is_wide)):
        yield line + "\n"


def _table_rows(items: Iterable[Item], is_wide: bool) -> Iterator[Sequence[str]]:
    details = ["LEDGER REFERENCE", "ORIGINAL"] if is_wide else []
    titles = "TIME", "WINDOW", "KIND", "ACCOUNT", "DIRECTION", "OTHER ACCOUNT", "AMOUNT", "RECEIPT", "TRANSACTION"
    yield *titles, *details, "MEMO"
    for item in items:
        kind = item.kind if item.outcome == "committed" else f"{item.outcome} {item.kind}"
        row = [format_local(item.time), str(item.window), f"{kind} ({item.reason})" if item.reason else kind]
        row += [item.account, item.direction, item.other_account, format_amount(item.amount_minor, item.currency)]
        row += [item.receipt_reference, item.transaction_id]
        if is_wide:
            row += [item.ledger_reference, item.original_transaction_id]
        yield *row, item.memo
