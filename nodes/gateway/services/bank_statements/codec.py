"""Validates bank statements, which were parsed outside the gateway, and converts their entries."""

import re
from collections import Counter
from collections.abc import Iterable
from datetime import date
from itertools import islice

from msgspec.structs import asdict, replace

from interbank.money import AMOUNT_MAX, EXPONENTS
from interbank.names import USER_NAME_RULE, is_user_name
from interbank.sanitize import escape_unprintable, quote
from interbank.v1 import bank_statement_pb2 as pb
from nodes.core.closed_loop.bank_transfers import ENTRIES_MAX, BankTransfer, StatementEntry
from nodes.core.closed_loop.payouts import find_payout_id, find_run_id
from nodes.core.closed_loop.real_account import Correction, RealAccount
from nodes.core.closed_loop.statement_parts import Part, Statement
from nodes.core.closed_loop.statement_refusals import CorrectionOrder
from nodes.core.funding.top_up import find_references
from nodes.core.users.registry_log import RegistryChange
from nodes.gateway.fields import check_field, parse_reason
from nodes.rpc.errors import InvalidArgument

_PARTS_MAX = 1000
_PARTS_PER_DAY_MAX = 100
"""Each part is compared with all recorded entries of its days."""
_TOTAL_MAX = 2**60
"""The limit on all amounts of an upload together, which keeps every sum within 64 bits."""
_SEQUENCE_NUMBER_MAX = 10**18 - 1
_PART_DATES = "opening_date", "closing_date", "previous_closing_date", "from_date", "created_date"
_BANK_REFERENCE_MAX = 70
_SHOWN_TEXT_MAX = 280
_DATE_RULE = "must be a date written YYYY-MM-DD"


def parse_statement(message: pb.BankStatement, settings: RegistryChange | None, *, is_stored: bool) -> Statement:
    """Validate a statement against the registry's newest ``settings``. Raises `InvalidArgument`.

    A statement that ``is_stored`` in a proposal may lack its parts, as those of release 3.1 do.
    """
    iban = "".join(message.iban.split()).upper()
    banks = [bank.name for bank in (settings and settings.banks) or () if iban and bank.iban == iban]
    if len(banks) != 1:
        ours = " or ".join(bank.iban for bank in (settings and settings.banks) or () if bank.iban)
        advice = f"download the statement of {ours}" if ours else "no bank has an `iban` in cluster.yaml"
        message_text = f"this statement is for the account {quote(iban)}, which receives no top-ups: {advice}"
        raise InvalidArgument(message_text, [("statement.iban", "must be the IBAN of a bank of this cluster")])
    assert settings is not None
    check_field(
        "statement.entries",
        len(message.entries) <= ENTRIES_MAX,
        f"must be at most {ENTRIES_MAX:,}: import fewer days at a time",
    )
    entries = [_parse_entry(entry, f"statement.entries[{index}]") for index, entry in enumerate(message.entries)]
    if is_stored and not message.parts:
        return Statement(iban, banks[0], settings.currency, [Part("The statement", entries)], lacks_balances=True)
    check_field("statement.parts", bool(message.parts), "must not be empty")
    check_field("statement.parts", len(message.parts) <= _PARTS_MAX, f"must be at most {_PARTS_MAX}")
    is_complete = sum(part.entry_count for part in message.parts) == len(entries)
    check_field("statement.parts", is_complete, "must have entry counts that add up to the number of entries")
    total_minor = sum(entry.amount_minor for entry in entries)
    total_minor += sum(abs(part.opening_balance_minor) + abs(part.closing_balance_minor) for part in message.parts)
    check_field("statement", total_minor <= _TOTAL_MAX, "must have smaller amounts")
    rest = iter(entries)
    parts = [
        _parse_part(part, [*islice(rest, part.entry_count)], settings.currency, f"statement.parts[{index}]")
        for index, part in enumerate(message.parts)
    ]
    days = Counter(day for part in parts for day in {*part.days, *(it.booking_date for it in part.entries)} if day)
    is_few = max(days.values(), default=0) <= _PARTS_PER_DAY_MAX
    check_field("statement.parts", is_few, f"must be at most {_PARTS_PER_DAY_MAX} for one day: choose fewer files")
    return Statement(iban, banks[0], settings.currency, parts)


def _parse_part(message: pb.StatementPart, entries: list[StatementEntry], currency: str, field: str) -> Part:
    dates = {name: getattr(message, name) for name in _PART_DATES}
    for name, day in dates.items():
        check_field(f"{field}.{name}", not day or _is_date(day), _DATE_RULE)
    is_small = message.sequence_number <= _SEQUENCE_NUMBER_MAX
    check_field(f"{field}.sequence_number", is_small, "must have at most 18 digits")
    opening_minor = message.opening_balance_minor if message.HasField("opening_balance_minor") else None
    closing_minor = message.closing_balance_minor if message.HasField("closing_balance_minor") else None
    has_balance = (opening_minor, closing_minor) != (None, None)
    check_field(f"{field}.currency", message.currency in EXPONENTS or not has_balance, "must be a currency")
    balances = (opening_minor, closing_minor) if message.currency == currency else (None, None)
    name = shorten(_one_line(message.name)) or "The statement"
    part = Part(
        name, entries, *balances, sequence_number=message.sequence_number, is_interim=message.is_interim, **dates
    )
    check_field(f"{field}.closing_date", bool(part.days[1]) or not has_balance, _DATE_RULE)
    return part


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
    references = find_references(texts[0])
    reference = references.pop() if len(references) == 1 else ""
    order = _one_line(entry.end_to_end_id), _one_line(entry.counterparty_iban), _one_line(entry.file_ids)
    named_id = find_payout_id(order[0]) or find_payout_id(texts[0])
    if not (named_id or entry.is_credit or entry.is_reversal or entry.is_return):
        named_id = find_run_id(f"{order[2]}/{order[0]}/{texts[0]}")  # A recovery may have lost that run.
    parsed = StatementEntry(
        entry.booking_date, *money, *flags, bank_reference, *texts, entry.is_return, reference, *order, named_id
    )
    return replace(
        parsed,
        batch_number=entry.batch_number,
        may_be_recall=entry.may_be_recall,
        other_references=tuple(map(_one_line, entry.other_references)),
        other_ibans=tuple(map(_one_line, entry.other_ibans)),
    )


def parse_correction(
    request: pb.PreviewStatementRequest | pb.ImportStatementRequest, actor: str = ""
) -> CorrectionOrder | None:
    """Return a request's correction, if it has one. Raises `InvalidArgument`."""
    if not request.HasField("correction"):
        return None
    return CorrectionOrder(request.correction.difference_minor, parse_reason(request.correction.reason), actor)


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
    return StatementEntry(transfer.booking_date, *amount, *flags, *texts, may_be_recall=transfer.may_be_recall)


def entry_to_proto(entry: StatementEntry, account: str) -> pb.BankStatementEntry:
    """Return the message of an entry."""
    fields = asdict(entry)
    del fields["reference"], fields["payout_reference"]
    return pb.BankStatementEntry(**fields, account=account)


def account_to_proto(
    bank: str, iban: str, currency: str, account: RealAccount | None, corrections: Iterable[Correction]
) -> pb.RealAccount:
    """Return the message of a bank's real account, which is None before its first import."""
    message = pb.RealAccount(bank=bank, iban=iban, currency=currency)
    if account:
        message.first_date, message.imported_through = account.first_date, account.imported_through
        message.balance_minor = account.balance_minor
    for correction in corrections:
        if correction.amount_minor and not correction.is_filled:
            message.gaps.add(first_date=correction.since_date, last_date=correction.booking_date)
    return message
