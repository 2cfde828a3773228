"""The tables of records in SQLite. `nodes.storage.columns` maps their fields to columns."""

from collections.abc import Collection, Iterator, Sequence
from functools import lru_cache
from itertools import chain, islice
from typing import Any

import apsw
from msgspec import Struct, json

from nodes.core.follow_ons import FollowOns
from nodes.core.heuristic import Resolution
from nodes.core.history.hash_chain import ChainHead
from nodes.core.history.records import RECORDS_PAGE, Recovery, RegisteredFile
from nodes.core.ledger import Account, Entry
from nodes.core.models import Contradiction, Decision, IdempotencyKey, Kind
from nodes.storage.columns import CheckpointRow, Columns, Row
from nodes.storage.gateway_changes import Session
from nodes.storage.gateway_rows import DueRow
from nodes.storage.gateway_tables import TABLES
from nodes.storage.search.tree import EndedRequest, IndexRow, SearchTables
from nodes.storage.turnover import TurnoverRow

FOLLOWS = "reference_id = ? AND reference_payer = ? AND outcome = 2"
_RELATED = f"""
WHERE sequence IN (
    SELECT sequence FROM decision WHERE payment_id IN (SELECT unhex(value) FROM json_each(?1))
    UNION ALL
    SELECT sequence FROM decision WHERE reference_id IN (SELECT unhex(value) FROM json_each(?1))
        AND reference_id IS NOT NULL AND outcome = 2
) AND +sequence > ?2 AND +sequence <= ?3 ORDER BY sequence LIMIT {RECORDS_PAGE}
"""  # noqa: S608

_KEYS_PER_SELECT = (512, 64, 8, 1)
_ROWS_PER_INSERT = (128, 16, 4, 2, 1)


class Table[Stored: Struct](Columns[Stored]):
    """A table with one ``record`` in each row."""

    def __init__(self, name: str, record: type[Stored], **renamed: str) -> None:
        super().__init__(name, record, **renamed)
        self._select = f"SELECT {', '.join(self._columns)} FROM {name}"  # noqa: S608 - the names are constants

    def insert(self, connection: apsw.Connection, records: Collection[Stored], on_conflict: str = "") -> None:
        """Insert records in order. ``on_conflict`` is an optional ``ON CONFLICT`` clause."""
        columns, rows = self._rows(records)
        # An error fails the whole transaction, so SQLite need not copy pages in order to undo this statement.
        insert_rows(connection, f"INSERT OR FAIL INTO {self._name} ({', '.join(columns)})", rows, on_conflict)

    def select(self, connection: apsw.Connection, clauses: str, *bindings: Any) -> list[Stored]:
        """Return the records that ``clauses``, such as ``WHERE ... ORDER BY ...``, select."""
        return self._records(connection.execute(f"{self._select} {clauses}", bindings).fetchall())

    def select_in(self, connection: apsw.Connection, column: str, values: Sequence[Any]) -> list[Stored]:
        """Return the records whose ``column`` equals one of the distinct ``values``, in any order."""
        rows: list[Row] = []
        for start, size in _chunks(len(values), _KEYS_PER_SELECT):
            query = f"{self._select} WHERE {column} IN ({', '.join('?' * size)})"
            rows += connection.execute(query, values[start : start + size])
        return self._records(rows)

    def sum_follow_ons(
        self, connection: apsw.Connection, references: Collection[IdempotencyKey]
    ) -> dict[IdempotencyKey, FollowOns]:
        """Return the totals of the committed follow-ons of each transaction in ``references`` that has any."""
        query = f"SELECT min(kind), sum(amount_minor) FROM {self._name} WHERE {FOLLOWS}"  # noqa: S608
        sums = {key: connection.execute(query, key).get for key in references}
        return {key: FollowOns(Kind(kind), amount_minor) for key, (kind, amount_minor) in sums.items() if kind}

    def pages(self, connection: apsw.Connection, clauses: str, *bindings: Any) -> Iterator[list[Stored]]:
        """Like `select`, but yield the records `RECORDS_PAGE` at a time."""
        rows = connection.execute(f"{self._select} {clauses}", bindings)
        while page := list(islice(rows, RECORDS_PAGE)):
            yield self._records(page)


def insert_rows(connection: apsw.Connection, insert: str, rows: Sequence[Row], on_conflict: str = "") -> None:
    """Insert rows of equal length in order, several per statement, which saves a third of the cost.

    ``insert`` is ``INSERT INTO table (columns)``, and ``on_conflict`` an optional ``ON CONFLICT`` clause.
    """
    for start, size in _chunks(len(rows), _ROWS_PER_INSERT):
        values = tuple(chain.from_iterable(rows[start : start + size]))
        connection.execute(_insert_statement(insert, len(rows[0]), size, on_conflict), values)


def select_related(
    connection: apsw.Connection, payment_ids: Collection[bytes], after: int, until: int
) -> list[Decision]:
    """See `nodes.storage.interface.GatewayStore.read_related`."""
    ids = json.encode([payment_id.hex() for payment_id in payment_ids]).decode()
    return DECISION.select(connection, _RELATED, ids, after, until)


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


def read_search_tables(connection: apsw.Connection) -> SearchTables:
    """Return a reader of the search index on ``connection``. Its methods never suspend."""

    async def query(statement: str, *values: Any) -> list[Row]:
        return connection.execute(statement.replace("$", "?"), values).fetchall()

    async def select_in(table: str, column: str, values: list[Any]) -> list[Any]:
        return GATEWAY_TABLES[table].select_in(connection, column, values)

    return SearchTables(query, select_in)
