"""The nodes' databases in tests: in-memory stores, query plans, and tampering that the triggers forbid."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import apsw
from nodes.storage.sqlite.chain_table import ChainTable

from nodes.storage.sqlite import bank, gateway
from nodes.storage.sqlite.bank import BankStore
from nodes.storage.sqlite.gateway import GatewayStore


def make_gateway_store() -> GatewayStore:
    """Return the store of a gateway that has never served."""
    return GatewayStore(_connect(gateway.SCHEMA))


def make_bank_store(**accounts: int) -> BankStore:
    """Return the store of a bank where these accounts have been opened."""
    store = BankStore(_connect(bank.SCHEMA))
    store.open_accounts(accounts, "INR", now_us=0)
    return store


def _connect(schema: str) -> apsw.Connection:
    connection = apsw.Connection(":memory:")
    connection.execute(schema)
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


def alter(path: Path, *statements: str) -> None:
    """Execute statements on a file that no process has open."""
    connection = apsw.Connection(str(path))
    connection.config(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER, 0)
    for statement in statements:
        connection.execute(statement)
    connection.close()


def flip_bit(path: Path, index: str, key: bytes) -> None:
    """Flip a bit in an index entry. No process may have the file open, and the index must fit into one page."""
    start, end = _page_extent(path, index)
    content = bytearray(path.read_bytes())
    content[content.index(key, start, end)] ^= 1
    path.write_bytes(content)


def overwrite_page(path: Path, table: str) -> None:
    """Overwrite the first page of a table. No process may have the file open."""
    start, end = _page_extent(path, table)
    content = bytearray(path.read_bytes())
    content[start:end] = b"\xff" * (end - start)
    path.write_bytes(content)


def _page_extent(path: Path, name: str) -> tuple[int, int]:
    """Return where the first page of a table or index starts and ends in its file."""
    connection = apsw.Connection(str(path))
    page = connection.execute("SELECT rootpage FROM sqlite_schema WHERE name = ?", (name,)).get
    size = connection.pragma("page_size")
    connection.close()
    return (page - 1) * size, page * size


def rehash_chain(path, node):
    """Recompute every chain entry, as an attacker would, so that the database looks intact."""
    table, columns = ("decision", "*") if node == "gateway" else ("journal", "*")
    connection = apsw.Connection(str(path))
    connection.config(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER, 0)
    if node != "gateway":
        columns = ", ".join(row[1] for row in connection.execute("PRAGMA table_info(journal)").fetchall()[1:])
    entries = connection.execute("SELECT number, last_sequence FROM chain_entry ORDER BY number").fetchall()
    checkpoints = connection.execute("SELECT * FROM peer_checkpoint ORDER BY entry, node").fetchall()
    connection.execute("DELETE FROM chain_entry; DELETE FROM peer_checkpoint")
    chain = ChainTable(connection, node, table=table, columns=columns)
    for at_us, (number, last_sequence) in enumerate(entries):
        for name, entry, peer_number, hash_ in checkpoints:
            if entry == number:
                chain.add_checkpoint(name, chain.head._replace(number=peer_number, hash=hash_))
        records = connection.execute(chain._select_records, (chain.head.last_sequence, last_sequence)).fetchall()
        chain.append(records, at_us * 10_000_000)
    connection.close()
