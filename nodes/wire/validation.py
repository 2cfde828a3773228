"""Validates the data that a bank reports, which must cover only its own accounts and use real currencies.

These figures are shown to customers and operators, and are added to the figures of other banks. A compromised bank
must not be able to report on behalf of another bank, or to crash a reader with out-of-range values. Every function
raises `ProtocolError` if the data is invalid. The messages of two-phase commit are validated separately, in
`nodes.core.validation`.
"""

import re
from collections.abc import Iterable, Sequence
from itertools import islice

from interbank.money import EXPONENTS
from interbank.names import is_bank_name, is_user_name
from interbank.v1 import bank_pb2 as pb
from interbank.v1 import payment_pb2
from nodes.core.kinds import ORDERED_BY_GATEWAY, ORDERED_BY_OPERATOR, TRAITS, is_valid_amount
from nodes.core.ledger import Entry, Hold, clearing_account, counterparty_bank, paid_in_account
from nodes.core.models import BY_GATEWAY, BY_OPERATOR, Kind, Outcome
from nodes.core.validation import ProtocolError, has_references_of_kind, validate_keys, validate_references
from nodes.wire.codec import head_from_proto, hold_from_proto, keys_from_proto

_COUNTERPARTIES_MAX = 1000
_YEAR_9999_US = 253_370_764_800_000_000
"""Python cannot format the year 10000, which rounding or a time zone could reach from late in 9999."""
_SIDES = {
    "customer to customer": {("customer", "customer"), ("customer", "clearing"), ("clearing", "customer")},
    "bank to customer": {("paid-in", "customer")},
    "customer to bank": {("customer", "paid-in")},
    "bank to bank": {("paid-in", "clearing"), ("clearing", "paid-in")},
}
"""The types of account that a bank may (debit, credit), by the ``accounts`` trait of a kind."""


def validate_bank_snapshot(bank: str, snapshot: pb.BankSnapshot) -> None:
    """Validate the response of ``bank`` to a snapshot barrier."""
    _validate_sender("snapshot", bank, snapshot.bank)
    _validate_currencies("snapshot", (totals.currency for totals in snapshot.totals))
    for totals in snapshot.totals:
        if len(totals.due_to_minor) > _COUNTERPARTIES_MAX or not all(map(is_bank_name, totals.due_to_minor)):
            raise ProtocolError(
                f"snapshot: due_to_minor must have at most {_COUNTERPARTIES_MAX} entries, each with a valid bank"
                " name"
            )
    head_from_proto(snapshot.head)


def validate_totals(bank: str, response: pb.GetTotalsResponse) -> None:
    """Validate the totals of ``bank``."""
    _validate_sender("totals", bank, response.bank)
    _validate_currencies("totals", (totals.currency for totals in response.totals))


def validate_balances(bank: str, user: str, response: pb.GetBalancesResponse) -> None:
    """Check that the response contains at most one balance, and that it belongs to ``user`` at ``bank``."""
    if len(response.balances) > 1 or any(balance.account != f"{user}@{bank}" for balance in response.balances):
        raise ProtocolError(f"balances: must contain only the balance of {user} at {bank}")
    _validate_balances(response.balances)


def validate_balance_page(bank: str, after: str, response: pb.ListBalancesResponse) -> None:
    """Check that all accounts are at ``bank``, and that their user names are sorted and come after ``after``."""
    for balance in response.balances:
        user = balance.account.partition("@")[0]
        if balance.account != f"{user}@{bank}" or not is_user_name(user) or user <= after:
            raise ProtocolError(f"balances: must belong to users at {bank}, and be sorted by user name")
        after = user
    _validate_balances(response.balances)


def _validate_balances(balances: Sequence[payment_pb2.Balance]) -> None:
    _validate_currencies("balances", {balance.currency for balance in balances})
    if not {balance.status for balance in balances} <= set(payment_pb2.AccountStatus.values()):
        raise ProtocolError("balances: must each have a known status")


def validate_reconciliation(response: pb.ReconcileResponse) -> None:
    """Check that the amounts, which are sent as text, are decimal integers."""
    amounts = [*(each.missing_minor for each in response.differences), *response.unapplied_minor.values()]
    if not all(re.fullmatch("-?[0-9]{1,40}", each) for each in amounts):
        raise ProtocolError("reconciliation: amounts must be decimal integers")


def validate_attempts(response: pb.GetTransactionsResponse) -> None:
    """Check that each attempt is either aborted, or prepared or committed with the right fields for its kind."""
    keys_from_proto(transaction.key for transaction in response.transactions)
    for transaction in response.transactions:
        _validate_time(transaction.at_us)
        _validate_time(transaction.held_at_us)
        _validate_reason(transaction.reason)
        if transaction.state in (pb.TRANSACTION_STATE_PREPARED, pb.TRANSACTION_STATE_COMMITTED):
            _validate_transfer(hold_from_proto(transaction))
        elif transaction.state != pb.TRANSACTION_STATE_ABORTED:
            raise ProtocolError("transactions: must each be prepared, committed or aborted")


def validate_holds(response: pb.ListInDoubtResponse) -> None:
    """Validate a bank's list of in-doubt attempts."""
    keys_from_proto(hold.key for hold in response.holds)
    for hold in response.holds:
        _validate_time(hold.at_us)
        _validate_time(hold.held_at_us)
        _validate_transfer(hold_from_proto(hold))


def validate_ledger_records(records: Sequence[Entry | Hold]) -> None:
    """Validate the entries and holds of payments that were read directly from a bank's database."""
    validate_keys(records)
    validate_references(record.reference for record in records if record.reference)
    if not {record.kind for record in records} <= set(Kind):
        raise ProtocolError("transactions: must have a known kind")
    for record in records:
        _validate_time(record.at_us)
        if isinstance(record, Hold) or record.outcome == Outcome.COMMITTED:
            _validate_transfer(record)
        else:
            _validate_reason(record.reason)


def _validate_sender(field: str, bank: str, claimed: str) -> None:
    if claimed != bank:
        raise ProtocolError(f"{field}: {bank} responded as {claimed[:40]!r}")


def _validate_currencies(field: str, currencies: Iterable[str]) -> None:
    # A bank may list a hundred thousand; one more than exist is enough to reject the list.
    listed = list(islice(currencies, len(EXPONENTS) + 1))
    if not EXPONENTS.keys() >= set(listed) or len(set(listed)) < len(listed):
        raise ProtocolError(f"{field}: currencies must be ISO 4217 codes, without duplicates")


def _validate_reason(reason: int) -> None:
    if reason not in payment_pb2.DeclineReason.values():
        raise ProtocolError("transactions: must have a known reason")


def _validate_time(at_us: int) -> None:
    if not 0 <= at_us < _YEAR_9999_US:
        raise ProtocolError("transactions: must have a time before the year 9999")


def _validate_transfer(record: Entry | Hold) -> None:
    _validate_currencies("transactions", [record.currency])
    kind, initiator = record.kind, record.initiator
    sides = (
        _account_type(record.debit_account, record.currency),
        _account_type(record.credit_account, record.currency),
    )
    if sides not in _SIDES.get(TRAITS[kind].accounts, ()):
        raise ProtocolError("transactions: must debit and credit the types of account that their kind requires")
    if not is_valid_amount(kind, record.amount_minor):
        raise ProtocolError("transactions: must have an amount that is valid for their kind")
    _validate_time(record.expires_at_us)
    validate_references(filter(None, [record.reference, record.mandate]))
    has_terms = (
        has_references_of_kind(record)
        and (record.expires_at_us > 0) == (kind is Kind.AUTHORIZATION)
        and (record.released_minor == 0 or (record.released_minor > 0 and kind is Kind.CAPTURE))
        and (initiator == BY_GATEWAY) == (kind in ORDERED_BY_GATEWAY)
        and (kind in ORDERED_BY_OPERATOR if initiator == BY_OPERATOR else TRAITS[kind].ordered_by != "operator")
    )
    if not has_terms:
        raise ProtocolError("transactions: must have the initiator and the fields that their kind requires")


def _account_type(name: str, currency: str) -> str:
    if is_user_name(name):
        return "customer"
    if is_bank_name(bank := counterparty_bank(name)) and name == clearing_account(bank, currency):
        return "clearing"
    return "paid-in" if name == paid_in_account(currency) else ""
