"""Reads a list of members who leave, for the console and for `cluster user leave`."""

from interbank.spreadsheets import Header, fold_column_name
from interbank.v1.admin_pb2 import Leaver
from nodes.spreadsheets.csv_files import UnreadableCsv, split_csv

_COLUMNS = "name", "iban", "holder"


class UnreadableList(ValueError):
    """A list of members is malformed. The message names the line."""


def read_leavers(content: bytes, encoding: str = "") -> list[Leaver]:
    """Return the members in CSV text, without their balances. Raises `UnreadableList`.

    The columns are the user name, and optionally an IBAN and its holder. A header can give them another order.
    """
    line, leavers = 1, []
    try:
        separator, rows = split_csv(content, encoding)
        header = None
        if rows and "name" in map(fold_column_name, rows[0][1]):
            line, titles = rows.pop(0)
            header = Header(titles, _COLUMNS[:1], _COLUMNS[1:])
        for line, cells in rows:  # noqa: B007 - an error names the line
            if not header and any(cells[len(_COLUMNS) :]):
                raise ValueError("a row has a user name, an IBAN and a holder: quote a holder that has a comma")
            values = header.match(cells, separator) if header else dict(zip(_COLUMNS, cells, strict=False))
            name, iban, holder = (values.get(column, "") for column in _COLUMNS)
            leavers.append(Leaver(name=name, iban=iban, holder=holder))
    except ValueError as error:
        raise UnreadableList(f"line {error.line if isinstance(error, UnreadableCsv) else line}: {error}") from None
    return leavers
