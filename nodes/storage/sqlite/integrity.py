"""Detects corruption in a database's schema, indexes, constraints and counters.

The hash chain protects the records themselves. However, records are looked up through indexes and guarded by
triggers. Page checksums reveal accidental damage to those, and these checks reveal deliberate changes. At
start-up, a node runs the checks that fit into a quarter of a second. An audit of the files runs all checks.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import apsw

from interbank.blocking import run_without_loop
from nodes.common.progress import Progress
from nodes.storage.columns import Row
from nodes.storage.gateway_rows import ALL_SEQUENCES, COUNT_WRONG_DUE_ROWS, WRONG_DUE_ROWS
from nodes.storage.kind_conditions import IS_SHOWN
from nodes.storage.search.writer import check_index
from nodes.storage.sqlite.checksums import committed_frames, verify_pages, verify_wal
from nodes.storage.sqlite.history_index import IS_LISTED_RIGHTLY
from nodes.storage.sqlite.schema import Schema, check_schema
from nodes.storage.sqlite.tables import read_search_tables
from nodes.storage.user_index_check import check_user_indexes

_FULL_CHECK_PAGES_MAX = 3_000
"""A database of up to this many pages (12 MB, about 90,000 payments) is checked completely at start-up."""
_STEPS_PER_PROGRESS = 200_000
_PAGES_PER_PROGRESS = 10_000
_ERRORS_MAX = 10
_EPOCH_MAX = 3 * 2**61
"""Far above the highest epoch that a recovery accepts, and far below an overflow."""
_COUNT_DECISIONS = """
SELECT coalesce(sum(outcome = 2), 0), coalesce(sum(outcome = 3), 0), coalesce(max(epoch) FILTER (
    WHERE (payment_id, ordered_by, epoch) NOT IN (SELECT payment_id, payer, epoch FROM resolution)
), 0) FROM decision
"""
"""(committed, declined, newest epoch). The epoch of a heuristic decision can be ahead of the gateway's."""
_COMPARE_HISTORY_INDEX = f"""
WITH progress (until) AS (SELECT max(sequence) FROM history_progress), listed AS (
    SELECT sequence, CASE user WHEN ordered_by THEN 0 WHEN payer THEN 1 ELSE 2 END AS role,
        {IS_LISTED_RIGHTLY} AS is_right
    FROM history, json_each(sequences) LEFT JOIN decision ON sequence = value
)
SELECT
    (SELECT coalesce(sum(
        1 + (outcome = 2 AND {IS_SHOWN}) * ((payer <> ordered_by) + (payee NOT IN (payer, ordered_by)))
     ), 0) FROM decision, progress WHERE sequence <= until)
        - count(DISTINCT 3 * sequence + role) FILTER (WHERE is_right AND sequence <= until),
    count(*) FILTER (WHERE is_right IS NOT TRUE)
FROM listed, progress
"""  # noqa: S608
"""(missing items, items of a user who is not a party to the payment)."""


def quick_check(connection: apsw.Connection, schema: Schema) -> list[str]:
    """Run the start-up checks: of the schema, and in a small database also of all pages and indexes."""
    if (errors := check_schema(connection, schema)) or connection.pragma("page_count") > _FULL_CHECK_PAGES_MAX:
        return errors
    verify_file(connection)
    return check_integrity(connection)


def verify_file(connection: apsw.Connection) -> None:
    """Verify the checksums of all pages. Raises `apsw.Error`."""
    in_wal, has_blank = verify_wal(connection, committed_frames(connection)), False
    numbers = range(1, connection.pragma("page_count") + 1)
    with Progress(f"verifying {Path(connection.filename).name}", len(numbers)) as progress:
        for start in range(0, len(numbers), _PAGES_PER_PROGRESS):
            has_blank |= verify_pages(connection, numbers[start : start + _PAGES_PER_PROGRESS], in_wal)
            progress.advance(_PAGES_PER_PROGRESS)
    # A free page may never have been written. Only the structure shows whether a blank page is in use.
    if has_blank and (result := connection.execute("PRAGMA quick_check(1)").get) != "ok":
        raise apsw.CorruptError(result.splitlines()[-1])


@contextmanager
def showing_progress(connection: apsw.Connection, label: str) -> Iterator[None]:
    """Show the elapsed time while the block runs long statements."""
    with Progress(label) as progress:

        def show_progress() -> bool:
            progress.advance()
            return False  # True would abort the statement.

        connection.set_progress_handler(show_progress, _STEPS_PER_PROGRESS)
        try:
            yield
        finally:
            connection.set_progress_handler(None)


def check_integrity(connection: apsw.Connection) -> list[str]:
    """Run SQLite's check of all indexes and constraints, which takes 1 to 5 microseconds per payment."""
    rows = connection.execute(f"PRAGMA integrity_check({_ERRORS_MAX})")
    lines = [line for (text,) in rows for line in text.splitlines()]
    return [] if lines == ["ok"] else [line for line in lines if not line.startswith("***")]


def check_counters(connection: apsw.Connection) -> list[str]:
    """Check that the gateway's single-row tables have one row each, and that its epoch is plausible."""
    errors = []
    for table in ("epoch", "counters", "history_progress", "turnover_progress"):
        count = connection.execute(f"SELECT count(*) FROM {table}").get  # noqa: S608 - the names are constants
        if count != 1:
            errors.append(f"its table {table} has {count} rows, but should have exactly one")
    epoch = connection.execute("SELECT coalesce(max(number), 0) FROM epoch").get
    if epoch > _EPOCH_MAX:
        errors.append(f"its epoch {epoch} is impossibly high")
    return errors


def check_derived_tables(connection: apsw.Connection) -> list[str]:
    """Compare the gateway's counters, epoch, indexes and open authorizations with all of its decisions."""
    errors = check_counters(connection)
    committed, declined, newest_epoch = connection.execute(_COUNT_DECISIONS).get
    for counters in connection.execute("SELECT committed, declined FROM counters"):
        if counters != (committed, declined):
            errors.append(
                f"its table counters records {counters} committed and declined decisions, but the actual numbers"
                f" are {committed, declined}"
            )
    for (epoch,) in connection.execute("SELECT number FROM epoch"):
        if epoch < newest_epoch:
            errors.append(
                f"a decision belongs to epoch {newest_epoch}, but the gateway has only reached epoch {epoch}"
            )
    missing, wrong = connection.execute(_COMPARE_HISTORY_INDEX).get
    if missing or wrong:
        errors.append(f"the payment history index is missing {missing} rows and contains {wrong} incorrect rows")
    if connection.execute(COUNT_WRONG_DUE_ROWS.replace("$", "?"), ALL_SEQUENCES).get:
        errors.append(WRONG_DUE_ROWS)

    async def query(statement: str, *values: Any) -> list[Row]:
        return connection.execute(statement.replace("$", "?"), values).fetchall()

    return errors + run_without_loop(check_user_indexes(query))


def check_search_index(connection: apsw.Connection) -> list[str]:
    """Compare the gateway's search index with all of its decisions."""
    last_sequence = connection.execute("SELECT coalesce(max(sequence), 0) FROM decision").get
    # The check is a coroutine only because PostgreSQL shares it.
    return run_without_loop(check_index(read_search_tables(connection), last_sequence))
