"""Finds damage in a node's database file below the level of records.

The chain of hashes proves the records. But records are found through indexes, and forbidden writes are stopped by
triggers and constraints: one flipped bit in an index, and a payment that was carried out is carried out again.
A start checks as much as fits into a quarter of a second, an audit everything.
"""

from functools import lru_cache

import apsw

_CHECKED_PAGES = 3_000
"""Files of up to this many pages (12 MB, some 90,000 payments) are checked completely when their node starts."""
_NEWEST = 20_000
"""In larger files, this many of the newest records are looked up through the index."""
_SHOWN = 10
_EPOCH_MAX = 3 * 2**61
"""Far above the highest epoch that a recovery accepts, and far below the one after which no gateway can start."""


def quick_check(connection: apsw.Connection, schema: str, table: str, index: str) -> list[str]:
    """Return the damage that can be found quickly in a file created with ``schema``.

    ``index`` is the index through which payments are looked up in ``table``.
    """
    changed = check_schema(connection, schema)
    if changed:
        return changed
    if connection.pragma("page_count") <= _CHECKED_PAGES:
        return check_integrity(connection)
    lost = connection.execute(
        f"SELECT count(*) FROM {table} AS kept"  # noqa: S608 - our own text
        f" WHERE sequence > (SELECT max(sequence) - {_NEWEST} FROM {table}) AND NOT EXISTS"
        f" (SELECT 1 FROM {table} AS found INDEXED BY {index} WHERE found.payment_id IS kept.payment_id"
        "  AND found.payer = kept.payer AND found.sequence = kept.sequence)"
    ).get
    return [f"{lost} of its newest records are missing from index {index}"] if lost else []


def check_integrity(connection: apsw.Connection) -> list[str]:
    """Have SQLite check all indexes against their tables and all rows' constraints: 1 to 5 µs a payment."""
    said = [
        line for (text,) in connection.execute(f"PRAGMA integrity_check({_SHOWN})") for line in text.splitlines()
    ]
    return [] if said == ["ok"] else [line for line in said if not line.startswith("***")]


def check_counters(connection: apsw.Connection) -> list[str]:
    """Return which single-row tables of the gateway's file do not have exactly one row, or an impossible epoch."""
    tables = ("epoch", "counters", "user_payment_progress")
    counts = {table: connection.execute(f"SELECT count(*) FROM {table}").get for table in tables}  # noqa: S608 - our own text
    lost = [f"its table {table} has {count} rows, not one" for table, count in counts.items() if count != 1]
    epoch = connection.execute("SELECT coalesce(max(number), 0) FROM epoch").get
    return [*lost, f"its epoch {epoch} is impossibly high"] if epoch > _EPOCH_MAX else lost


def check_schema(connection: apsw.Connection, schema: str) -> list[str]:
    """Return each difference between the tables, indexes and triggers of a file and those of ``schema``."""
    found, made = _read_schema(connection), _make_schema(schema)
    lacking = [f"its schema lacks {name}" for name in made if name not in found]
    strange = [name for name, text in found.items() if made.get(name) != text]
    return [*lacking, *(f"{name} in its schema was not made by this program" for name in strange)]


@lru_cache
def _make_schema(schema: str) -> dict[str, str]:
    connection = apsw.Connection(":memory:")
    connection.execute(schema)
    return _read_schema(connection)


def _read_schema(connection: apsw.Connection) -> dict[str, str]:
    """Return the text of each table, index and trigger by name, with the same spacing whatever upgrade made it."""
    written = "SELECT name, sql FROM sqlite_schema WHERE sql IS NOT NULL"  # SQLite's own indexes have no text.
    return {name: " ".join(text.split()) for name, text in connection.execute(written)}
