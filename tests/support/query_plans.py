"""Finds statements of a store for which SQLite scans a whole table."""

from collections.abc import Callable
from typing import Any

import apsw

_NO_TABLES = "CONSTANT ROW", "CONSTANT ROWS", "VALUES CLAUSE"


def find_scans(connection: apsw.Connection, work: Callable[[], object]) -> list[str]:
    """Call ``work``, and return those of its statements that scan or sort a whole table."""
    statements: dict[str, Any] = {}

    def note(_: object, statement: str, bindings: Any) -> bool:
        statements[statement] = bindings
        return True

    connection.exec_trace = note
    try:
        work()
    finally:
        connection.exec_trace = None
    return [statement for statement, bindings in statements.items() if _scans(connection, statement, bindings)]


def _scans(connection: apsw.Connection, statement: str, bindings: Any) -> bool:
    plan = [row[3] for row in connection.execute(f"EXPLAIN QUERY PLAN {statement}", bindings)]
    walks = any(step.startswith("SCAN") and not step.endswith(_NO_TABLES) for step in plan)
    sorts = any("TEMP B-TREE" in step for step in plan)
    return sorts or (walks and not statement.endswith("LIMIT 1"))
