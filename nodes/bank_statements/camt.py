"""Reads one ISO 20022 file about a real bank account: a statement (camt.053) or a report (camt.052).

The gateway recognizes an entry by its date, its amount and the member's reference in its text. The same entry must
therefore yield the same fields in every version of both formats, and in every later release of this module.
"""

import re
from collections.abc import Iterator
from contextlib import suppress
from datetime import date
from decimal import Decimal
from typing import NamedTuple
from xml.parsers import expat

from lxml import etree

from interbank.money import normalize_currency, parse_amount
from interbank.sanitize import quote
from interbank.spreadsheets import EncodingError, choose_encoding
from interbank.v1.bank_statement_pb2 import BankStatementEntry
from nodes.core.closed_loop.bank_transfers import ENTRIES_MAX

FILE_BYTES_MAX = 20_000_000
"""A statement of 2,000 entries has up to 6 MB."""
PARTS_MAX = 1000
"""The most statements in one upload, which is enough for the daily files of two years."""

_NODES_MAX = 1_000_000
"""Each tag and each attribute needs memory, however few bytes it has. Empty tags and attributes count twice."""
_PROLOG_BYTES_MAX = 65_536
_TEXT_MAX, _NAME_MAX = 1000, 140
_RAW_TEXT_MAX = 100_000
"""Splitting a text into words needs twenty times its size in memory."""
_FORMAT = re.compile(r"([a-z]{4}\.[0-9]{3})\.[0-9]{3}\.[0-9]{2}")
_DECIMAL = re.compile(r"\+?([0-9]+\.?[0-9]*|\.[0-9]+)")
_PART_AMOUNTS = "Amt", "AmtDtls/TxAmt/Amt", "AmtDtls/CntrValAmt/Amt", "AmtDtls/InstdAmt/Amt"
"""The places in which banks state the amount of one transfer of an entry, in order of preference."""
_FILE_IDS = "MsgId", "PmtInfId"
_ADVICE = "download the statement from the bank again, in the format camt.053 or camt.052"
_TOO_LARGE = "the file is too large; download a statement for fewer days"
_OTHER_FORMATS = {
    "a PDF document": re.compile(rb"\A%PDF"),
    "an Excel workbook": re.compile(rb"\A\xd0\xcf\x11\xe0"),
    "an archive other than ZIP": re.compile(rb"\A(\x1f\x8b|7z\xbc|Rar!)"),
    "an OFX statement": re.compile(rb"OFXHEADER"),
    "an MT940 or MT942 statement": re.compile(rb"\A[^<]*:20:[^<]*:25:"),
    "a CSV file": re.compile(rb"\A[^<{\n]*[,;\t][^<\n]*[^<\s]"),
}
"""The other downloads that banks offer, each with a pattern for the start of its file."""
_START_BYTES = 1024
_BALANCE_TYPES = "PRCD", "OPBD", "ITBD", "CLBD"
"""The types of booked balances, in the order in which they occur on one day."""

_Element = etree._Element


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
    rank: tuple[int, str]
    """The bank's sequence number and the time of creation, by which the parts of one day are sorted."""
    sequence_number: int
    """The number of a statement, or 0. Reports have a counter of their own, and may be fetched at any time."""
    previous_closing_day: str
    """The date of a statement's previous closing balance (PRCD), or ""."""
    from_day: str
    """The first day of the period that the part names, if that period begins at midnight, or ""."""


def read_file(name: str, data: bytes, entries_left: int) -> list[Part]:
    """Return the statements or reports of a file, in the file's order, with at most ``entries_left`` entries.

    Raises `ValueError` with a message for the person who chose the file.
    """
    root, parts = _parse(data), []
    elements = root.findall("*/Stmt") + root.findall("*/Rpt")
    if not 0 < len(elements) <= PARTS_MAX:
        raise ValueError(_TOO_LARGE if elements else f"the file contains no statement; {_ADVICE}")
    message_page = _text(root, "*/GrpHdr/MsgPgntn/PgNb")
    for number, element in enumerate(elements, 1):
        place, entries = f"statement {number}", list[BankStatementEntry]()
        if not (account := _text(element, "Acct/Id/IBAN", "Acct/Id/Othr/Id", "Acct/Id/PrtryAcct/Id")):
            raise ValueError(f"in {place}, its account (Acct) is missing; {_ADVICE}")
        account = _compact(account)
        try:
            balances = _read_balances(element)
            for position, entry in enumerate(element.iterfind("Ntry"), 1):
                place = f"entry {position} of statement {number}"
                entries += _read_transfers(entry, account, position)
                if len(entries) > entries_left:
                    break
        except ValueError as error:
            raise ValueError(f"in {place}, {error}; {_ADVICE}") from None
        if (entries_left := entries_left - len(entries)) < 0:
            raise ValueError(f"there are more than {ENTRIES_MAX:,} entries in all; import fewer days at a time")
        page = _text(element, "StmtPgntn/PgNb", "RptPgntn/PgNb") or message_page
        sequence_number, is_report = _number(_text(element, "ElctrncSeqNb", "LglSeqNb")), element.tag == "Rpt"
        previous_day = max((balance.day for balance in balances if balance.code == "PRCD"), default="")
        parts.append(
            Part(
                f"{name}, statement {number}" if len(elements) > 1 else name,
                account,
                entries,
                *_choose_balances(balances, entries),
                id=_text(element, "Id"),
                page=_number(page) or 1,
                rank=(sequence_number, _text(element, "CreDtTm")),
                sequence_number=0 if is_report else sequence_number,
                previous_closing_day="" if is_report else previous_day,
                from_day=_read_from_day(element),
            )
        )
    return parts


def _parse(data: bytes) -> _Element:
    """Return the root of a camt.053 or camt.052 document, whose elements have lost their namespace."""
    if len(data) > FILE_BYTES_MAX:
        raise ValueError(_TOO_LARGE)
    for name, pattern in _OTHER_FORMATS.items():
        if pattern.search(data[:_START_BYTES]):
            raise ValueError(f"the file is {name}; {_ADVICE}")
    # The parsers get UTF-8, and ignore the declaration, so they see exactly the tags that are counted here.
    try:
        data = data.decode(choose_encoding(data)).encode().lstrip()
    except EncodingError as error:
        raise ValueError(f"the file {error}, or {_ADVICE}") from None
    if data.count(b"<") + data.count(b"/>") + 2 * data.count(b"=") > _NODES_MAX:
        raise ValueError(_TOO_LARGE)
    # libxml2 itself limits the nesting depth and the length of a text.
    parser = etree.XMLParser(encoding="utf-8", resolve_entities=False, remove_comments=True, remove_pis=True)
    try:
        _check_prolog(data)
        root = etree.fromstring(data, parser)
    except (etree.XMLSyntaxError, expat.ExpatError) as error:
        raise ValueError(f"the file is not well-formed XML at line {error.lineno}; {_ADVICE}") from None
    namespace = root.nsmap.get(root.prefix, "")
    found = _FORMAT.search(namespace) if len(namespace) <= _NAME_MAX else None
    if not found or found[1] not in ("camt.053", "camt.052"):
        raise ValueError(f"the file is {f'a {found[1]} document' if found else 'not a bank statement'}; {_ADVICE}")
    for element in root.iter(f"{{{namespace}}}*"):
        element.tag = etree.QName(element).localname
    return root


def _check_prolog(data: bytes) -> None:
    """Refuse a DOCTYPE before a tree is built, because its declarations and entities need memory without tags."""

    def refuse(*_: object) -> None:
        raise ValueError(f"the file has a DOCTYPE, which is not allowed; {_ADVICE}")

    parser, elements = expat.ParserCreate("utf-8"), list[str]()
    parser.StartDoctypeDeclHandler, parser.StartElementHandler = refuse, lambda name, _: elements.append(name)
    parser.Parse(data[:_PROLOG_BYTES_MAX], len(data) <= _PROLOG_BYTES_MAX)
    if not elements:
        raise ValueError(f"the file is not a bank statement; {_ADVICE}")


def _read_from_day(element: _Element) -> str:
    day, _, time = _text(element, "FrToDt/FrDtTm").partition("T")
    if not time or time.startswith("00:00"):
        with suppress(ValueError):  # Only the balances and the entries must be right.
            return date.fromisoformat(day).isoformat()
    return ""


def _read_balances(element: _Element) -> list[Balance]:
    """Return the booked balances of a statement in the currency of its account, oldest first."""
    balances = []
    for found in element.iterfind("Bal"):
        code = _text(found, "Tp/CdOrPrtry/Cd", "Tp/CdOrPrtry/Prtry", "Tp/Cd", "Tp/Prtry")
        if code not in _BALANCE_TYPES:
            continue
        if not (day := _date(found, "Dt")):
            raise ValueError(f"the date (Dt) of the balance {code} is missing")
        amount_minor, currency = _money(found.find("Amt"))
        is_interim = code == "ITBD" or _text(found, "Tp/SubTp/Cd") == "INTM"
        balances.append(Balance(day, code, amount_minor * (1 if _is_credit(found) else -1), currency, is_interim))
    currencies = [balance.currency for balance in balances]
    currency = min(currencies, key=_text(element, "Acct/Ccy").__ne__, default="")
    return sorted(
        (balance for balance in balances if balance.currency == currency),
        key=lambda balance: (balance.day, _BALANCE_TYPES.index(balance.code)),
    )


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


def _read_transfers(entry: _Element, account: str, position: int) -> Iterator[BankStatementEntry]:
    """Yield the transfers of an entry. Their amounts always add up to the amount that the bank booked."""
    if not (status := _text(entry, "Sts/Cd", "Sts/Prtry", "Sts")):
        raise ValueError("the status (Sts) is missing")
    amount_minor, currency = _money(entry.find("Amt"))
    whole = BankStatementEntry(
        booking_date=_date(entry, "BookgDt") or _date(entry, "ValDt"),
        amount_minor=amount_minor,
        currency=currency,
        is_credit=_is_credit(entry),
        is_booked=status == "BOOK",
        is_reversal=_has_reversal_indicator(entry),
        is_return=entry.find("RtrInf") is not None,
        bank_reference=_text(entry, "AcctSvcrRef")[:_NAME_MAX],
    )
    if whole.is_booked and not whole.booking_date:
        raise ValueError("the booking date (BookgDt) is missing")
    details = entry.findall("NtryDtls/TxDtls")
    if not whole.is_credit or whole.is_reversal or whole.is_return or any(map(_is_return, details)):
        names = (_text(entry, f"NtryDtls/Btch/{name}", f"NtryDtls/TxDtls/Refs/{name}") for name in _FILE_IDS)
        whole.file_ids = " ".join(filter(None, names))[:_NAME_MAX]
    if not _is_combined(entry, whole, details):
        if details:
            _describe(whole, details[0], account)
            whole.bank_reference = whole.bank_reference or _text(details[0], "Refs/AcctSvcrRef")[:_NAME_MAX]
        whole.text = whole.text or _text(entry, "AddtlNtryInf")[:_TEXT_MAX]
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
        yield whole


def _has_reversal_indicator(element: _Element) -> bool:
    return _text(element, "RvslInd").lower() not in ("", "false", "0")


def _is_return(detail: _Element) -> bool:
    """Return whether a TxDtls has either mark, although ISO 20022 provides RvslInd only for a whole entry."""
    return detail.find("RtrInf") is not None or _has_reversal_indicator(detail)


def _is_combined(entry: _Element, whole: BankStatementEntry, details: list[_Element]) -> bool:
    """Return whether an entry combines several transfers, even if the bank does not describe all of them."""
    counts = {(count.text or "").strip().lstrip("0") for count in entry.iterfind("NtryDtls/Btch/NbOfTxs")}
    if len(details) > 1 or counts - {"", "1"}:
        return True
    # Charges can make a credit smaller than its only transfer, but nothing makes it larger.
    return whole.is_credit and any(0 < (_part_minor(part, whole) or 0) < whole.amount_minor for part in details)


def _part_minor(detail: _Element, whole: BankStatementEntry) -> int | None:
    """Return the amount of one transfer of an entry, or None unless it is stated in the entry's currency."""
    amounts = (amount for path in _PART_AMOUNTS for amount in detail.iterfind(path))
    return next((_money(amount)[0] for amount in amounts if amount.get("Ccy") == whole.currency), None)


def _split(whole: BankStatementEntry, details: list[_Element], account: str) -> list[BankStatementEntry]:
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
    total_minor = sum(part.amount_minor * (1 if part.is_credit == whole.is_credit else -1) for part in parts)
    return parts if total_minor == whole.amount_minor else []


def _describe(transfer: BankStatementEntry, detail: _Element, account: str) -> None:
    """Set the text, the counterparty, the ID and the return mark of a transfer on ``account`` from its TxDtls."""
    transfer.is_return |= _is_return(detail)
    paths = "RmtInf/Strd/CdtrRefInf/Ref", "RmtInf/Ustrd", "RmtInf/Strd/AddtlRmtInf"
    remittance = _clean(" ".join(line.text or "" for path in paths for line in detail.iterfind(path)))
    transfer.text = (remittance or _text(detail, "AddtlTxInf"))[:_TEXT_MAX]
    party = "RltdPties/Dbtr" if transfer.is_credit else "RltdPties/Cdtr"
    transfer.counterparty = _text(detail, f"{party}/Nm", f"{party}/Pty/Nm")[:_NAME_MAX]
    if (end_to_end_id := _text(detail, "Refs/EndToEndId")) != "NOTPROVIDED":
        transfer.end_to_end_id = end_to_end_id[:_NAME_MAX]
    if not transfer.is_credit or transfer.is_return or transfer.is_reversal:
        # In a return, some banks keep the roles of the original transfer, and others swap them.
        ibans = (_compact(_text(detail, f"RltdPties/{role}Acct/Id/IBAN")) for role in ("Cdtr", "Dbtr"))
        transfer.counterparty_iban = next((iban for iban in ibans if iban not in ("", account)), "")


def _compact(account: str) -> str:
    return account.replace(" ", "").upper()[:_NAME_MAX]


def _money(amount: _Element | None) -> tuple[int, str]:
    """Return an amount in minor units, and its currency."""
    if amount is None:
        raise ValueError("the amount (Amt) is missing")
    text, currency = (amount.text or "").strip(), normalize_currency(amount.get("Ccy", ""))
    if _DECIMAL.fullmatch(text) and not len(amount):
        with suppress(ValueError):
            return parse_amount(Decimal(text), currency), currency
    raise ValueError(f"{quote(text)} is not a valid amount in {currency}")


def _is_credit(element: _Element) -> bool:
    if (direction := _text(element, "CdtDbtInd")) not in ("CRDT", "DBIT"):
        raise ValueError(f"the direction (CdtDbtInd) is {quote(direction)} instead of CRDT or DBIT")
    return direction == "CRDT"


def _date(element: _Element, name: str) -> str:
    """Return a date as YYYY-MM-DD, or "". The time zone is ignored, because the bank's own day counts."""
    text = _text(element, f"{name}/Dt", f"{name}/DtTm")
    try:
        return text and date.fromisoformat(text[:10]).isoformat()
    except ValueError:
        raise ValueError(f"{quote(text)} is not a valid date") from None


def _number(text: str) -> int:
    return int(text) if re.fullmatch("[0-9]{1,18}", text) else 0


def _text(element: _Element, *paths: str) -> str:
    """Return the text at the first of the ``paths`` that has one, or ""."""
    return next(filter(None, (_clean(element.findtext(path, "")) for path in paths)), "")


def _clean(text: str) -> str:
    """Return one line with single spaces, and without the characters that could disguise text on a screen."""
    text = " ".join(text[:_RAW_TEXT_MAX].split())
    return text if text.isprintable() else " ".join("".join(filter(str.isprintable, text)).split())
