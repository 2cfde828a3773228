"""Validates bank statements, which were parsed outside the gateway, and converts their entries."""

import re
from datetime import date

from msgspec.structs import asdict

from interbank.money import AMOUNT_MAX, EXPONENTS
from interbank.names import USER_NAME_RULE, is_user_name
from interbank.sanitize import escape_unprintable, quote
from interbank.v1 import bank_statement_pb2 as pb
from nodes.core.closed_loop.bank_transfers import BankTransfer, Statement, StatementEntry
from nodes.core.users.registry import RegistryChange
from nodes.gateway.fields import check_field
from nodes.rpc.errors import InvalidArgument

ENTRIES_MAX = 5000
_BANK_REFERENCE_MAX = 70
_SHOWN_TEXT_MAX = 280
_DATE_RULE = "must be a date written YYYY-MM-DD"


def parse_statement(message: pb.BankStatement, settings: RegistryChange | None) -> Statement:
    """Validate a statement against the registry's newest ``settings``. Raises `InvalidArgument`."""
    iban = "".join(message.iban.split()).upper()
    banks = [bank.name for bank in (settings and settings.banks) or () if iban and bank.iban == iban]
    if len(banks) != 1:
        ours = " or ".join(bank.iban for bank in (settings and settings.banks) or () if bank.iban)
        advice = f"download the statement of {ours}" if ours else "no bank has an `iban` in cluster.yaml"
        message_text = f"this statement is for the account {quote(iban)}, which receives no top-ups: {advice}"
        raise InvalidArgument(message_text, [("statement.iban", "must be the IBAN of a bank of this cluster")])
    assert settings is not None
    check_field("statement.entries", len(message.entries) <= ENTRIES_MAX, f"must be at most {ENTRIES_MAX}")
    if message.HasField("closing_balance_minor"):
        check_field("statement.closing_currency", message.closing_currency in EXPONENTS, "must be a currency")
        is_dated = not message.closing_date or _is_date(message.closing_date)
        check_field("statement.closing_date", is_dated, _DATE_RULE)
    entries = [_parse_entry(entry, f"statement.entries[{index}]") for index, entry in enumerate(message.entries)]
    return Statement(iban, banks[0], settings.currency, entries)


def _parse_entry(entry: pb.BankStatementEntry, field: str) -> StatementEntry:
    is_dated = _is_date(entry.booking_date) or not (entry.booking_date or entry.is_booked)
    check_field(f"{field}.booking_date", is_dated, _DATE_RULE)
    check_field(f"{field}.amount_minor", 0 <= entry.amount_minor <= AMOUNT_MAX, f"must be 0 to {AMOUNT_MAX}")
    check_field(f"{field}.currency", bool(re.fullmatch("[A-Z]{3}", entry.currency)), "must be an ISO 4217 code")
    bank_reference = _one_line(entry.bank_reference)
    is_short = len(bank_reference) <= _BANK_REFERENCE_MAX
    check_field(f"{field}.bank_reference", is_short, f"must have at most {_BANK_REFERENCE_MAX} characters")
    flags = entry.is_credit, entry.is_booked, entry.is_reversal
    # A payer chooses these texts, so they must never be a reason to refuse the whole statement.
    texts = _one_line(entry.text), _one_line(entry.counterparty)
    money = entry.amount_minor, entry.currency
    return StatementEntry(entry.booking_date, *money, *flags, bank_reference, *texts, is_return=entry.is_return)


def _is_date(text: str) -> bool:
    try:
        return date.fromisoformat(text).isoformat() == text
    except ValueError:
        return False


def _one_line(text: str) -> str:
    return escape_unprintable(" ".join(text.split()))


def shorten(text: str) -> str:
    """Return the part of a payer's name or text that is stored for the staff."""
    return text[:_SHOWN_TEXT_MAX]


def check_actor(actor: str) -> None:
    """Raise `InvalidArgument` unless ``actor`` is a user name."""
    check_field("actor", is_user_name(actor), f"must be {USER_NAME_RULE}")


def entry_of(transfer: BankTransfer) -> StatementEntry:
    """Return as much of a recorded transfer's entry as is stored."""
    amount, flags = (transfer.amount_minor, transfer.currency), (transfer.is_credit, True, transfer.is_reversal)
    texts = transfer.bank_reference, transfer.text, transfer.counterparty
    return StatementEntry(transfer.booking_date, *amount, *flags, *texts)


def entry_to_proto(entry: StatementEntry, account: str) -> pb.BankStatementEntry:
    """Return the message of an entry."""
    return pb.BankStatementEntry(**asdict(entry), account=account)
