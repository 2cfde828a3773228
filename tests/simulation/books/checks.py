"""Compares what the cluster's RPCs say with the model. A difference raises `AssertionError`."""

from collections import Counter
from datetime import date, datetime

from interbank.names import format_transaction_id
from interbank.v1 import bank_statement_pb2
from interbank.v1 import reconciliation_pb2 as pb
from nodes.core.models import THE_BANK, Decision, Kind
from tests.simulation.books.cluster import Cluster
from tests.simulation.books.debts import Settlement
from tests.simulation.books.model import HELD, OWED, ZONE, Model, Movement


def require_equal(found: object, expected: object, what: str) -> None:
    """Raise `AssertionError` with both values unless they are equal."""
    assert found == expected, f"{what}: the cluster has {found}, and the model has {expected}"


def read_movements(cluster: Cluster) -> list[Movement]:
    """Return the committed transactions in the gateway's log, other than settlements."""
    movements = []
    for decision in cluster.read_decisions():
        order = decision.transaction
        if decision.is_committed and order.kind is not Kind.SETTLEMENT:
            movement = Movement(
                format_transaction_id(*order.key),
                decision.sequence,
                _day_of(decision),
                "" if order.payer == THE_BANK else f"{order.payer}@{order.payer_bank}",
                "" if order.payee == THE_BANK else f"{order.payee}@{order.payee_bank}",
                order.amount_minor,
                order.kind is Kind.OPEN,
            )
            movements.append(movement)
    return movements


def read_settlements(cluster: Cluster) -> list[Settlement]:
    """Return the committed settlements. The payee of such a transaction is the debtor, whose debt it cancels."""
    settlements = []
    for decision in cluster.read_decisions():
        order = decision.transaction
        if decision.is_committed and order.kind is Kind.SETTLEMENT:
            debt = order.payee_bank, order.payer_bank, order.amount_minor, int.from_bytes(order.original_id[:8])
            settlements.append(Settlement(decision.sequence, *debt, _day_of(decision)))
    return settlements


def _day_of(decision: Decision) -> date:
    return datetime.fromtimestamp(decision.decided_at_us // 1_000_000, ZONE).date()


def list_unmatched(cluster: Cluster) -> dict[str, bank_statement_pb2.BankTransfer]:
    """Return the transfers that wait for staff, by their IDs."""
    transfers, token = {}, ""
    while True:
        page = cluster.call("ListUnmatchedTransfers", page_token=token)
        transfers |= {transfer.id: transfer for transfer in page.transfers}
        if not (token := page.next_page_token):
            return transfers


def link_credits(cluster: Cluster, model: Model, ordered: set[str]) -> None:
    """Read the transactions. Each must be among those that the test has ``ordered``, or credit an entry."""
    model.movements = read_movements(cluster)
    unknown = {movement.id for movement in model.movements if not movement.is_opening}
    unknown -= ordered | model.credits.keys()
    credited = model.credited_ids()
    for entry_id, row in (item for records in model.accounts.values() for item in reversed(records.rows.items())):
        if unknown and entry_id not in credited:
            transfers = cluster.call("ListUnmatchedTransfers", id=entry_id).transfers
            assert transfers, f"{row} is not recorded"
            [transfer] = transfers
            if transfer.state == bank_statement_pb2.BANK_TRANSFER_STATE_CREDITED:
                model.credits[transfer.transaction_id] = entry_id, row.entry.key
                unknown.discard(transfer.transaction_id)
    assert not unknown, f"nobody has ordered {unknown}"


def check_transfers(cluster: Cluster, model: Model, bank: str, genuine: Counter) -> None:
    """Require that each recorded credit of a bank is credited once, dismissed or listed.

    ``genuine`` counts the keys that any file has contained.
    """
    records, deposited = model.accounts[bank], Counter()
    for movement in model.movements:
        if movement.id in model.credits and movement.payee.endswith(f"@{bank}"):
            deposited[key := model.credits[movement.id][1]] += 1
            require_equal(movement.amount_minor, key.amount_minor, f"the deposit for {key}")
    assert not deposited - genuine, f"credited more than once: {deposited - genuine}"
    counted = {entry_id: row for entry_id, row in records.rows.items() if row.is_counted}
    require_equal(Counter(row.entry.key for row in counted.values()), records.counted, "the entries with IDs")
    listed, credited = list_unmatched(cluster), model.credited_ids()
    for entry_id, row in counted.items():
        if row.entry.key.amount_minor > 0:
            is_resolved = entry_id in credited or bool(row.disposition)
            is_resolved |= any(payout in model.resolved for payout in row.entry.order.payouts)
            require_equal(entry_id in listed, not is_resolved, f"whether {row} is listed")
    # A resolved credit keeps no name, so without a reference it depends on the export whether its recall finds it.
    resolved = {row.entry.key for entry_id, row in records.rows.items() if entry_id in credited or row.answers}
    for entry_id, row in records.rows.items():
        row.is_unpaired = False
        if row.entry.recalls in resolved and not row.entry.key.reference:
            [recall] = cluster.call("ListUnmatchedTransfers", id=entry_id).transfers
            row.is_unpaired = not recall.credit_id
    [account] = (it for it in cluster.call("ListUnmatchedTransfers", page_size=1).accounts if it.bank == bank)
    require_equal(
        (account.first_date, account.imported_through, account.balance_minor),
        (str(records.first_day or ""), str(records.end.day) if records.end else "", records.balance_minor),
        f"the real account of {bank}",
    )


def check_reconciliation(cluster: Cluster, model: Model, bank: str, window: int, day: date, sequence: int) -> None:
    """Require that the lines and the totals are the model's for a window that ends at ``day`` and ``sequence``."""
    what = f"window {window} of {bank}"
    page, expected = (
        cluster.call("GetReconciliation", bank=bank, window=window),
        model.reconcile(bank, day, sequence, window),
    )
    if page.HasField("present"):  # `Signatures` checks the signed figures.
        page = page.present
    require_equal(page.last_date, str(day), f"the last day of {what}")
    found = Counter({_name_of(line.code): line.amount_minor for line in page.lines})
    differences = {name: (found[name], expected[name]) for name in {*found, *expected}}
    differences = {name: pair for name, pair in differences.items() if pair[0] != pair[1]}
    assert not differences, f"{what} has other lines than the model (cluster, model): {differences}"
    owed_minor, held_minor = (sum(expected[name] for name in section) for section in (OWED, HELD))
    surplus_minor = held_minor - owed_minor
    require_equal(
        (page.owed_minor, page.held_minor, page.surplus_minor, page.explained_minor),
        (owed_minor, held_minor, surplus_minor, surplus_minor),
        f"the totals of {what}",
    )


def check_items(cluster: Cluster, bank: str, window: int) -> None:
    """Require that the items of each line add up to that line, and that the newest item comes first."""
    for line in cluster.call("GetReconciliation", bank=bank, window=window).lines:
        what, items, token = f"{_name_of(line.code)} in window {window} of {bank}", [], ""
        while True:
            page = cluster.call(
                "ListReconciliationItems", bank=bank, window=window, line=line.code, page_token=token
            )
            items += page.items
            if not (token := page.next_page_token):
                break
        require_equal(
            sum(item.amount_minor for item in items), line.amount_minor, f"the sum of the items of {what}"
        )
        dates = [item.date for item in items]
        require_equal(dates, sorted(dates, reverse=True), f"the dates of the items of {what}")


def _name_of(code: int) -> str:
    return pb.ReconciliationLine.Name(code).removeprefix("RECONCILIATION_LINE_")
