"""Statements as ISO 20022 camt.053, which accounting programs import.

The document is joined from text, because a tree of its elements would take many times the memory.
"""

import hashlib
import html
import re
from collections.abc import Iterable, Sequence
from datetime import UTC, date, datetime, timedelta
from typing import Literal, get_args
from uuid import UUID, uuid4

from interbank.errors import NotFound, invalid_field
from interbank.feed import Movement, Statement, StatementEncoder, StatementSummary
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
    return Camt053Encoder(version).encode_whole(statements).encode()


class Camt053Encoder(StatementEncoder):
    """Writes the document that `statements_to_camt053` describes. Its errors come before any text."""

    def __init__(self, version: Version = "02") -> None:
        if version not in get_args(Version):
            raise invalid_field("version", 'must be "02" or "08"')
        self._version: Version = version
        self._now = datetime.now(UTC).replace(microsecond=0)

    def _begin(self, summaries: Sequence[StatementSummary]) -> str:
        if not summaries:
            raise NotFound(
                "there is no such account, and a camt.053 statement needs one; check the user and the bank"
            )
        banks = [summary.account.partition("@")[2] for summary in summaries if summary.opening_minor is None]
        omission = (
            f"{', '.join(banks)} keeps its own ledger, and only it knows the balances that camt.053 requires"
        )
        if len(banks) == len(summaries):
            raise invalid_field("bank", f"must be another: {omission}; ask it for a statement, or use CSV")
        header = _group("GrpHdr", _text("MsgId", uuid4().hex), _text("CreDtTm", self._now.isoformat()))
        return (
            '<?xml version="1.0" encoding="UTF-8"?>\n'
            f"{f'<!-- Left out: {omission}. -->' if banks else ''}"
            f'<Document xmlns="urn:iso:std:iso:20022:tech:xsd:camt.053.001.{self._version}">'
            f"<BkToCstmrStmt>{header}"
        )

    def _begin_account(self, summary: StatementSummary) -> str:
        return "" if summary.opening_minor is None else f"<Stmt>{_heading(summary, self._now, self._version)}"

    def _movement(self, summary: StatementSummary, movement: Movement) -> str:
        return "" if summary.opening_minor is None else _entry(movement, summary, self._version) + "\n"

    def _end_account(self, summary: StatementSummary) -> str:
        return "" if summary.opening_minor is None else "</Stmt>"

    def _end(self) -> str:
        return "</BkToCstmrStmt></Document>\n"


def _heading(statement: StatementSummary, now: datetime, version: Version) -> str:
    """Return the elements of a ``Stmt`` that precede its entries."""
    assert statement.opening_minor is not None
    assert statement.closing_minor is not None
    user, _, bank = statement.account.partition("@")
    start, end, now = map(statement.local_time, (statement.start, statement.end - timedelta(seconds=1), now))
    # A period that is not over gets a new id with each movement, or a reader would skip it as imported.
    identity = f"{statement.account} {start} {end} {statement.movement_count}"
    bic = _text("BIC" if version == "02" else "BICFI", statement.bic)
    elements = (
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
    )
    return "".join(elements)


def _balance(code: str, minor: int, currency: str, day: date) -> str:
    kind = _text("Tp/CdOrPrtry/Cd", code)
    return _group("Bal", kind, _amount(minor, currency), _sign(minor), _text("Dt/Dt", str(day)))


def _summary(statement: StatementSummary, version: Version) -> str:
    def total(count: int, sum_minor: int) -> str:
        return _text("NbOfNtries", str(count)) + _text("Sum", _number(sum_minor, statement.currency))

    both = total(statement.movement_count, statement.credit_minor + statement.debit_minor)
    net_minor = statement.credit_minor - statement.debit_minor
    net = _text("TtlNetNtryAmt" if version == "02" else "Amt", _number(net_minor, statement.currency))
    net += _sign(net_minor)
    return _group(
        "TxsSummry",
        _group("TtlNtries", both, net if version == "02" else _group("TtlNetNtry", net)),
        _group("TtlCdtNtries", total(statement.credit_count, statement.credit_minor)),
        _group("TtlDbtNtries", total(statement.debit_count, statement.debit_minor)),
    )


def _entry(movement: Movement, statement: StatementSummary, version: Version) -> str:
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


def _parties(payment: PaymentView, statement: StatementSummary, version: Version) -> str:
    parties = agents = ""
    for role, account in (("Dbtr", payment.payer_account), ("Cdtr", payment.payee_account)):
        user, _, bank = account.partition("@")
        parties += _text(f"{role}/Nm" if version == "02" else f"{role}/Pty/Nm", user or bank)
        parties += _group(f"{role}Acct", _account_id(account, statement))
        agents += _text(f"{role}Agt/FinInstnId/ClrSysMmbId/MmbId", bank)
    return _group("RltdPties", parties) + _group("RltdAgts", agents)


def _account_id(account: str, statement: StatementSummary) -> str:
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
