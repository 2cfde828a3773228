"""Reads and validates a payment file, which is a pain.001 file or a list, without contacting the gateway."""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from decimal import Decimal
from os import PathLike
from pathlib import Path

from interbank import pain
from interbank.file_rules import Payments, TooManyMistakes
from interbank.lists.rows import Choices, Layout, ListError, WrongLength
from interbank.lists.table import SplitAmount, Table, is_workbook
from interbank.money import parse_amount
from interbank.payment_files import REFERENCE_MAX, Agent, InvalidFile, Mistake, PaymentFile, check_text
from interbank.sanitize import MEMO_MAX
from interbank.text_files import EncodingError, open_text

FILE_BYTES_MAX = 128 * 2**20
FILE_PAYMENTS_MAX = 200_000
START_BYTES = FILE_BYTES_MAX // 4
"""How much of a larger file to pass to `refuse_long_list`."""
_REFERENCES = "end_to_end_id", "creditor_reference"
_INCOMPLETE_ACCOUNT = (
    "the account is incomplete; give an IBAN, or the user in Othr/Id and the bank in the agent's"
    " ClrSysMmbId or BIC"
)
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
    if len(source) > FILE_BYTES_MAX:
        raise InvalidFile([_too_large()], key, "csv")
    if pain.is_xml(source):
        return _read_pain(source, key, currency, pain.declared_encoding(source) or encoding)
    return _read_list(
        source, key, currency, Choices(encoding, (), f"specify its encoding, as in {encoding_option}")
    )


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


def _read_pain(content: bytes, key: str, currency: str, encoding: str) -> PaymentFile:
    payments = Payments(
        currency, FILE_PAYMENTS_MAX, lambda _, text, code: parse_amount(Decimal(text), code), _INCOMPLETE_ACCOUNT
    )
    agents: dict[Agent, int] = {}

    def chunks() -> Iterator[str]:
        with open_text(content, encoding) as text:
            while chunk := text.read(65_535):
                yield chunk

    def add(line: int, fields: pain.Fields) -> None:
        payment = payments.add(line, fields)
        for role, account in ("payer", payment.payer), ("payee", payment.payee):
            member, bic = fields.get(f"{role}_bank", (0, "")), fields.get(f"{role}_bic", (0, ""))
            if bic[1] or (member[1] and account.startswith("iban:")):
                agents.setdefault(Agent(role, account, member[1].strip(), bic[1]), bic[0] or member[0])

    xml = pain.Reader(chunks, add, payments.note)
    with suppress(TooManyMistakes):
        try:
            xml.read()
        except EncodingError as error:
            payments.note(error.line, "FF01", f"the file {error.without_line}")
        if not payments.mistakes and (problem := _check_message_id(xml.name, key)):
            payments.note(xml.name_line, "FF01", problem)
    file = payments.finish(content, xml.name, xml.format)
    return replace(file, ignored=sorted(xml.ignored), dates=xml.dates, agents=agents)


def _check_message_id(message_id: str, key: str) -> str:
    if problem := check_text(message_id, REFERENCE_MAX) if message_id else "must not be blank":
        return f"the MsgId {problem}"
    return "" if key in ("", message_id) else "a pain.001 is identified by its MsgId; omit the key"


def _read_list(content: bytes, key: str, currency: str, choices: Choices) -> PaymentFile:
    try:
        table = Table(content, _layout(), choices)
    except ListError as error:
        code = "AM18" if isinstance(error, WrongLength) else "FF01"
        raise InvalidFile([(error.line, code, str(error))], key, "csv") from None
    payments = Payments(currency, FILE_PAYMENTS_MAX, table.amounts.read)
    with suppress(TooManyMistakes):
        for row in table:
            try:
                cells = table.match(row)
            except ValueError as error:
                payments.note(row.line, "AM12" if isinstance(error, SplitAmount) else "FF01", str(error))
            else:
                payments.add(row.line, {name: (row.line, cell) for name, cell in cells.items()})
        for line, problem in table.amounts.find_ambiguous():
            if not payments.mistakes:
                payments.note(line, "AM12", problem)
        if problem := check_text(key, MEMO_MAX) if key.strip() else "is missing":
            needs_key = "a CSV file or a workbook needs a key, such as salaries-2027-01"
            payments.note(1, "FF01", f"{needs_key}; the key {problem}")
    return payments.finish(content, key, "csv")
