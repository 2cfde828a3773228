"""The nodes' databases in tests: in-memory stores, query plans, and tampering that the triggers forbid."""

import gzip
import os
import re
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any
from zlib import crc32

import apsw
from msgspec import json
from msgspec.structs import astuple

from interbank.blocking import run_without_loop
from nodes.core.history.hash_chain import EntryContent, HashChain, extend_chain, genesis_head
from nodes.core.ledger import Hold, Ledger
from nodes.core.process_names import GATEWAY
from nodes.storage.sqlite import SqliteDatabase, migrate, tables
from nodes.storage.sqlite.bank import SqliteBankStore
from nodes.storage.sqlite.database import open_database
from nodes.storage.sqlite.gateway import SqliteGatewayStore
from nodes.storage.sqlite.holds import read_holds


def make_gateway_store() -> SqliteGatewayStore:
    """Return the store of a gateway that has never served."""
    connection = apsw.Connection(":memory:")
    migrate(connection, "gateway")
    return SqliteGatewayStore(connection)


def make_bank_store(**accounts: int) -> SqliteBankStore:
    """Return the store of a bank where these accounts have been opened."""
    connection = apsw.Connection(":memory:")
    migrate(connection, "bank")
    store, ledger = SqliteBankStore(connection), Ledger()
    for user, opening_minor in accounts.items():
        ledger.open_account(user, "INR", opening_minor, now_us=0)
    changes, chain = ledger.take_changes(), HashChain(run_without_loop(store.chain_head()))
    if changes.entries:
        chain.append(changes.entries, now_us=0)
    run_without_loop(store.commit(changes, chain.take_changes()))
    return store


def open_with_items(path: Path) -> apsw.Connection:
    """Open a file as a node does, and give it a table ``item`` of numbers to write to."""
    connection = open_database(path, "bank")
    connection.execute("CREATE TABLE IF NOT EXISTS item (number INTEGER) STRICT")
    return connection


_NO_TABLES = "CONSTANT ROW", "CONSTANT ROWS", "VALUES CLAUSE"


def full_table_scans(connection: apsw.Connection, work: Callable[[], object]) -> list[str]:
    """Call ``work``, and return those of its statements that scan or sort a whole table."""
    statements: dict[str, Any] = {}

    def record(_: object, statement: str, bindings: Any) -> bool:
        statements[statement] = bindings
        return True

    connection.exec_trace = record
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


_HOLD_COLUMNS = "payment_id, payer, epoch, debit_account, credit_account, amount_minor, currency, at_us"


def alter(path: Path, *statements: str) -> None:
    """Execute statements on a file that no process has open.

    In a ledger they may use a table ``hold``, which has a ``number`` and a column for each required field of a
    hold. The ledger itself stores holds in batches.
    """
    with closing(apsw.Connection(str(path))) as connection:
        connection.config(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER, 0)
        uses_holds = any(re.search(r"\b(INTO|FROM|UPDATE) hold\b", statement) for statement in statements)
        if uses_holds:
            connection.execute(f"CREATE TEMP TABLE hold (number INTEGER PRIMARY KEY, {_HOLD_COLUMNS})")
            rows = [astuple(hold)[:8] for hold in read_holds(connection)[0]]
            connection.executemany("INSERT INTO hold VALUES (NULL, ?, ?, ?, ?, ?, ?, ?, ?)", rows)
        for statement in statements:
            connection.execute(statement)
        if uses_holds:
            holds = [Hold(*row) for row in connection.execute(f"SELECT {_HOLD_COLUMNS} FROM hold")]
            connection.execute("DELETE FROM hold_batch")
            encoded = json.encode(holds)
            connection.execute("INSERT INTO hold_batch VALUES (NULL, ?, ?)", (encoded.decode(), crc32(encoded)))


def connect(path: Path) -> apsw.Connection:
    """Open a node's file. Unlike the sqlite3 module, this connection keeps the page checksums valid."""
    connection = apsw.Connection(str(path))
    connection.set_busy_timeout(5000)
    return connection


def released_database(folder: Path, node: str) -> SqliteDatabase:
    """Unpack the file that release 2.0 wrote for ``node`` into ``folder``."""
    recording = Path(__file__).parents[1] / f"compatibility/2.0/sqlite/{node}.db.gz"
    (folder / f"{node}.db").write_bytes(gzip.decompress(recording.read_bytes()))
    return SqliteDatabase(folder / f"{node}.db")


def damage(path: Path, offset: int) -> None:
    """Flip one bit of a file in place, as a failing disk would."""
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, offset)[0] ^ 8]), offset)


def flip_bit(path: Path, index: str, key: bytes) -> None:
    """Flip a bit in an index entry, and give the page a valid checksum, as an attacker would.

    No process may have the file open, and the index must fit into one page.
    """
    start, end = page_extent(path, index)
    file = apsw.VFSFile("", str(path), [apsw.SQLITE_OPEN_MAIN_DB | apsw.SQLITE_OPEN_READWRITE, 0])
    file.xRead(100, 0)  # The header switches the checksums on.
    page = bytearray(file.xRead(end - start, start))
    page[page.index(key)] ^= 1
    file.xWrite(page, start)
    file.xClose()


def replace_bytes(path: Path, old: bytes, new: bytes) -> None:
    """Replace bytes in a file that a node may have open, and give the changed pages valid checksums."""
    file = apsw.VFSFile("", str(path), [apsw.SQLITE_OPEN_MAIN_DB | apsw.SQLITE_OPEN_READWRITE, 0])
    page_bytes = int.from_bytes(file.xRead(100, 0)[16:18])
    for start in range(0, file.xFileSize(), page_bytes):
        if old in (page := file.xRead(page_bytes, start)):
            file.xWrite(bytearray(page.replace(old, new)), start)
    file.xClose()


def overwrite_page(path: Path, table: str) -> None:
    """Overwrite the first page of a table. No process may have the file open."""
    start, end = page_extent(path, table)
    content = bytearray(path.read_bytes())
    content[start:end] = b"\xff" * (end - start)
    path.write_bytes(content)


def page_extent(path: Path, name: str) -> tuple[int, int]:
    """Return where the first page of a table or index starts and ends in its file."""
    connection = apsw.Connection(str(path))
    page = connection.execute("SELECT rootpage FROM sqlite_schema WHERE name = ?", (name,)).get
    size = connection.pragma("page_size")
    connection.close()
    return (page - 1) * size, page * size


def rehash_chain(path: Path, node: str) -> None:
    """Recompute every chain entry, as an attacker would, so that the database looks intact."""
    table: Any = tables.DECISION if node == GATEWAY else tables.JOURNAL
    with closing(apsw.Connection(str(path))) as connection, connection:
        connection.config(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER, 0)
        entries = tables.CHAIN_ENTRY.select(connection, "ORDER BY number")
        connection.execute("DELETE FROM chain_entry")
        head = genesis_head(node)
        for entry in entries:
            bounds = head.last_sequence, entry.last_sequence
            records = table.select(connection, "WHERE sequence > ? AND sequence <= ? ORDER BY sequence", *bounds)
            rows = tables.PEER_CHECKPOINT.select(connection, "WHERE entry = ? ORDER BY node", entry.number)
            head = extend_chain(head, EntryContent(records, [row.checkpoint for row in rows]))
            tables.CHAIN_ENTRY.insert(connection, [head])
