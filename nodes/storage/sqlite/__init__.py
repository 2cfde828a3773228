"""The SQLite stores, which use one file for each node. Their methods block until done, and never suspend.

database, schema   open a file for durable commits, and migrate it
checksums          detects damaged pages
tables             inserts and selects records
gateway, bank      implement the stores; `store` contains the code that they share
executor           runs the SQL of the API's store
reader             reads the file of a stopped node
file_check         checks all of such a file, in a child process if it is large
grouping           sorts rows in a temporary file, for audits and recoveries
"""

from collections.abc import Collection, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from pathlib import Path
from typing import Self

from nodes.core.history.hash_chain import ChainHead
from nodes.core.history.records import BankRecords, GatewayRecords
from nodes.core.users.registry import User
from nodes.storage.interface import Database
from nodes.storage.sqlite import reader
from nodes.storage.sqlite.bank import SqliteBankStore, has_payments
from nodes.storage.sqlite.checksums import damage_marker
from nodes.storage.sqlite.database import wal_path
from nodes.storage.sqlite.executor import SqliteExecutor
from nodes.storage.sqlite.gateway import SqliteGatewayStore, unknown_banks
from nodes.storage.sqlite.integrity import verify_file
from nodes.storage.sqlite.schema import migrate
from nodes.storage.sqlite.swap import staging_path, swap_in

__all__ = ["SqliteDatabase", "migrate"]


class SqliteDatabase(Database):
    """The SQLite file at ``path``, with its write-ahead log."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def __str__(self) -> str:
        return str(self.path)

    def exists(self) -> bool:
        return self.path.exists()

    def check_schema(self) -> None:
        reader.peek(self.path, None, lambda _: None)

    def check_pages(self) -> None:
        reader.peek(self.path, None, verify_file)

    def has_payments(self) -> bool:
        return reader.peek(self.path, "bank", has_payments)

    def unknown_banks_with_payments(self, known: Collection[str]) -> list[str]:
        return reader.peek(self.path, "gateway", lambda connection: unknown_banks(connection, known, paid=True))

    def read_users(self) -> list[User]:
        return reader.peek_users(self.path)

    async def open_gateway(self) -> SqliteGatewayStore:
        return await SqliteGatewayStore.open(self.path)

    async def open_bank(self, bank: str) -> SqliteBankStore:
        return await SqliteBankStore.open(self.path, bank)

    def open_api(self) -> SqliteExecutor:
        return SqliteExecutor(self.path)

    def read_gateway(
        self, after: ChainHead | None = None, *, is_index_new: bool = False
    ) -> AbstractContextManager[GatewayRecords]:
        load = partial(reader.gateway_records, after=after, is_index_new=is_index_new)
        return reader.read(self.path, "gateway", load)

    def read_bank(self, bank: str, after: ChainHead | None = None) -> AbstractContextManager[BankRecords]:
        return reader.read(self.path, "bank", partial(reader.bank_records, bank=bank, after=after))

    @contextmanager
    def staging(self) -> Iterator[Self]:
        self.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with staging_path(self.path) as path:
            yield type(self)(path)

    def destroy(self) -> None:
        for path in (wal_path(self.path), self.path, damage_marker(self.path)):
            path.unlink(missing_ok=True)

    def replace_with(self, staged: Self) -> str | None:
        previous = swap_in(staged.path, self.path)
        return str(previous) if previous else None
