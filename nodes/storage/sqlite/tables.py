"""How records become rows: each field of a record is stored in the column of the same name.

The fields of a nested record, such as the payment of a decision, are columns of the same row. A field ``x`` that
holds an optional `PaymentKey` has the columns ``x_id`` and ``x_payer``. An enum is stored as its number, and an
unknown number is read back as a plain int, so that an audit can report it.

A new field of a record therefore needs only a migration that adds its column, with the field's default.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from enum import IntEnum
from functools import lru_cache
from itertools import chain, islice
from operator import attrgetter, itemgetter
from typing import Any, Generic, TypeVar, get_args

import apsw
from msgspec import Struct
from msgspec.structs import astuple, fields

from nodes.core.hash_chain import ChainHead, PeerCheckpoint
from nodes.core.heuristic import Resolution
from nodes.core.ledger import Account, Entry
from nodes.core.models import Contradiction, Decision, PaymentKey
from nodes.core.records import PasswordOverride, Recovery
from nodes.storage.interface import Session

Stored = TypeVar("Stored", bound=Struct)
Row = tuple[Any, ...]
_ReadField = Callable[[Mapping[str, Sequence[Any]]], Iterable[Any]]
"""Takes the values of some rows by column, and returns the values of one field."""

_KEYS_PER_SELECT = (512, 64, 8, 1)
_ROWS_PER_INSERT = (128, 16, 4, 2, 1)
_NO_KEY = None, None


class Table(Generic[Stored]):
    """A table with one ``record`` in each row. ``renamed`` gives the column of a field that is an SQL keyword."""

    def __init__(self, name: str, record: type[Stored], **renamed: str) -> None:
        self._name = name
        self._renamed = renamed
        self._attributes: dict[str, str] = {}
        """For each column that holds a whole field, the path to that field, such as ``payment.payer``."""
        self._keys: dict[tuple[str, str], Callable[[Stored], PaymentKey | None]] = {}
        self._read = self._map_record(record, "")
        paths = tuple(self._attributes.values())
        self._get_row: Callable[[Stored], Row] = (
            astuple if paths == record.__struct_fields__ else attrgetter(*paths)
        )
        self._row_columns = ", ".join(self._attributes)
        self._columns = [*self._attributes, *chain.from_iterable(self._keys)]
        self._select = f"SELECT {', '.join(self._columns)} FROM {name}"  # noqa: S608 - the names are constants

    def insert(self, connection: apsw.Connection, records: Collection[Stored], on_conflict: str = "") -> None:
        """Insert records in order. ``on_conflict`` is an optional ``ON CONFLICT`` clause."""
        columns, rows = self._row_columns, list(map(self._get_row, records))
        for key_columns, get_key in self._keys.items():
            if any(map(get_key, records)):  # Few batches have one, and NULL is the default.
                columns = ", ".join((columns, *key_columns))
                rows = [row + (get_key(record) or _NO_KEY) for row, record in zip(rows, records, strict=True)]
        # An error fails the whole transaction, so SQLite need not copy pages in order to undo this statement.
        insert_rows(connection, f"INSERT OR FAIL INTO {self._name} ({columns})", rows, on_conflict)

    def select(self, connection: apsw.Connection, clauses: str, *bindings: Any) -> list[Stored]:
        """Return the records that ``clauses``, such as ``WHERE ... ORDER BY ...``, select."""
        return self._records(connection.execute(f"{self._select} {clauses}", bindings).fetchall())

    def select_in(self, connection: apsw.Connection, column: str, values: Sequence[Any]) -> list[Stored]:
        """Return the records whose ``column`` has one of the distinct ``values``, in any order."""
        rows: list[Row] = []
        for start, size in _chunks(len(values), _KEYS_PER_SELECT):
            query = f"{self._select} WHERE {column} IN ({', '.join('?' * size)})"
            rows += connection.execute(query, values[start : start + size])
        return self._records(rows)

    def pages(self, connection: apsw.Connection, order: str, size: int) -> Iterator[list[Stored]]:
        """Yield all records, ordered by the column ``order``, up to ``size`` at a time."""
        rows = connection.execute(f"{self._select} ORDER BY {order}")
        while page := list(islice(rows, size)):
            yield self._records(page)

    def _records(self, rows: Sequence[Row]) -> list[Stored]:
        # By column, so that no Python code runs for each row.
        return list(self._read(dict(zip(self._columns, zip(*rows, strict=True), strict=True)))) if rows else []

    def _map_record(self, record: type[Struct], prefix: str) -> _ReadField:
        readers = [self._map_field(field.name, field.type, prefix) for field in fields(record)]
        return lambda columns: map(record, *[read(columns) for read in readers])

    def _map_field(self, name: str, annotation: Any, prefix: str) -> _ReadField:
        if isinstance(annotation, type) and issubclass(annotation, Struct):
            return self._map_record(annotation, f"{prefix}{name}.")
        if annotation == PaymentKey | None:
            id_, payer = f"{name}_id", f"{name}_payer"
            self._keys[id_, payer] = attrgetter(prefix + name)
            return lambda columns: [
                None if key == _NO_KEY else key for key in zip(columns[id_], columns[payer], strict=True)
            ]
        column = self._renamed.get(name, name)
        assert column not in self._attributes, f"two fields of {self._name} have the column {column}"
        self._attributes[column] = prefix + name
        if members := _members(annotation):
            return lambda columns: map(members.get, columns[column], columns[column])
        return itemgetter(column)


def _members(annotation: Any) -> dict[int, int]:
    """Return the values of a field by their numbers if it is a bool or an enum, optional or not."""
    for kind in (annotation, *get_args(annotation)):
        if kind is bool:
            return {0: False, 1: True}
        if isinstance(kind, type) and issubclass(kind, IntEnum):
            return {member.value: member for member in kind}
    return {}


def insert_rows(connection: apsw.Connection, insert: str, rows: Sequence[Row], on_conflict: str = "") -> None:
    """Insert rows of equal length in order, several per statement, which saves a third of the cost.

    ``insert`` is ``INSERT INTO table (columns)``, and ``on_conflict`` an optional ``ON CONFLICT`` clause.
    """
    for start, size in _chunks(len(rows), _ROWS_PER_INSERT):
        values = tuple(chain.from_iterable(rows[start : start + size]))
        connection.execute(_insert_statement(insert, len(rows[0]), size, on_conflict), values)


def _chunks(count: int, sizes: Sequence[int]) -> Iterator[tuple[int, int]]:
    """Split ``count`` items into (start, size), largest first. Few sizes mean few prepared statements."""
    start = 0
    for size in sizes:
        while size <= count - start:
            yield start, size
            start += size


@lru_cache(maxsize=128)
def _insert_statement(insert: str, columns: int, rows: int, on_conflict: str) -> str:
    row = f"({', '.join('?' * columns)})"
    return f"{insert} VALUES {', '.join([row] * rows)} {on_conflict}"


class CheckpointRow(Struct):
    """A peer checkpoint, and the number of the chain entry that covers it."""

    entry: int
    checkpoint: PeerCheckpoint


class OverrideRow(Struct):
    """The password override of a user."""

    user: str
    override: PasswordOverride


CHAIN_ENTRY = Table("chain_entry", ChainHead)
PEER_CHECKPOINT = Table("peer_checkpoint", CheckpointRow)

DECISION = Table("decision", Decision)
CONTRADICTION = Table("contradiction", Contradiction)
RESOLUTION = Table("resolution", Resolution, commit="is_commit")
RECOVERY = Table("recovery", Recovery)
SESSION = Table("session", Session)
PASSWORD_OVERRIDE = Table("password_override", OverrideRow)

ACCOUNT = Table("account", Account)
JOURNAL = Table("journal", Entry)
