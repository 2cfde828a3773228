"""Reads a list of members who leave, for the console and for `cluster user leave`."""

import re

from interbank.lists.rows import NO_CHOICES, Choices, Layout, ListError, Row
from interbank.lists.table import Table
from interbank.names import fold_user, is_user_name, normalize_user
from interbank.sanitize import quote
from interbank.v1.admin_pb2 import Leaver
from nodes.core.list_limits import LEAVERS_MAX

_LAYOUT = Layout(("name",), ("iban", "holder"), LEAVERS_MAX, needs_header=False)
_LIKE_IBAN = re.compile(r"(iban.*|[a-z]{2}[0-9]{2}.{8,})", re.IGNORECASE)


def read_leavers(content: bytes, choices: Choices = NO_CHOICES) -> tuple[list[Leaver], list[str]]:
    """Return the members without their balances, and the warnings about the file. Raises `ListError`.

    The columns are the user name, and optionally an IBAN and its holder. A header can give them another order.
    """
    table, leavers = Table(content, _LAYOUT, choices), []
    for row in table:
        try:
            if not table.has_header:
                _check_positions(row)
            values = table.match(row)
            name, iban, holder = normalize_user(values["name"]), values.get("iban", ""), values.get("holder", "")
        except ValueError as error:
            raise ListError(row.line, str(error)) from None
        leavers.append(Leaver(name=name, iban=iban, holder=" ".join(holder.split())))
    return leavers, table.warnings


def _check_positions(row: Row) -> None:
    first, second, *_ = *row.cells, ""
    if len(first.split()) > 1 or (is_user_name(fold_user(second)) and not _LIKE_IBAN.fullmatch(second)):
        raise ValueError(
            f"{quote(', '.join(filter(None, row.cells)))} is not one user name, optionally followed by an IBAN and"
            " its holder: put each member on a separate line"
        )
    if any(row.cells[3:]):
        raise ValueError("a row has a user name, an IBAN and a holder: quote a holder that has a comma")
