"""Reads a list of members to import, for the console and for `cluster user import`."""

import re
from collections.abc import Collection, Mapping
from typing import NamedTuple

from interbank.money import parse_amount
from interbank.names import fold_bank, normalize_user
from interbank.sanitize import quote
from interbank.spreadsheets import Header
from interbank.v1.admin_pb2 import ImportedMember
from nodes.core.users.display_names import CONTACT_SEPARATOR, parse_contact, parse_display_name
from nodes.core.users.mail import address_in, parse_language
from nodes.spreadsheets.csv_files import UnreadableCsv, refuse_split_amount, split_csv

_ACCOUNT_COLUMNS = "name", "bank", "opening_balance"
_CONTACT_COLUMNS = "email", "member_number"
"""The columns whose cells form the member's contact."""
_OPTIONAL_COLUMNS = "opening_balance", "display_name", *_CONTACT_COLUMNS, "language"


class MemberRow(NamedTuple):
    """A well-formed row. ``other_cells`` contains, by title, the cells that do not describe the account."""

    line: int
    member: ImportedMember
    other_cells: Mapping[str, str]


class MembersFile(NamedTuple):
    """The well-formed rows of a file, and the error of each other row by its line number."""

    separator: str
    rows: list[MemberRow]
    errors: dict[int, str]


def read_members(
    content: bytes,
    currency: str,
    encoding: str = "",
    ignored: Collection[str] = (),
    advice: str = "remove it",
    *,
    has_mail: bool,
) -> MembersFile:
    """Parse a CSV file. ``advice`` says what to do about a column that is neither known nor ``ignored``.

    Unless the cluster ``has_mail``, an email address is only a label, and may be any text.
    """
    try:
        separator, rows = split_csv(content, encoding)
    except UnreadableCsv as error:
        return MembersFile(",", [], {error.line: str(error)})
    line, titles = rows[0] if rows else (1, [])
    try:
        header = Header(titles, ("name", "bank"), _OPTIONAL_COLUMNS, ignored, advice)
    except ValueError as error:
        return MembersFile(separator, [], {line: str(error)})
    file, first_lines = MembersFile(separator, [], {}), dict[str, int]()
    for line, cells in rows[1:]:
        try:
            values = header.match(cells, separator)
            refuse_split_amount(header, cells, separator, "opening_balance")
            name = normalize_user(values["name"])
            if first_lines.setdefault(name, line) != line:
                raise ValueError(f"{name} is also on line {first_lines[name]}: list each user only once")
            member = ImportedMember(
                name=name,
                bank=fold_bank(values["bank"]),
                opening_minor=_parse_amount_cell(values.get("opening_balance") or "0", separator, currency),
                display_name=_parse_name_cell(values.get("display_name", "")),
                contact=_parse_contact_cells(values, has_mail),
                language=_parse_language_cell(values.get("language", "")),
            )
        except ValueError as error:
            file.errors[line] = str(error)
        else:
            filled = zip(header.columns, titles, cells, strict=True)
            others = {title: cell for column, title, cell in filled if title and column not in _ACCOUNT_COLUMNS}
            file.rows.append(MemberRow(line, member, others))
    return file


def _parse_amount_cell(text: str, separator: str, currency: str) -> int:
    if separator != ",":  # Excel uses another separator where the comma is the decimal mark.
        if re.search(r"\.[0-9]{3}", text):
            raise ValueError(f"{quote(text)} is an ambiguous amount: write it without a thousands separator")
        text = text.replace(",", ".")
    try:
        return parse_amount(text, currency)
    except ValueError as error:
        raise ValueError(f"opening_balance: {error}") from None


def _parse_name_cell(cell: str) -> str:
    try:
        return cell and parse_display_name(" ".join(cell.split()))
    except ValueError as error:
        raise ValueError(f"the display name {error}") from None


def _parse_language_cell(cell: str) -> str:
    try:
        return parse_language(cell)
    except ValueError as error:
        raise ValueError(f"the language {error}") from None


def _parse_contact_cells(values: Mapping[str, str], has_mail: bool) -> str:
    email, number = (values.get(column, "").strip() for column in _CONTACT_COLUMNS)
    try:
        contact = parse_contact(CONTACT_SEPARATOR.join(filter(None, (email, number))))
    except ValueError as error:
        raise ValueError(f"the email address and the member number {error}") from None
    if has_mail and email and not address_in(contact):
        raise ValueError(
            f"no link can be mailed to {quote(contact)}: give exactly one email address, such as"
            " anna@campus.example, or leave the cell empty"
        )
    return contact
