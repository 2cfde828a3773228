"""Reads payment files in the ISO 20022 pain.001 format or as lists, and writes reports of their outcomes.

Nothing in this module contacts the gateway.
"""

import io
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from decimal import Decimal
from functools import cached_property, lru_cache
from hashlib import sha256
from itertools import groupby
from os import PathLike
from pathlib import Path
from sys import intern
from typing import NamedTuple
from uuid import UUID

from interbank import pain
from interbank.csv_writer import CsvWriter
from interbank.errors import ClientError, IdempotencyConflict, InvalidArgument, PermissionDenied, Rejected
from interbank.lists.rows import Choices, Layout, ListError, Row, WrongLength
from interbank.lists.table import SplitAmount, Table, is_workbook
from interbank.models import PaymentResult, describe_reason
from interbank.money import PAYMENT_MAX, format_amount, format_money, normalize_currency, parse_amount
from interbank.names import normalize_account, normalize_bic, normalize_iban, normalize_user
from interbank.sanitize import MEMO_MAX, quote, validate_memo
from interbank.text_files import EncodingError, open_text

FILE_BYTES_MAX = 128 * 2**20
FILE_PAYMENTS_MAX = 200_000
FILE_HASHES_MAX, FILE_ROWS_MAX, FILE_IDS_MAX = 100_000, 20_000, 1000
"""The most ``payment_hashes``, ``rows`` and ``end_to_end_ids`` in one ``RegisterFileRequest``."""
FILE_LEASE_S = 15
"""How long after a file's latest registration the gateway keeps other files from paying its rows."""
START_BYTES = FILE_BYTES_MAX // 4
"""How much of a larger file to pass to `refuse_long_list`."""

_REFERENCE_MAX = 35
_COLUMNS = ("payer", "payee", "amount", "currency", "memo", "end_to_end_id")
_REFERENCES = "end_to_end_id", "creditor_reference"
_ENCODING_OPTION = 'encoding="windows-1252"'
_REASON_CODES = {
    "insufficient_funds": "AM04",
    "payer_account_not_found": "AC02",
    "payee_account_not_found": "AC03",
    "currency_mismatch": "AM03",
    "bank_unavailable": "AB05",
    "balance_limit_exceeded": "AM02",
    "not_authorized": "AG01",
    "user_limit_exceeded": "AM14",
    "api_key_limit_exceeded": "AM14",
    "bank_limit_exceeded": "AM13",
    "account_frozen": "AC06",
    "account_closed": "AC04",
    "payee_cannot_receive": "AC03",
    "declined_by_bank": "MS03",
    "float_cannot_pay_merchant": "AG01",
}
_ERROR_CODES: dict[type, str] = {PermissionDenied: "AG01", IdempotencyConflict: "AM05"}


class Mistake(NamedTuple):
    """A mistake that makes a payment file invalid."""

    line: int
    """The number of the line that contains the mistake, counted from 1."""
    code: str
    """The ISO 20022 status reason code of the mistake, such as ``AM12`` for an invalid amount."""
    message: str
    """A description of the mistake that you can show to a person."""


class Instruction(NamedTuple):
    """One payment in a payment file."""

    line: int
    """The number of the line on which the payment begins, counted from 1."""
    payer: str
    """The account to debit, written as ``user@BANK``, ``user@bic:BIC`` or ``iban:IBAN``."""
    payee: str
    """The account to credit, written as ``user@BANK``, ``user@bic:BIC`` or ``iban:IBAN``."""
    amount_minor: int
    """The amount in minor units."""
    currency: str
    """The currency, as an ISO 4217 code."""
    memo: str
    """The note that both parties see, or an empty string."""
    end_to_end_id: str
    """The payer's reference, or an empty string."""
    instruction_id: str
    """The payment's ``InstrId`` in a pain.001 file, or an empty string."""
    batch_id: str
    """The ``PmtInfId`` of the payment's batch in a pain.001 file. It is empty for a CSV file."""
    creditor_reference: str = ""
    """The payee's own reference from its invoice, or an empty string."""
    date: str = ""
    """The requested execution date (``ReqdExctnDt``) in a pain.001 file. It is empty for a CSV file."""


class Agent(NamedTuple):
    """The bank that a pain.001 file specifies for an ``account``. ``role`` is ``payer`` or ``payee``."""

    role: str
    account: str
    member_id: str
    bic: str


@dataclass(frozen=True)
class PaymentFile:
    """A payment file that `read_payment_file` has read and validated. Pass it to `Client.pay_file` to pay it.

    Whether the accounts exist, and whether their banks and the execution dates are acceptable, depends on the
    cluster. These checks are made only when the file is paid.
    """

    name: str
    """The name that identifies the file, which is the ``MsgId`` of a pain.001 file or the key of a CSV file."""
    sha256: bytes
    """The SHA-256 hash of the file's content, as 32 bytes."""
    format: str
    """The format of the file, which is a pain.001 version such as ``"pain.001.001.03"``, or else ``"csv"``."""
    currency: str
    """The currency of all payments in the file, as an ISO 4217 code."""
    instructions: Sequence[Instruction] = field(repr=False)
    """The payments, in the order in which they appear in the file.

    Each item is a named tuple whose fields include ``line``, ``payer``, ``payee``, ``amount_minor``, ``currency``,
    ``memo``, ``end_to_end_id`` and ``creditor_reference``.
    """
    ignored: Sequence[str] = ()
    """The elements of a pain.001 file whose content is neither used nor passed on, such as ``UltmtCdtr``."""
    dates: Sequence[tuple[int, str]] = field(default=(), repr=False)
    """The requested execution dates (``ReqdExctnDt``) in a pain.001 file, as ``(line, text)`` pairs."""
    agents: Mapping[Agent, int] = field(default_factory=dict, repr=False)
    """Maps each bank that a pain.001 file specifies for an account to the line on which it first appears."""

    @property
    def count(self) -> int:
        """The number of payments in the file, which is at least 1."""
        return len(self.instructions)

    @property
    def total_minor(self) -> int:
        """The total of all payments in the file, in minor units."""
        return sum(each.amount_minor for each in self.instructions)


class InvalidFile(InvalidArgument):
    """A payment file contains mistakes, so the whole file was rejected and this call made none of its payments."""

    def __init__(self, mistakes: Iterable[tuple[int, str, str]], name: str = "", format: str = "") -> None:  # noqa: A002
        self.mistakes = sorted({Mistake(*each) for each in mistakes})[: pain.MISTAKES_MAX]
        """Up to 20 mistakes, ordered by line.

        Each is a named tuple with a ``line`` number, an ISO 20022 reason ``code`` and a ``message``.
        """
        self.name = name
        """The ``MsgId`` of a pain.001 file or the key of a CSV file. It is empty if it could not be determined."""
        self.format = format
        """``"csv"`` or a version such as ``"pain.001.001.03"``. It is empty if it could not be determined."""
        violations = [(f"line {each.line}", each.message) for each in self.mistakes]
        super().__init__("\n".join(map(": ".join, violations)), violations)

    def report(self) -> bytes | None:
        """Return an ISO 20022 pain.002 status report that rejects the file and lists its mistakes.

        Returns:
            The XML document in UTF-8, or None for a CSV file and for a file without a readable ``MsgId``.
        """
        if self.format == "csv" or not self.name or _check_text(self.name, _REFERENCE_MAX):
            return None
        reasons = "".join(pain.reason(code, f"line {line}: {message}") for line, code, message in self.mistakes)
        return pain.status_report(self.name, self.format, f"<GrpSts>RJCT</GrpSts>{reasons}")


class DuplicateFile(InvalidFile):
    """Rows of a payment file repeat payments that the user has already made.

    The first of the ``mistakes`` describes the repetition, and the others are the first lines that were paid. If
    you really intend to make the payments again, call `Client.pay_file` with ``force=True``.
    """


def file_payment_id(user: str, name: str, position: int) -> str:
    """Return the payment ID for the payment at ``position`` in a user's file.

    The ID is a version 8 UUID that ends with the position, so the IDs of one file are adjacent in a database
    index.
    """
    return f"{_id_prefix(user, name)}{position:08x}"


@lru_cache(maxsize=16)
def _id_prefix(user: str, name: str) -> str:
    digest = bytearray(sha256(f"{user}\0{name}".encode()).digest()[:16])
    digest[6], digest[8] = digest[6] & 0x0F | 0x80, digest[8] & 0x3F | 0x80
    return str(UUID(bytes=bytes(digest)))[:-8]


def is_end_to_end_id(text: str) -> bool:
    """Return whether a text identifies a payment, unlike the placeholder of ISO 20022."""
    return text.replace(" ", "").upper() not in ("", "NOTPROVIDED")


def hash_payment(payee_account: str, amount_minor: int, end_to_end_id: str) -> int:
    """Return a payment's item of ``RegisterFileRequest.payment_hashes``, which is 0 without an end-to-end ID."""
    return _hash(f"{payee_account}\0{amount_minor}\0{end_to_end_id}") if is_end_to_end_id(end_to_end_id) else 0


def hash_transfer(payee_account: str, amount_minor: int) -> int:
    """Return a payment's ``FileRow.transfer_hash``."""
    return _hash(f"{payee_account}\0{amount_minor}")


def hash_memo(memo: str, creditor_reference: str) -> int:
    """Return a payment's ``FileRow.memo_hash``."""
    return _hash("".join((memo or creditor_reference).casefold().split()))


def _hash(text: str) -> int:
    return int.from_bytes(sha256(text.encode()).digest()[:8])


def read_payment_file(
    source: PathLike[str] | str | bytes,
    key: str = "",
    currency: str = "",
    *,
    encoding: str = "",
    encoding_option: str = _ENCODING_OPTION,
) -> PaymentFile:
    """Read and validate an ISO 20022 pain.001 file, a CSV file or a workbook, without contacting the gateway.

    A CSV file must have a header row. The columns ``payer``, ``payee`` and ``amount`` are required. The
    columns ``currency``, ``memo``, ``end_to_end_id`` and ``creditor_reference`` are optional. A workbook
    (.xlsx, .xls or .ods) needs the ``workbooks`` extra, and is treated as a CSV file with the same rows.

    Args:
        source: The path of the file, or its content as bytes.
        key: A unique name for a CSV file, such as ``"salaries-2027-01"``, which acts as the file's idempotency
            key. Omit it for a pain.001 file, which is identified by its ``MsgId`` element.
        currency: The ISO 4217 code to use for rows that do not specify a currency.
        encoding: The character encoding, such as ``"windows-1252"``, of a file that is not in UTF-8 and has
            neither a byte order mark nor an XML declaration.
        encoding_option: The example that an error message gives for how to specify an encoding. A command-line
            program can pass its own option, such as ``"--encoding windows-1252"``.

    Returns:
        The validated file, which you can inspect and then pass to `Client.pay_file`.

    Raises:
        InvalidFile: The file contains at least one mistake.
        OSError: The file cannot be read.
        FailedPrecondition: The file is XML, and the library was installed without the ``iso20022`` extra.
    """
    if not isinstance(source, bytes):
        if (size := Path(source).stat().st_size) > FILE_BYTES_MAX:
            raise InvalidFile([_too_large()])
        with Path(source).open("rb") as file:
            if size > START_BYTES:
                refuse_long_list(file.read(START_BYTES), key, encoding)
                file.seek(0)
            source = file.read(FILE_BYTES_MAX + 1)
    return _Reader(source, currency).read(key, encoding, encoding_option)


def refuse_long_list(start: bytes, key: str, encoding: str) -> None:
    """Raise `InvalidFile` if the ``start`` of a CSV file has too many rows, before the rest needs memory."""
    if pain.is_xml(start) or is_workbook(start) or start.count(b"\n") <= FILE_PAYMENTS_MAX:
        return
    try:
        Table(start, _layout(), Choices(encoding, (), ""))
    except ListError as error:  # Any other mistake is reported when the whole file is read.
        if isinstance(error, WrongLength) and error.line > FILE_PAYMENTS_MAX:
            raise InvalidFile([(error.line, "AM18", str(error))], key, "csv") from None


def _layout() -> Layout:
    return Layout(_COLUMNS[:3], ("currency", "memo", *_REFERENCES), FILE_PAYMENTS_MAX, "amount", _REFERENCES)


def _too_large() -> Mistake:
    return Mistake(1, "FF01", f"the file is larger than {FILE_BYTES_MAX >> 20} MiB; split it")


class _TooManyMistakes(Exception):
    """Ends the reading."""


class _Reader:
    """Decodes a file, and applies the rules that both formats share."""

    def __init__(self, content: bytes, currency: str) -> None:
        self._content, self._default_currency = content, currency
        self._currency = ""
        self._xml: pain.Reader | None = None
        self._accounts: dict[str, str] = {}
        self._instructions: list[Instruction] = []
        self._mistakes: set[tuple[int, str, str]] = set()
        self._agents: dict[Agent, int] = {}
        self._table: Table | None = None

    def read(self, key: str, encoding: str, encoding_option: str) -> PaymentFile:
        with suppress(_TooManyMistakes):
            if len(self._content) > FILE_BYTES_MAX:
                self._note(*_too_large())
            elif pain.is_xml(self._content):
                self._read_xml(key, pain.declared_encoding(self._content) or encoding)
            else:
                self._read_list(key, Choices(encoding, (), f"specify its encoding, as in {encoding_option}"))
        name, kind = (self._xml.name, self._xml.format) if self._xml else (key, "csv")
        if self._mistakes or not self._instructions:
            raise InvalidFile(self._mistakes or [(1, "AM18", "the file has no payments")], name, kind)
        return PaymentFile(
            name,
            sha256(self._content).digest(),
            kind,
            self._currency,
            self._instructions,
            ignored=sorted(self._xml.ignored) if self._xml else (),
            dates=self._xml.dates if self._xml else (),
            agents=self._agents,
        )

    def _note(self, line: int, code: str, message: str) -> None:
        self._mistakes.add((line, code, message))
        if len(self._mistakes) >= pain.MISTAKES_MAX:
            raise _TooManyMistakes

    def _read_xml(self, key: str, encoding: str) -> None:
        def chunks() -> Iterator[str]:
            with open_text(self._content, encoding) as text:
                while chunk := text.read(65_535):
                    yield chunk

        self._xml = pain.Reader(chunks, self._add, self._note)
        try:
            self._xml.read()
        except EncodingError as error:
            self._note(error.line, "FF01", f"the file {error.without_line}")
        self._check_name(key)

    def _check_name(self, key: str) -> None:
        if self._xml is None:
            if problem := _check_text(key, MEMO_MAX) if key.strip() else "is missing":
                self._note(
                    1, "FF01", f"a CSV file or a workbook needs a key, such as salaries-2027-01; the key {problem}"
                )
        elif not self._mistakes:
            if problem := _check_text(self._xml.name, _REFERENCE_MAX) if self._xml.name else "must not be blank":
                self._note(self._xml.name_line, "FF01", f"the MsgId {problem}")
            elif key not in ("", self._xml.name):
                self._note(self._xml.name_line, "FF01", "a pain.001 is identified by its MsgId; omit the key")

    def _read_list(self, key: str, choices: Choices) -> None:
        try:
            self._table = Table(self._content, _layout(), choices)
        except ListError as error:
            self._note(error.line, "AM18" if isinstance(error, WrongLength) else "FF01", str(error))
            return
        for row in self._table:
            self._add_row(self._table, row)
        for line, problem in self._table.amounts.find_ambiguous():
            if not self._mistakes:
                self._note(line, "AM12", problem)
        self._check_name(key)

    def _add_row(self, table: Table, row: Row) -> None:
        try:
            values = table.match(row)
        except ValueError as error:
            self._note(row.line, "AM12" if isinstance(error, SplitAmount) else "FF01", str(error))
        else:
            self._add(row.line, {name: (row.line, cell) for name, cell in values.items()})

    def _add(self, line: int, fields: pain.Fields) -> None:
        if len(self._instructions) == FILE_PAYMENTS_MAX:
            self._note(line, "AM18", f"the file has more than {FILE_PAYMENTS_MAX:,} payments; split it")
            raise _TooManyMistakes
        payer, payee = self._account(*fields["payer"], "payer"), self._account(*fields["payee"], "payee")
        if payer and payer == payee:
            self._note(fields["payee"][0], "AC03", f"the payee {payee} is also the payer; use another account")
        amount_minor = self._amount(*fields["amount"], fields.get("currency", (line, ""))[1])
        texts = self._memo(fields), self._text(fields, "end_to_end_id", _REFERENCE_MAX)
        reference = self._text(fields, "creditor_reference", _REFERENCE_MAX)
        date = intern(fields.get("date", (line, ""))[1].strip()[:10])
        for role, account in (("payer", payer), ("payee", payee)) if self._xml else ():
            member, bic = fields.get(f"{role}_bank", (0, "")), fields.get(f"{role}_bic", (0, ""))
            if bic[1] or (member[1] and account.startswith("iban:")):
                self._agents.setdefault(Agent(role, account, member[1].strip(), bic[1]), bic[0] or member[0])
        ids = fields.get("instruction_id", (line, ""))[1], intern(fields.get("batch_id", (line, ""))[1])
        self._instructions.append(
            Instruction(line, payer, payee, amount_minor, self._currency, *texts, *ids, reference, date)
        )

    def _memo(self, fields: pain.Fields) -> str:
        """Return the memo, followed by the structured remittance information that has no field of its own."""
        memo = self._text(fields, "memo", MEMO_MAX)
        line, suffix = fields.get("memo_suffix", (0, ""))
        if not (suffix := " ".join(suffix.split())) or f" {suffix} " in f" {memo} ":
            return memo
        if problem := _check_text(memo := f"{memo} {suffix}".lstrip(), MEMO_MAX):
            self._note(line, "FF01", f"the memo, which is Ustrd followed by {quote(suffix)} from Strd, {problem}")
        return memo

    def _account(self, line: int, text: str, role: str) -> str:
        if text not in self._accounts:
            try:
                self._accounts[text] = _normalize_account(text)
            except ValueError as error:
                hint = "give an IBAN, or the user in Othr/Id and the bank in the agent's ClrSysMmbId or BIC"
                problem = f"the account is incomplete; {hint}" if self._xml and not {*"@:"} & {*text} else error
                self._note(line, "AC02" if role == "payer" else "AC03", f"{role}: {problem}")
        return self._accounts.get(text, "")

    def _amount(self, line: int, text: str, currency: str) -> int:
        code = "AM03"
        try:
            if not (currency := currency or self._default_currency):
                raise ValueError("the currency is missing; add a column named currency")
            currency = normalize_currency(currency)
            self._currency = self._currency or currency
            if currency != self._currency:
                raise ValueError(
                    f"this payment is in {currency}, but the first payment is in {self._currency}; split the file"
                )
            code = "AM12"
            if self._table:
                amount_minor = self._table.amounts.read(line, text, currency)
            else:
                amount_minor = parse_amount(Decimal(text), currency)
        except ValueError as error:
            self._note(line, code, str(error))
            return 0
        if amount_minor == 0:
            self._note(line, "AM01", "the amount is zero; remove the payment")
        elif amount_minor > PAYMENT_MAX:
            self._note(line, "AM02", f"a payment must be at most {format_money(PAYMENT_MAX, currency)}")
        return amount_minor

    def _text(self, fields: pain.Fields, name: str, length_max: int) -> str:
        if name not in fields:
            return ""
        line, text = fields[name]
        if len(text := text.strip()) <= length_max and text.isprintable():
            return text
        if problem := _check_text(text := " ".join(text.split()), length_max):  # joins wrapped lines
            self._note(line, "FF01", f"the {name} {problem}")
        return text


def _check_text(text: str, length_max: int) -> str:
    """Return why the gateway would reject a memo or a reference, or nothing."""
    if len(text) > length_max:
        return f"must have at most {length_max} characters, but has {len(text)}"
    try:
        validate_memo(text)
    except ValueError as error:
        return str(error)
    return ""


def _normalize_account(text: str) -> str:
    if match := re.fullmatch("(?is)([^@]*)@bic:(.*)", text):
        return f"{normalize_user(match[1])}@bic:{normalize_bic(match[2])}"
    if match := re.fullmatch(r"(?i)(?:iban[:\s]|(?=[A-Z]{2}[0-9]{2}.))([^@]*)", text):
        return f"iban:{normalize_iban(match[1])}"
    return normalize_account(text)


@dataclass(frozen=True)
class FileResult:
    """The outcomes of the payments in a file, as returned by `Client.pay_file`."""

    file: PaymentFile
    """The file that was paid."""
    outcomes: Sequence[PaymentResult | ClientError] = field(repr=False)
    """A `PaymentResult` or a `ClientError` for each payment, in the order of ``file.instructions``.

    It is empty after a dry run.
    """

    @property
    def committed(self) -> int:
        """The number of payments that have been made, including those made by an earlier call for this file."""
        return self._counts["ACSC"]

    @property
    def rejected(self) -> int:
        """The number of payments that were declined or rejected, and will never be made."""
        return self._counts["RJCT"]

    @property
    def pending(self) -> int:
        """The number of payments whose outcome is not known. Submit the same file again to complete them."""
        return self._counts["PDNG"]

    @property
    def replayed(self) -> int:
        """The number of payments whose outcome had already been recorded by an earlier attempt."""
        return sum(isinstance(each, PaymentResult) and each.replayed for each in self.outcomes)

    @cached_property
    def _counts(self) -> Counter[str]:
        return Counter(_status(each)[0] for each in self.outcomes)

    def report(self) -> bytes:
        """Return a report with the status of each payment, encoded in UTF-8.

        For a CSV file, the report is also a CSV file. For a pain.001 file, it is an ISO 20022 status report, in
        the format pain.002.001.03 if the file has version 03, and in pain.002.001.10 otherwise.
        """
        if self.file.format != "csv":
            group = f"<OrgnlNbOfTxs>{self.file.count}</OrgnlNbOfTxs><GrpSts>{_summary(self.outcomes)}</GrpSts>"
            return pain.status_report(self.file.name, self.file.format, group, self._batches())
        text = io.StringIO()
        writer = CsvWriter(
            (
                "line",
                *_COLUMNS,
                "payment_id",
                "status",
                "reason_code",
                "reason",
                "creditor_reference",
                "transaction_id",
            )
        )
        for each, outcome in zip(self.file.instructions, self.outcomes, strict=True):
            status, code, reason = _status(outcome)
            payment = each.line, each.payer, each.payee, _decimal(each), each.currency
            texts = each.memo, each.end_to_end_id
            last = reason, each.creditor_reference
            transaction_id = outcome.transaction_id if isinstance(outcome, PaymentResult) else ""
            text.write(
                writer.format_row((*payment, *texts, outcome.payment_id, status, code, *last, transaction_id))
            )
        return (text.getvalue() + writer.finish()).encode()

    def _batches(self) -> Iterator[str]:
        reason = lru_cache(pain.reason)
        pairs = zip(self.file.instructions, self.outcomes, strict=True)
        for batch_id, group in groupby(pairs, lambda pair: pair[0].batch_id):
            batch = [*group]
            yield f"<OrgnlPmtInfAndSts>{pain.element('OrgnlPmtInfId', batch_id)}"
            yield f"<PmtInfSts>{_summary(outcome for _, outcome in batch)}</PmtInfSts>\n"
            for each, outcome in batch:
                status, code, text = _status(outcome)
                yield (
                    f"<TxInfAndSts>{pain.element('OrgnlInstrId', each.instruction_id)}"
                    f"{pain.element('OrgnlEndToEndId', each.end_to_end_id)}<TxSts>{status}</TxSts>"
                    f"{code and reason(code, text)}"
                    f"{pain.element('AcctSvcrRef', (outcome.payment_id or '').replace('-', ''))}"
                    f'<OrgnlTxRef><Amt><InstdAmt Ccy="{each.currency}">{_decimal(each)}</InstdAmt></Amt>'
                    "</OrgnlTxRef></TxInfAndSts>\n"
                )
            yield "</OrgnlPmtInfAndSts>\n"


def _decimal(instruction: Instruction) -> str:
    return format_amount(instruction.amount_minor, instruction.currency).replace(",", "")


def _status(outcome: PaymentResult | ClientError) -> tuple[str, str, str]:
    """Return the ISO 20022 status, the reason code and the reason in words."""
    if isinstance(outcome, Rejected):
        return "RJCT", _ERROR_CODES.get(type(outcome), "NARR"), outcome.message
    if isinstance(outcome, ClientError):
        # Also if this run did not start it: an earlier one may have paid it, and the next one will.
        return "PDNG", "NARR", outcome.message
    if outcome.outcome == "declined":
        return "RJCT", _REASON_CODES.get(outcome.reason, "NARR"), describe_reason(outcome.reason)
    return "ACSC" if outcome.outcome == "committed" else "PDNG", "", ""


def _summary(outcomes: Iterable[PaymentResult | ClientError]) -> str:
    statuses = {_status(each)[0] for each in outcomes}
    return statuses.pop() if len(statuses) == 1 else "PART" if "ACSC" in statuses else "PDNG"
