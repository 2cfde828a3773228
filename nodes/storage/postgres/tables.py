"""The tables of records in PostgreSQL. `nodes.storage.columns` maps their fields to columns.

A batch is sent as one array for each column. The arrays are written as text here, because psycopg's own adaptation
of a list costs more than the server's work.
"""

from collections.abc import Collection, Sequence
from copy import copy
from typing import Any, Self, get_args

from msgspec import Struct, json, to_builtins
from psycopg.sql import Literal

from nodes.core.follow_ons import FollowOns
from nodes.core.heuristic import Resolution
from nodes.core.history.hash_chain import ChainHead
from nodes.core.history.records import RECORDS_PAGE, Recovery, RegisteredFile
from nodes.core.ledger import Account, Entry
from nodes.core.models import Contradiction, Decision, IdempotencyKey, Kind
from nodes.storage.columns import CheckpointRow, Columns
from nodes.storage.gateway_changes import Session
from nodes.storage.gateway_rows import DueRow
from nodes.storage.gateway_tables import TABLES
from nodes.storage.postgres.connection import Connection
from nodes.storage.search.tree import EndedRequest, IndexRow
from nodes.storage.turnover import TurnoverRow

Write = tuple[str, Sequence[Any]]
"""An INSERT, UPDATE or DELETE that is joined to ``fence``, and a parameter for each ``?`` in it."""

_TYPES = {bool: "boolean", int: "bigint", float: "float8", str: "text", bytes: "bytea"}
_RELATED = f"""
WHERE sequence = ANY (ARRAY(
    SELECT sequence FROM decision WHERE payment_id = ANY ($1::bytea[])
    UNION ALL
    SELECT sequence FROM decision
    WHERE reference_id = ANY ($1::bytea[]) AND reference_id IS NOT NULL AND outcome <> 3
)) AND sequence + 0 > $2 AND sequence + 0 <= $3 ORDER BY sequence + 0 LIMIT {RECORDS_PAGE}
"""
"""Adding 0 keeps the planner from scanning the range of sequences."""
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


class Table[Stored: Struct](Columns[Stored]):
    """A table with one ``record`` in each row."""

    def __init__(self, name: str, record: type[Stored], **renamed: str) -> None:
        super().__init__(name, record, **renamed)
        types = [*map(_sql_type, self._annotations.values()), *("bytea", "text") * len(self._keys)]
        types += ["text"] * len(self._documents)
        self._types = dict(zip(self._columns, types, strict=True))
        self._select = f"SELECT {_quote(self._columns)} FROM {name}"
        self._inserts = {each: self._insert_statement(each) for each in (self._columns, self._common_columns)}

    def with_columns(self, present: Collection[str]) -> Self:
        """Return a reader of this table in an older schema. A column that is not ``present`` has its default."""
        selected = []
        for column in self._columns:
            if column in present or column not in self._defaults:
                selected.append(_quote([column]))
            else:
                selected.append(Literal(to_builtins(self._defaults[column], builtin_types=[bytes])).as_string())
        older = copy(self)
        older._select = f"SELECT {', '.join(selected)} FROM {self._name}"
        return older

    def _insert_statement(self, columns: Sequence[str]) -> str:
        arrays = ", ".join(f"?::{self._types[column]}[]" for column in columns)
        return f"INSERT INTO {self._name} ({_quote(columns)}) SELECT batch.* FROM fence, unnest({arrays}) AS batch"

    def insert(self, records: Collection[Stored], on_conflict: str = "") -> Write | None:
        """Return the write that inserts records in order, or None if there are none."""
        if not records:
            return None
        columns, rows = self._rows(records)
        arrays = map(array, zip(*rows, strict=True), map(self._types.__getitem__, columns), strict=False)
        return f"{self._inserts[columns]} {on_conflict}", list(arrays)

    def delete(self, column: str, values: Collection[Any]) -> Write:
        """Return the write that deletes the records whose ``column`` equals one of the ``values``."""
        kind = self._types[column]
        condition = f'"{column}" = ANY (?::{kind}[])'  # Without quotes, `user` would be the database's role.
        return f"DELETE FROM {self._name} USING fence WHERE {condition}", [array(values, kind)]

    async def select(self, connection: Connection, clauses: str, *parameters: Any) -> list[Stored]:
        """Return the records that ``clauses``, such as ``WHERE ... ORDER BY ...``, select."""
        return self._records(await connection.execute(f"{self._select} {clauses}", *parameters))

    async def select_in(self, connection: Connection, column: str, values: Collection[Any]) -> list[Stored]:
        """Return the records whose ``column`` equals one of the ``values``, in any order."""
        if not values:
            return []
        kind = self._types[column]
        return await self.select(connection, f'WHERE "{column}" = ANY ($1::{kind}[])', array(values, kind))

    async def select_range(self, connection: Connection, after: int, until: int) -> list[Stored]:
        """Return the records with sequences in (after, until], oldest first."""
        return await self.select(
            connection, "WHERE sequence > $1 AND sequence <= $2 ORDER BY sequence", after, until
        )

    async def sum_follow_ons(
        self, connection: Connection, references: Collection[IdempotencyKey]
    ) -> dict[IdempotencyKey, FollowOns]:
        """Return the totals of the committed follow-ons of each transaction in ``references`` that has any."""
        rows = await connection.execute(
            f"SELECT reference_id, reference_payer, min(kind), sum(amount_minor) FROM {self._name}"
            " WHERE reference_id = ANY ($1::bytea[]) AND reference_id IS NOT NULL AND outcome <> 3 GROUP BY 1, 2",
            array({payment_id for payment_id, _ in references}, "bytea"),
        )
        found = {(id_, initiator): FollowOns(Kind(kind), int(total)) for id_, initiator, kind, total in rows}
        return {key: found[key] for key in references if key in found}


async def select_related(
    connection: Connection, decisions: Table[Decision], payment_ids: Collection[bytes], after: int, until: int
) -> list[Decision]:
    """See `nodes.storage.interface.GatewayStore.read_related`."""
    return await decisions.select(connection, _RELATED, array(payment_ids, "bytea"), after, until)


def _quote(columns: Sequence[str]) -> str:
    return ", ".join(f'"{column}"' for column in columns)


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
DUE = Table("open_authorization", DueRow)
TURNOVER = Table("turnover", TurnoverRow)
SEARCH_INDEX = Table("search_index", IndexRow)
ENDED_REQUEST = Table("ended_request", EndedRequest)
GATEWAY_TABLES: dict[str, Table[Any]] = {
    **{name: Table(name, spec.record, **spec.renamed) for name, spec in TABLES.items()},
    "decision": DECISION,
    "search_index": SEARCH_INDEX,
    "chain_entry": CHAIN_ENTRY,
    "peer_checkpoint": PEER_CHECKPOINT,
}
CONTRADICTION: Table[Contradiction] = GATEWAY_TABLES["contradiction"]
RESOLUTION: Table[Resolution] = GATEWAY_TABLES["resolution"]
RECOVERY: Table[Recovery] = GATEWAY_TABLES["recovery"]
REGISTERED_FILE: Table[RegisteredFile] = GATEWAY_TABLES["registered_file"]
SESSION: Table[Session] = GATEWAY_TABLES["session"]

ACCOUNT = Table("account", Account)
JOURNAL = Table("journal", Entry)
HOLD_BATCH = Table("hold_batch", HoldRow)
