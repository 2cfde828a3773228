"""Writes small camt.053 and camt.052 files. Amounts are decimal strings, and days are written YYYY-MM-DD."""

import io
import re
import zipfile
from decimal import Decimal

IBAN = "DE89370400440532013000"
REPORT = "camt.052.001.02"
DAY = "2026-03-02"

_BOOKED = re.compile(
    r'<Ntry><Amt Ccy="(\w{3})">(\d{1,15}(?:\.\d+)?)</Amt><CdtDbtInd>(CRDT|DBIT)</CdtDbtInd>'
    r"<Sts>(?:<Cd>)?BOOK(?:</Cd>)?</Sts><BookgDt><Dt(?:Tm)?>(.{10})"
)


def tag(path: str, content: str) -> str:
    for name in reversed(path.split("/")):
        content = f"<{name}>{content}</{name}>"
    return content


def money(amount: str, direction: str = "", currency: str = "EUR") -> str:
    return f'<Amt Ccy="{currency}">{amount}</Amt>' + (direction and tag("CdtDbtInd", direction))


def entry(*content: str, amount="25.00", direction="CRDT", status="BOOK", day=f"<Dt>{DAY}</Dt>") -> str:
    return tag("Ntry", money(amount, direction) + tag("Sts", status) + tag("BookgDt", day) + "".join(content))


def detail(text: str, *content: str) -> str:
    return tag("NtryDtls/TxDtls", "".join(content) + tag("RmtInf/Ustrd", text))


def booking(day: str, amount: str, text: str = "", *content: str) -> str:
    """Return a booked entry, which is a debit if ``amount`` is negative. ``content`` goes into its TxDtls."""
    direction = "DBIT" if amount.startswith("-") else "CRDT"
    return entry(detail(text, *content), amount=amount.lstrip("-"), direction=direction, day=tag("Dt", day))


def balance(code: str, amount: str, day: str, currency: str = "EUR") -> str:
    """Return a balance of the type ``code``, such as OPBD or CLBD. ``amount`` may be negative."""
    figure = money(amount.lstrip("-"), "DBIT" if amount.startswith("-") else "CRDT", currency)
    return tag("Bal", tag("Tp/CdOrPrtry/Cd", code) + figure + tag("Dt/Dt", day))


def total(*entries: str, currency: str = "EUR") -> Decimal:
    """Return the signed sum of the booked entries in ``currency``."""
    found = (row for row in _BOOKED.findall("".join(entries)) if row[0] == currency)
    return sum((Decimal(amount) * (1 if sign == "CRDT" else -1) for _, amount, sign, _ in found), Decimal())


def statement(*content: str, account: str = tag("IBAN", IBAN)) -> str:
    """Return a statement with exactly this content, and thus without balances of its own."""
    return tag("Stmt", tag("Acct/Id", account) + "".join(content))


def balanced(*entries: str, opening="0", closing=None, first=None, last=None, currency="EUR") -> str:
    """Return a statement with balances. By default it adds up, and covers the days of its booked entries."""
    days = sorted(day for *_, day in _BOOKED.findall("".join(entries))) or [last or first or DAY]
    closing = Decimal(opening) + total(*entries, currency=currency) if closing is None else closing
    opened = balance("OPBD", str(opening), first or days[0], currency)
    return statement(opened, balance("CLBD", str(closing), last or days[-1], currency), *entries)


def document(*statements: str, name: str = "camt.053.001.02", prolog: str = "") -> bytes:
    """Return a file. With ``name=REPORT``, the statements become the reports of a camt.052 file."""
    body = tag("BkToCstmrStmt", "".join(statements))
    if name.startswith("camt.052"):
        body = body.replace("BkToCstmrStmt>", "BkToCstmrAcctRpt>").replace("Stmt>", "Rpt>")
    return f'{prolog}<Document xmlns="urn:iso:std:iso:20022:tech:xsd:{name}">{body}</Document>'.encode()


def file_of(*entries: str, name: str = "camt.053.001.02", prolog: str = "", **balances) -> bytes:
    """Return a file with one statement. ``balances`` are the options of `balanced`."""
    return document(balanced(*entries, **balances), name=name, prolog=prolog)


def zip_of(files: dict[str, bytes], method: int = zipfile.ZIP_DEFLATED) -> bytes:
    with zipfile.ZipFile(buffer := io.BytesIO(), "w", method) as archive:
        for name, content in files.items():
            archive.writestr(name, content)
    return buffer.getvalue()


# -- payouts --------------------------------------------------------------------


def _payout_details(end_to_end_id: str, iban: str, name: str) -> str:
    parties = (name and tag("Cdtr/Nm", name)) + (iban and tag("CdtrAcct/Id/IBAN", iban))
    return tag("Refs/EndToEndId", end_to_end_id or "NOTPROVIDED") + (parties and tag("RltdPties", parties))


def payout_debit(day: str, amount: str, end_to_end_id: str, iban: str = "", name: str = "", text: str = "") -> str:
    """Return the debit of one payout to the account ``iban``. ``amount`` has no sign."""
    return booking(day, f"-{amount}", text, _payout_details(end_to_end_id, iban, name))


def batch_debit(
    day: str, amount: str, message_id: str = "", payment_information_id: str = "", count: int = 2
) -> str:
    """Return one debit for a file of ``count`` transfers, which names none of them. ``amount`` has no sign."""
    names = (message_id and tag("MsgId", message_id)) + (
        payment_information_id and tag("PmtInfId", payment_information_id)
    )
    batch = tag("NtryDtls/Btch", names + tag("NbOfTxs", str(count)))
    return entry(batch, amount=amount, direction="DBIT", day=tag("Dt", day))


def payout_return(
    day: str, amount: str, end_to_end_id: str, iban: str = "", name: str = "", text: str = ""
) -> str:
    """Return the credit with which a payout comes back from the closed account ``iban``."""
    return booking(day, amount, text, _payout_details(end_to_end_id, iban, name), tag("RtrInf/Rsn/Cd", "AC04"))
