"""Reads one ISO 20022 file about a real bank account: a statement (camt.053) or a report (camt.052).

The gateway recognizes an entry by its date, its amount and the member's reference in its text. The same entry must
therefore yield the same fields in every version of both formats, and in every later release of this module.
"""

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import date
from decimal import Decimal, InvalidOperation
from typing import NamedTuple

from interbank.money import normalize_currency, parse_amount
from interbank.sanitize import quote
from interbank.v1.bank_statement_pb2 import BankStatementEntry
from nodes.bank_statements.xml_records import ADVICE, Record, read_records
from nodes.core.closed_loop.bank_transfers import ENTRIES_MAX
from nodes.core.funding.top_up import find_references

TOO_MANY_ENTRIES = f"there are more than {ENTRIES_MAX:,} entries in all; import fewer days at a time"

_TEXT_MAX, _NAME_MAX = 1000, 140
_RAW_TEXT_MAX = 100_000
"""Splitting a text into words needs twenty times its size in memory."""
_DECIMAL = re.compile(r"\+?([0-9]+\.?[0-9]*|\.[0-9]+)")
_AMOUNT_PLACES = 6
"""ISO 20022 allows five decimal places. What some banks write far beyond them is the error of a binary float."""
_PART_AMOUNTS = "Amt", "AmtDtls/TxAmt/Amt", "AmtDtls/CntrValAmt/Amt", "AmtDtls/InstdAmt/Amt"
"""The places in which banks state the amount of one transfer of an entry, in order of preference."""
_REMITTANCE = "RmtInf/Strd/CdtrRefInf/Ref", "RmtInf/Ustrd", "RmtInf/Strd/AddtlRmtInf"
_FILE_IDS = "MsgId", "PmtInfId"
_BALANCE_TYPES = "PRCD", "OPBD", "ITBD", "CLBD"
"""The types of booked balances, in the order in which they occur on one day."""
_RETURN_CODES = "RRTN", "RPCR"
"""The transaction codes of a reversal because of a return, and because of a request for cancellation."""
_EVENING = "18:00"
"""A camt.053 declares its closing balance final, and many banks issue it that evening. One from earlier on its own
day may have been fetched on demand. The time can thus only raise a question, which a typed balance answers."""


class Balance(NamedTuple):
    """A booked balance, which is negative if the account is overdrawn."""

    day: str
    code: str
    amount_minor: int
    currency: str
    is_interim: bool
    """The balance stands between two pages of a statement, or between two reports of one day."""


class Part(NamedTuple):
    """One statement or report of a file."""

    name: str
    account: str
    """The IBAN or, for an account without one, the bank's own account number."""
    entries: list[BankStatementEntry]
    opening: Balance | None
    closing: Balance | None
    id: str
    page: int
    """The number of the page, which is 1 if the bank does not number them."""
    may_continue: bool
    """The page is numbered, and is not marked as the last one."""
    rank: tuple[int, str]
    """The bank's sequence number and the time of creation, by which the parts of one day are sorted."""
    sequence_number: int
    """The number of a statement, or 0. Reports have a counter of their own, and may be fetched at any time."""
    previous_closing_day: str
    """The date of a statement's previous closing balance (PRCD), or ""."""
    from_day: str
    """The first day of the period that the part names, if that period begins at midnight, or ""."""
    created_day: str
    """The day on which the bank has created the part, or ""."""
    is_interim: bool
    """The closing balance may precede the end of its day."""


def read_file(name: str, chunks: Iterable[bytes], entries_left: int) -> Iterator[Part]:
    """Yield the statements or reports of a file, in the file's order, with at most ``entries_left`` entries.

    Raises `ValueError` with a message for the person who chose the file.
    """
    number, position, entries = 1, 0, list[BankStatementEntry]()
    for record in read_records(chunks):
        assert record.parent is not None
        if record.kind == "Ntry":
            position += 1
            try:
                entries += _read_transfers(record, _read_account(record.parent), position)
            except ValueError as error:
                raise ValueError(f"in entry {position} of statement {number}, {error}; {ADVICE}") from None
            if len(entries) > entries_left:
                raise ValueError(TOO_MANY_ENTRIES)
            continue
        try:
            yield _read_part(name, record, record.parent, entries)
        except ValueError as error:
            raise ValueError(f"in statement {number}, {error}; {ADVICE}") from None
        entries_left -= len(entries)
        number, position, entries = number + 1, 0, []
    if number == 1:
        raise ValueError(f"the file contains no statement; {ADVICE}")


def _read_account(statement: Record) -> str:
    return _compact(_text(statement, "Acct/Id/IBAN", "Acct/Id/Othr/Id", "Acct/Id/PrtryAcct/Id"))


def _read_part(name: str, statement: Record, document: Record, entries: list[BankStatementEntry]) -> Part:
    if not (account := _read_account(statement)):
        raise ValueError("its account (Acct) is missing")
    balances, is_report = _read_balances(statement), statement.kind == "Rpt"
    previous_day = max((balance.day for balance in balances if balance.code == "PRCD"), default="")
    page, last_page_mark = (
        _text(statement, f"StmtPgntn/{field}", f"RptPgntn/{field}") or _text(document, f"GrpHdr/MsgPgntn/{field}")
        for field in ("PgNb", "LastPgInd")
    )
    sequence_number = _number(_text(statement, "ElctrncSeqNb", "LglSeqNb"))
    opening, closing = _choose_balances(_date_balances(balances, statement, entries), entries)
    created = _text(statement, "CreDtTm") or _text(document, "GrpHdr/CreDtTm")
    return Part(
        name,
        account,
        entries,
        opening,
        closing,
        id=_text(statement, "Id"),
        page=_number(page) or 1,
        may_continue=bool(page) and not _is_true(last_page_mark),
        rank=(sequence_number, _text(statement, "CreDtTm")),
        sequence_number=0 if is_report else sequence_number,
        previous_closing_day="" if is_report else previous_day,
        from_day=_read_from_day(statement),
        created_day=_day_if_valid(created[:10]),
        is_interim=closing is not None and _is_interim(closing, created, is_report=is_report),
    )


def _is_interim(closing: Balance, created: str, *, is_report: bool) -> bool:
    """Return whether a closing balance may precede the end of its day. ``created`` is a time, or ""."""
    if is_report:
        return closing.is_interim or created[:10] <= closing.day
    return closing.is_interim or "" < created < f"{closing.day}T{_EVENING}"


def _read_from_day(statement: Record) -> str:
    day, _, time = _text(statement, "FrToDt/FrDtTm").partition("T")
    return _day_if_valid(day) if not time or time.startswith("00:00") else ""


def _day_if_valid(text: str) -> str:
    with suppress(ValueError):  # Only the balances and the entries must be right.
        return date.fromisoformat(text).isoformat()
    return ""


def _read_balances(statement: Record) -> list[Balance]:
    """Return the booked balances of a statement in the currency of its account. Their days may be empty."""
    balances = []
    for found in statement.children:
        code = _text(found, "Tp/CdOrPrtry/Cd", "Tp/CdOrPrtry/Prtry", "Tp/Cd", "Tp/Prtry")
        if code not in _BALANCE_TYPES:
            continue
        amount_minor, currency = _own_money(found)
        signed_minor = amount_minor if _is_credit(found) else -amount_minor
        is_interim = code == "ITBD" or _text(found, "Tp/SubTp/Cd") == "INTM"
        balances.append(Balance(_date(found, "Dt"), code, signed_minor, currency, is_interim))
    currencies = [balance.currency for balance in balances]
    currency = min(currencies, key=_text(statement, "Acct/Ccy").__ne__, default="")
    return [balance for balance in balances if balance.currency == currency]


def _date_balances(balances: list[Balance], statement: Record, entries: list[BankStatementEntry]) -> list[Balance]:
    """Return the balances oldest first. One without a date gets the statement's first or last known day."""
    days = {entry.booking_date for entry in entries if entry.is_booked} | {balance.day for balance in balances}
    stated = (_day_if_valid(_text(statement, path)[:10]) for path in ("FrToDt/ToDtTm", "CreDtTm"))
    known = sorted(days - {""}) or [*filter(None, stated)][:1]
    dated = []
    for balance in balances:
        if not known:
            raise ValueError(f"the date (Dt) of the balance {balance.code} is missing, and so is any other date")
        is_opening = balance.code in ("PRCD", "OPBD")
        dated.append(balance._replace(day=balance.day or (known[0] if is_opening else known[-1])))
    return sorted(dated, key=lambda balance: (balance.day, _BALANCE_TYPES.index(balance.code)))


def _choose_balances(
    balances: list[Balance], entries: list[BankStatementEntry]
) -> tuple[Balance | None, Balance | None]:
    """Return the balances before and after the ``entries``."""
    days = [entry.booking_date for entry in entries if entry.is_booked]
    stated = [balance for code in ("OPBD", "PRCD") for balance in balances if balance.code == code]
    others = [balance for balance in balances if balance.code in ("ITBD", "CLBD")]
    opening = stated[0] if stated else others.pop(0) if len(others) > 1 else None
    # A statement of past days may also tell today's balance, to which its entries do not lead.
    final = [balance for balance in others if balance.code == "CLBD" and balance.day >= max(days, default="")]
    closing = (final or others)[-1] if others else None
    return opening, closing


def _read_transfers(entry: Record, account: str, position: int) -> Iterator[BankStatementEntry]:
    """Yield the transfers of an entry. Their amounts always add up to the amount that the bank booked."""
    if not (status := _text(entry, "Sts/Cd", "Sts/Prtry", "Sts")):
        raise ValueError("the status (Sts) is missing")
    amount_minor, currency = _own_money(entry)
    whole = BankStatementEntry(
        booking_date=_date(entry, "BookgDt") or _date(entry, "ValDt"),
        amount_minor=amount_minor,
        currency=currency,
        is_credit=_is_credit(entry),
        is_booked=status == "BOOK",
        is_reversal=_has_reversal_indicator(entry),
        is_return=entry.has("RtrInf"),
        bank_reference=_text(entry, "AcctSvcrRef")[:_NAME_MAX],
    )
    if whole.is_booked and not whole.booking_date:
        raise ValueError("the booking date (BookgDt) is missing")
    details = entry.children
    codes = (_text(element, "BkTxCd/Domn/Fmly/SubFmlyCd") for element in (entry, *details))
    whole.may_be_recall = not whole.is_credit and any(code in _RETURN_CODES for code in codes)
    if not whole.is_credit or whole.is_reversal or whole.is_return or any(map(_is_return, details)):
        names = (_read_file_id(entry, name) for name in _FILE_IDS)
        whole.file_ids = " ".join(filter(None, names))[:_NAME_MAX]
    if not _is_combined(entry, whole, details):
        if details:
            _describe(whole, details[0], account)
            whole.bank_reference = whole.bank_reference or _text(details[0], "Refs/AcctSvcrRef")[:_NAME_MAX]
        whole.text = whole.text or _text(entry, "AddtlNtryInf")[:_TEXT_MAX]
        _add_clues(whole, details, account, _text(entry, "AddtlNtryInf"))
        yield whole
    elif len(details) > 1 and (parts := _split(whole, details, account)):
        for part in parts:
            part.batch_number = position
            yield part
    else:
        # The text of one part would have the whole amount credited to the sender of that part.
        whole.text = "Several transfers that the bank booked as one"
        # Staff must see a debit that contains any return, and must not overlook the top-ups in a credit.
        marks = [_is_return(detail) for detail in details]
        whole.is_return |= any(marks) and (all(marks) or not whole.is_credit)
        if not whole.is_credit:
            _add_clues(whole, details, account, _text(entry, "AddtlNtryInf"))
        yield whole


def _read_file_id(entry: Record, name: str) -> str:
    """Return the ID that an entry's batch has, or else the first one that a transfer of the entry has."""
    texts = (text for detail in entry.children for text in detail.all(f"Refs/{name}"))
    return _text(entry, f"NtryDtls/Btch/{name}") or _clean(next(texts, ""))


def _has_reversal_indicator(element: Record) -> bool:
    return _is_true(_text(element, "RvslInd"))


def _is_true(text: str) -> bool:
    return text.lower() not in ("", "false", "0")


def _is_return(detail: Record) -> bool:
    """Return whether a TxDtls has either mark, although ISO 20022 provides RvslInd only for a whole entry."""
    return detail.has("RtrInf") or _has_reversal_indicator(detail)


def _is_combined(entry: Record, whole: BankStatementEntry, details: list[Record]) -> bool:
    """Return whether an entry combines several transfers, even if the bank does not describe all of them."""
    counts = {count.strip().lstrip("0") for count in entry.all("NtryDtls/Btch/NbOfTxs")}
    if len(details) > 1 or counts - {"", "1"}:
        return True
    # Charges can make a credit smaller than its only transfer, but nothing makes it larger.
    return whole.is_credit and any(0 < (_part_minor(part, whole) or 0) < whole.amount_minor for part in details)


def _part_minor(detail: Record, whole: BankStatementEntry) -> int | None:
    """Return the amount of one transfer of an entry, or None unless it is stated in the entry's currency."""
    amounts = (amount for path in _PART_AMOUNTS for amount in _amounts(detail, path))
    return next((_money(text, currency)[0] for text, currency in amounts if currency == whole.currency), None)


def _split(whole: BankStatementEntry, details: list[Record], account: str) -> list[BankStatementEntry]:
    """Return the transfers that an entry combines, or nothing unless they add up to the entry."""
    parts = []
    for detail in details:
        if (amount_minor := _part_minor(detail, whole)) is None:
            return []
        parts.append(part := BankStatementEntry())
        part.CopyFrom(whole)
        part.amount_minor = amount_minor
        part.is_credit = _is_credit(detail) if _text(detail, "CdtDbtInd") else whole.is_credit
        part.bank_reference = _text(detail, "Refs/AcctSvcrRef")[:_NAME_MAX] or whole.bank_reference
        _describe(part, detail, account)
        _add_clues(part, [detail], account)
    total_minor = sum(part.amount_minor * (1 if part.is_credit == whole.is_credit else -1) for part in parts)
    return parts if total_minor == whole.amount_minor else []


def _describe(transfer: BankStatementEntry, detail: Record, account: str) -> None:
    """Set the text, the counterparty, the ID and the return mark of a transfer on ``account`` from its TxDtls."""
    transfer.is_return |= _is_return(detail)
    remittance = _clean(" ".join(line for path in _REMITTANCE for line in detail.all(path)))
    transfer.text = (remittance or _text(detail, "AddtlTxInf"))[:_TEXT_MAX]
    party = "RltdPties/Dbtr" if transfer.is_credit else "RltdPties/Cdtr"
    transfer.counterparty = _text(detail, f"{party}/Nm", f"{party}/Pty/Nm")[:_NAME_MAX]
    if (end_to_end_id := _text(detail, "Refs/EndToEndId")) != "NOTPROVIDED":
        transfer.end_to_end_id = end_to_end_id[:_NAME_MAX]
    if not transfer.is_credit or transfer.is_return or transfer.is_reversal:
        # In a return, some banks keep the roles of the original transfer, and others swap them.
        ibans = (_compact(_text(detail, f"RltdPties/{role}Acct/Id/IBAN")) for role in ("Cdtr", "Dbtr"))
        transfer.counterparty_iban = next((iban for iban in ibans if iban not in ("", account)), "")


def _add_clues(transfer: BankStatementEntry, details: list[Record], account: str, entry_text: str = "") -> None:
    """Add what can connect a debit with a top-up. None of it may enter the text, which identifies the entry."""
    paths = [f"RltdPties/{role}Acct/Id/IBAN" for role in ("Cdtr", "Dbtr")]
    ibans = {_compact(_text(detail, path)) for detail in details for path in paths}
    transfer.other_ibans.extend(sorted(ibans - {"", account, transfer.counterparty_iban}))
    if not transfer.is_credit:
        paths = [*_REMITTANCE, "AddtlTxInf", "Refs/EndToEndId"]
        texts = [_clean(" ".join(line for path in paths for line in detail.all(path))) for detail in details]
        references = {reference for text in (entry_text, *texts) for reference in find_references(text)}
        transfer.other_references.extend(sorted(references - find_references(transfer.text)))


def _compact(account: str) -> str:
    return account.replace(" ", "").upper()[:_NAME_MAX]


def _amounts(element: Record, path: str) -> Iterator[tuple[str, str]]:
    """Return the text and the currency of each amount at ``path``."""
    return zip(element.all(path), element.all(f"{path}@Ccy"), strict=True)


def _own_money(element: Record) -> tuple[int, str]:
    if (amount := next(_amounts(element, "Amt"), None)) is None:
        raise ValueError("the amount (Amt) is missing")
    return _money(*amount)


def _money(text: str, currency: str) -> tuple[int, str]:
    """Return an amount in minor units, and its currency."""
    text, currency = text.strip(), normalize_currency(currency)
    if _DECIMAL.fullmatch(text):
        with suppress(ValueError, InvalidOperation):
            return parse_amount(round(Decimal(text), _AMOUNT_PLACES), currency), currency
    raise ValueError(f"{quote(text)} is not a valid amount in {currency}")


def _is_credit(element: Record) -> bool:
    if (direction := _text(element, "CdtDbtInd")) not in ("CRDT", "DBIT"):
        raise ValueError(f"the direction (CdtDbtInd) is {quote(direction)} instead of CRDT or DBIT")
    return direction == "CRDT"


def _date(element: Record, name: str) -> str:
    """Return a date as YYYY-MM-DD, or "". The time zone is ignored, because the bank's own day counts."""
    text = _text(element, f"{name}/Dt", f"{name}/DtTm")
    try:
        return text and date.fromisoformat(text[:10]).isoformat()
    except ValueError:
        raise ValueError(f"{quote(text)} is not a valid date") from None


def _number(text: str) -> int:
    return int(text) if re.fullmatch("[0-9]{1,18}", text) else 0


def _text(element: Record, *paths: str) -> str:
    """Return the text at the first of the ``paths`` that has one, or ""."""
    for path in paths:
        if (texts := element.all(path)) and (text := _clean(texts[0])):
            return text
    return ""


def _clean(text: str) -> str:
    """Return one line with single spaces, and without the characters that could disguise text on a screen."""
    text = " ".join(text[:_RAW_TEXT_MAX].split())
    return text if text.isprintable() else " ".join("".join(filter(str.isprintable, text)).split())
