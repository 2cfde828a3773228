"""Reads and validates a payment file, which is a pain.001 file or a list, without contacting the gateway."""

import re
from collections.abc import Iterator
from contextlib import suppress
from decimal import Decimal
from hashlib import sha256
from os import PathLike
from pathlib import Path
from sys import intern

from interbank import pain
from interbank.lists.rows import Choices, Layout, ListError, Row, WrongLength
from interbank.lists.table import SplitAmount, Table, is_workbook
from interbank.money import PAYMENT_MAX, format_money, normalize_currency, parse_amount
from interbank.names import normalize_account, normalize_bic, normalize_iban, normalize_user
from interbank.payment_files import (
    REFERENCE_MAX,
    Agent,
    Instruction,
    InvalidFile,
    Mistake,
    PaymentFile,
    check_text,
)
from interbank.sanitize import MEMO_MAX, quote
from interbank.text_files import EncodingError, open_text

FILE_BYTES_MAX = 128 * 2**20
FILE_PAYMENTS_MAX = 200_000
START_BYTES = FILE_BYTES_MAX // 4
"""How much of a larger file to pass to `refuse_long_list`."""
_REFERENCES = "end_to_end_id", "creditor_reference"
_ENCODING_OPTION = 'encoding="windows-1252"'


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
    required, optional = ("payer", "payee", "amount"), ("currency", "memo", *_REFERENCES)
    return Layout(required, optional, FILE_PAYMENTS_MAX, "amount", _REFERENCES)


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
            if problem := check_text(key, MEMO_MAX) if key.strip() else "is missing":
                self._note(
                    1, "FF01", f"a CSV file or a workbook needs a key, such as salaries-2027-01; the key {problem}"
                )
        elif not self._mistakes:
            if problem := check_text(self._xml.name, REFERENCE_MAX) if self._xml.name else "must not be blank":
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
        texts = self._memo(fields), self._text(fields, "end_to_end_id", REFERENCE_MAX)
        reference = self._text(fields, "creditor_reference", REFERENCE_MAX)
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
        if problem := check_text(memo := f"{memo} {suffix}".lstrip(), MEMO_MAX):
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
        if problem := check_text(text := " ".join(text.split()), length_max):  # joins wrapped lines
            self._note(line, "FF01", f"the {name} {problem}")
        return text


def _normalize_account(text: str) -> str:
    if match := re.fullmatch("(?is)([^@]*)@bic:(.*)", text):
        return f"{normalize_user(match[1])}@bic:{normalize_bic(match[2])}"
    if match := re.fullmatch(r"(?i)(?:iban[:\s]|(?=[A-Z]{2}[0-9]{2}.))([^@]*)", text):
        return f"iban:{normalize_iban(match[1])}"
    return normalize_account(text)
