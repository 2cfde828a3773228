"""Statements as ISO 20022 camt.053, which accounting programs import.

The document is joined from text, because a tree of its elements would take many times the memory.
"""

import hashlib
import html
import re
from collections.abc import Iterable
from datetime import UTC, date, datetime, timedelta
from typing import Literal, get_args
from uuid import UUID, uuid4

from interbank.errors import NotFound, invalid_field
from interbank.feed import Movement, Statement
from interbank.models import PaymentView
from interbank.money import format_amount

Version = Literal["02", "08"]

_ACCOUNT_ID_MAX = 34
_CODES = {
    "payment": ("ICDT DMCT", "RCDT DMCT"),
    "refund": ("RCDT RRTN", "ICDT RRTN"),  # a return has the family of the transfer that it returns
    "capture": ("RDDT PMDD", "IDDT PMDD"),  # the payee collects it, like a direct debit
    "charge": ("RDDT PMDD", "IDDT PMDD"),
    "deposit": ("CNTR CDPT", "CNTR CDPT"),
    "withdrawal": ("CNTR CWDL", "CNTR CWDL"),
}
"""The family and subfamily of ISO's bank transaction code in the domain PMNT, for a debit and for a credit."""
_OTHER_CODES = ("MDOP OTHR", "MCOP OTHR")


def statements_to_camt053(statements: Iterable[Statement], version: Version = "02") -> bytes:
    """Return a camt.053.001.02 or camt.053.001.08 document in UTF-8, with one ``Stmt`` for each statement.

    The schema requires balances, so the accounts at banks with their own ledgers are left out, and a comment names
    them. Raises `InvalidArgument` if there are only such accounts, or for another version, and `NotFound` if there
    is no statement.
    """
    if version not in get_args(Version):
        raise invalid_field("version", 'must be "02" or "08"')
    now = datetime.now(UTC).replace(microsecond=0)
    statements = list(statements)
    body = [_statement(each, now, version) for each in statements if each.opening_minor is not None]
    banks = ", ".join(each.account.partition("@")[2] for each in statements if each.opening_minor is None)
    omission = f"{banks} keeps its own ledger, and only it knows the balances that camt.053 requires"
    if banks and not body:
        raise invalid_field("bank", f"must be another: {omission}; ask it for a statement, or use CSV")
    if not body:
        raise NotFound("there is no such account, and a camt.053 statement needs one; check the user and the bank")
    header = _group("GrpHdr", _text("MsgId", uuid4().hex), _text("CreDtTm", now.isoformat()))
    return (
        '<?xml version="1.0" encoding="UTF-8"?>\n'
        f"{f'<!-- Left out: {omission}. -->' if banks else ''}"
        f'<Document xmlns="urn:iso:std:iso:20022:tech:xsd:camt.053.001.{version}">'
        f"{_group('BkToCstmrStmt', header, *body)}</Document>\n"
    ).encode()


def _statement(statement: Statement, now: datetime, version: Version) -> str:
    assert statement.opening_minor is not None
    assert statement.closing_minor is not None
    user, _, bank = statement.account.partition("@")
    start, end, now = map(statement.local_time, (statement.start, statement.end - timedelta(seconds=1), now))
    # A period that is not over gets a new id with each movement, or a reader would skip it as imported.
    identity = f"{statement.account} {start} {end} {len(statement.movements)}"
    bic = _text("BIC" if version == "02" else "BICFI", statement.bic)
    return _group(
        "Stmt",
        _text("Id", _digest(identity).hex()),
        _text("CreDtTm", now.isoformat()),
        _group("FrToDt", _text("FrDtTm", start.isoformat()), _text("ToDtTm", end.isoformat())),
        _group(
            "Acct",
            _account_id(statement.account, statement),
            _text("Ccy", statement.currency),
            _text("Ownr/Nm", user),
            _group("Svcr/FinInstnId", bic, _text("ClrSysMmbId/MmbId", bank)),
        ),
        _balance("OPBD", statement.opening_minor, statement.currency, start.date()),
        _balance("CLBD", statement.closing_minor, statement.currency, max(start, min(end, now)).date()),
        _summary(statement, version),
        *(_entry(each, statement, version) + "\n" for each in statement.movements),
    )


def _balance(code: str, minor: int, currency: str, day: date) -> str:
    kind = _text("Tp/CdOrPrtry/Cd", code)
    return _group("Bal", kind, _amount(minor, currency), _sign(minor), _text("Dt/Dt", str(day)))


def _summary(statement: Statement, version: Version) -> str:
    def total(minors: list[int]) -> str:
        number = _number(sum(map(abs, minors)), statement.currency)
        return _text("NbOfNtries", str(len(minors))) + _text("Sum", number)

    changes = [each.change_minor for each in statement.movements]
    net = _text("TtlNetNtryAmt" if version == "02" else "Amt", _number(sum(changes), statement.currency))
    net += _sign(sum(changes))
    return _group(
        "TxsSummry",
        _group("TtlNtries", total(changes), net if version == "02" else _group("TtlNetNtry", net)),
        _group("TtlCdtNtries", total([each for each in changes if each > 0])),
        _group("TtlDbtNtries", total([each for each in changes if each < 0])),
    )


def _entry(movement: Movement, statement: Statement, version: Version) -> str:
    payment, is_credit = movement.payment, movement.change_minor > 0
    amount, sign = _amount(movement.change_minor, statement.currency), _sign(movement.change_minor)
    day, uetr = str(statement.local_time(payment.decided_at).date()), _uetr(payment)
    reference = _text("AcctSvcrRef", uetr.hex + ("C" if is_credit else "D"))  # a user may own both accounts
    family, subfamily = _CODES.get("charge" if payment.is_charge else payment.kind, _OTHER_CODES)[
        is_credit
    ].split()
    code = _text("Cd", "PMNT") + _group("Fmly", _text("Cd", family), _text("SubFmlyCd", subfamily))
    ids = _text("TxId", UUID(payment.payment_id).hex)
    if version == "02":  # which has no element for a UETR
        ids += _group("Prtry", _text("Tp", "UETR"), _text("Ref", uetr.hex))
    else:
        ids = _text("UETR", str(uetr)) + ids
    details = _group(
        "NtryDtls/TxDtls",
        _group("Refs", reference, _text("EndToEndId", payment.end_to_end_id or "NOTPROVIDED"), ids),
        _group("AmtDtls/TxAmt", amount) if version == "02" else amount + sign,
        _parties(payment, statement, version),
        _group(
            "RmtInf",
            _text("Ustrd", payment.memo or payment.description),
            _creditor_reference(payment.creditor_reference),
        ),
        _text("AddtlTxInf", _public_ids(payment)),
    )
    return _group(
        "Ntry",
        amount + sign,
        _text("Sts" if version == "02" else "Sts/Cd", "BOOK"),
        _text("BookgDt/Dt", day) + _text("ValDt/Dt", day),
        reference,
        _group("BkTxCd", _group("Domn", code), _text("Prtry/Cd", payment.kind)),
        details,
        # Some readers, such as AqBanking, take neither the parties nor the memo from the details.
        _text("AddtlNtryInf", f"{movement.counterparty} {payment.remittance}".strip()),
    )


def _public_ids(payment: PaymentView) -> str:
    """Return the transaction id and the ids of its order. The elements of ``Refs`` hold only 35 characters."""
    related = {
        "original": payment.original_transaction_id,
        "request": payment.request_transaction_id,
        "mandate": payment.mandate_id,
    }
    return " ".join([payment.transaction_id, *(f"{name}={value}" for name, value in related.items() if value)])


def _creditor_reference(reference: str) -> str:
    kind = "SCOR" if re.match("RF[0-9]{2}", reference) else ""  # ISO 11649
    return _group("Strd/CdtrRefInf", _text("Tp/CdOrPrtry/Cd", kind), _text("Ref", reference))


def _parties(payment: PaymentView, statement: Statement, version: Version) -> str:
    parties = agents = ""
    for role, account in (("Dbtr", payment.payer_account), ("Cdtr", payment.payee_account)):
        user, _, bank = account.partition("@")
        parties += _text(f"{role}/Nm" if version == "02" else f"{role}/Pty/Nm", user or bank)
        parties += _group(f"{role}Acct", _account_id(account, statement))
        agents += _text(f"{role}Agt/FinInstnId/ClrSysMmbId/MmbId", bank)
    return _group("RltdPties", parties) + _group("RltdAgts", agents)


def _account_id(account: str, statement: Statement) -> str:
    if account == statement.account and statement.iban:
        return _text("Id/IBAN", statement.iban)
    user = account.partition("@")[0]
    if len(user) > _ACCOUNT_ID_MAX:  # no name has a tilde, so this is not another user's
        user = f"{user[:17]}~{_digest(user).hex()}"[:_ACCOUNT_ID_MAX]
    return _text("Id/Othr/Id", user)


def _uetr(payment: PaymentView) -> UUID:
    """Return a version 4 UUID that is the same for both parties. An id is unique only for who ordered it."""
    return UUID(bytes=_digest(f"{_ordering_user(payment)} {payment.payment_id}"), version=4)


def _ordering_user(payment: PaymentView) -> str:
    """Return the user who ordered a transfer, or an empty string if the operator did."""
    initiators = {"capture": payment.payee_account, "deposit": "", "withdrawal": ""}
    account = payment.payee_account if payment.is_charge else initiators.get(payment.kind, payment.payer_account)
    return account.partition("@")[0]


def _digest(text: str) -> bytes:
    return hashlib.sha256(text.encode()).digest()[:16]


def _number(minor: int, currency: str) -> str:
    return format_amount(abs(minor), currency).replace(",", "")


def _amount(minor: int, currency: str) -> str:
    return f'<Amt Ccy="{currency}">{_number(minor, currency)}</Amt>'


def _sign(minor: int) -> str:
    return _text("CdtDbtInd", "DBIT" if minor < 0 else "CRDT")


def _text(path: str, text: str) -> str:
    return _group(path, html.escape(text, quote=False))


def _group(path: str, *children: str) -> str:
    """Return XML inside the nested elements of a path such as ``Id/Othr``, or nothing if it is empty."""
    xml = "".join(children)
    for name in reversed(path.split("/")) if xml else ():
        xml = f"<{name}>{xml}</{name}>"
    return xml
