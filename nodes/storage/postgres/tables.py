"""The tables of records in PostgreSQL. `nodes.storage.columns` maps their fields to columns.

A batch is sent as one array for each column. The arrays are written as text here, because psycopg's own adaptation
of a list costs more than the server's work.
"""

from collections.abc import Collection, Sequence
from typing import Any, get_args

from msgspec import Struct, json

from nodes.core.hash_chain import ChainHead
from nodes.core.heuristic import Resolution
from nodes.core.ledger import Account, Entry
from nodes.core.models import Contradiction, Decision
from nodes.core.records import Recovery
from nodes.storage.columns import NO_KEY, CheckpointRow, Columns, OverrideRow, Stored
from nodes.storage.interface import Session
from nodes.storage.postgres.connection import Connection

Write = tuple[str, Sequence[Any]]
"""An INSERT, UPDATE or DELETE that is joined to ``fence``, and a parameter for each ``?`` in it."""

_TYPES = {bool: "boolean", int: "bigint", float: "float8", str: "text", bytes: "bytea"}
_encode = json.Encoder().encode


def array(values: Collection[Any], sql_type: str = "text") -> str:
    """Return an array literal. None is NULL."""
    if sql_type == "bytea":
        return "{" + ",".join(["NULL" if each is None else rf"\\x{each.hex()}" for each in values]) + "}"
    text = _encode(tuple(values)).decode()[1:-1]
    if "\\" in text:  # Only the escapes of JSON differ.
        escaped = (each and each.replace("\\", "\\\\").replace('"', '\\"') for each in values)
        text = ",".join("NULL" if each is None else f'"{each}"' for each in escaped)
    return "{" + text + "}"


class Table(Columns[Stored]):
    """A table with one ``record`` in each row."""

    def __init__(self, name: str, record: type[Stored], **renamed: str) -> None:
        super().__init__(name, record, **renamed)
        self._types = [*map(_sql_type, self._annotations.values()), *("bytea", "text") * len(self._keys)]
        columns = ", ".join(f'"{column}"' for column in self._columns)
        arrays = ", ".join(f"?::{each}[]" for each in self._types)
        self._select = f"SELECT {columns} FROM {name}"
        self._insert = f"INSERT INTO {name} ({columns}) SELECT batch.* FROM fence, unnest({arrays}) AS batch"

    def insert(self, records: Collection[Stored], on_conflict: str = "") -> Write | None:
        """Return the write that inserts records in order, or None if there are none."""
        if not records:
            return None
        columns = list(zip(*map(self._get_row, records), strict=True))
        for get_key in self._keys.values():  # Few batches have a key, and unnest pads short arrays with NULL.
            keys = [get_key(each) or NO_KEY for each in records] if any(map(get_key, records)) else [NO_KEY]
            columns += zip(*keys, strict=True)
        return f"{self._insert} {on_conflict}", list(map(array, columns, self._types))

    def get(self, record: Stored, columns: Sequence[str]) -> list[Any]:
        """Return the values that ``record`` has in ``columns``."""
        return [self._get_row(record)[self._columns.index(column)] for column in columns]

    async def select(self, connection: Connection, clauses: str, *parameters: Any) -> list[Stored]:
        """Return the records that ``clauses``, such as ``WHERE ... ORDER BY ...``, select."""
        return self._records(await connection.execute(f"{self._select} {clauses}", *parameters))

    async def select_in(self, connection: Connection, column: str, values: Collection[Any]) -> list[Stored]:
        """Return the records whose ``column`` has one of the ``values``, in any order."""
        if not values:
            return []
        kind = self._types[self._columns.index(column)]
        return await self.select(connection, f"WHERE {column} = ANY ($1::{kind}[])", array(values, kind))

    async def select_range(self, connection: Connection, after: int, until: int) -> list[Stored]:
        """Return the records with sequences in (after, until], oldest first."""
        return await self.select(
            connection, "WHERE sequence > $1 AND sequence <= $2 ORDER BY sequence", after, until
        )


def _sql_type(annotation: Any) -> str:
    kind = (*get_args(annotation), annotation)[0]  # An optional field has the type of its values.
    return next(name for base, name in _TYPES.items() if issubclass(kind, base))


class HoldRow(Struct):
    """A row of `nodes.storage.hold_batch`."""

    number: int
    holds: str
    checksum: int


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
HOLD_BATCH = Table("hold_batch", HoldRow)
