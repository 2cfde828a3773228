"""Reads a list of members to import, for the console and for `cluster user import`."""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from interbank.lists.rows import NO_CHOICES, Choices, Layout
from interbank.lists.table import Table
from interbank.names import fold_bank, normalize_user
from interbank.sanitize import quote
from interbank.v1.admin_pb2 import ImportedMember
from nodes.core.list_limits import MEMBERS_MAX
from nodes.core.users.display_names import CONTACT_SEPARATOR, parse_contact, parse_display_name
from nodes.core.users.mail import address_in, parse_language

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
    warnings: list[str]


def read_members(
    content: bytes,
    currency: str,
    *,
    has_mail: bool,
    banks: Collection[str] = (),
    choices: Choices = NO_CHOICES,
    rows_max: int = MEMBERS_MAX,
) -> MembersFile:
    """Parse a list. If the cluster's ``banks`` are only one, it need not name that bank. Raises `ListError`.

    Unless the cluster ``has_mail``, an email address is only a label, and may be any text.
    """
    only_bank = next(iter(banks)) if len(banks) == 1 else ""
    if only_bank:
        layout = Layout(("name",), ("bank", *_OPTIONAL_COLUMNS), rows_max, "opening_balance")
    else:
        layout = Layout(("name", "bank"), _OPTIONAL_COLUMNS, rows_max, "opening_balance")
    table = Table(content, layout, choices)
    file, first_lines = MembersFile(table.separator or ",", [], {}, table.warnings), dict[str, int]()
    for row in table:
        line = row.line
        try:
            values = table.match(row)
            name = normalize_user(values["name"])
            if first_lines.setdefault(name, line) != line:
                raise ValueError(f"{name} is also on line {first_lines[name]}: list each user only once")
            member = ImportedMember(
                name=name,
                bank=fold_bank(values.get("bank") or only_bank),
                opening_minor=_parse_amount_cell(table, line, values.get("opening_balance", ""), currency),
                display_name=_parse_name_cell(values.get("display_name", "")),
                contact=_parse_contact_cells(values, has_mail),
                language=_parse_language_cell(values.get("language", "")),
            )
        except ValueError as error:
            file.errors[line] = str(error)
        else:
            filled = zip(table.columns, table.titles, [*row.cells, *[""] * len(table.titles)], strict=False)
            others = {title: cell for column, title, cell in filled if title and column not in _ACCOUNT_COLUMNS}
            file.rows.append(MemberRow(line, member, others))
    return file._replace(errors=file.errors or dict(table.amounts.find_ambiguous()))


def _parse_amount_cell(table: Table, line: int, cell: str, currency: str) -> int:
    try:
        return table.amounts.read(line, cell, currency) if cell else 0
    except ValueError as error:
        raise ValueError(f"the opening balance {error}") from None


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
