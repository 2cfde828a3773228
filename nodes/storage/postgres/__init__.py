"""The PostgreSQL stores. Each node has one database, which its replicas share.

The tables are in the schema ``interbank``. To replace the contents, a second schema is built and then renamed.

connection      enforces deadlines, and closes a connection at its first failure
schema          checks the server and which node owns the database, and runs the migrations
tables          inserts and selects records
lease           implements the follower, which takes the lease
gateway, bank   implement the stores; `store` contains the fence and the other code that they share
read_pool       manages the gateway's connections for long reads
executor        runs the SQL of the API's store, with or without the lease
staging         verifies and replaces a whole schema
reader          reads the database of a stopped node
"""

from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from typing import Self, cast

from nodes.common.location import PostgresLocation
from nodes.core.history.hash_chain import ChainHead
from nodes.core.history.records import BankRecords, GatewayRecords
from nodes.core.process_names import GATEWAY
from nodes.core.users.registry import User
from nodes.core.users.registry_log import current_users
from nodes.storage.errors import CorruptDatabase, DatabaseError, DatabaseInUse
from nodes.storage.interface import BankStore, Database, GatewayStore, Store
from nodes.storage.kind_conditions import IS_NOT_OPEN
from nodes.storage.postgres import schema, staging, tables
from nodes.storage.postgres.connection import Connection
from nodes.storage.postgres.executor import PostgresExecutor
from nodes.storage.postgres.gateway import unknown_banks
from nodes.storage.postgres.lease import FOLLOWER_TIMEOUT_S, PostgresFollower, await_expiry, in_use
from nodes.storage.postgres.reader import bank_records, block_on, gateway_records

_HAS_PAYMENTS = f"SELECT true FROM journal WHERE payment_id > '' AND outcome = 2 AND {IS_NOT_OPEN} LIMIT 1"


class PostgresDatabase(Database):
    """The database at ``location``. Its synchronous methods block until the server responds or times out."""

    is_shared = True

    def __init__(self, location: PostgresLocation, schema_name: str = "interbank") -> None:
        self.location = location
        self._schema = schema_name

    def __str__(self) -> str:
        return str(self.location)

    async def follow(self, node: str) -> PostgresFollower:
        return PostgresFollower(await self._connect_as(node), self._schema, node)

    async def open_gateway(self) -> GatewayStore:
        return cast("GatewayStore", await self._open(GATEWAY))

    async def open_bank(self, bank: str) -> BankStore:
        return cast("BankStore", await self._open(bank))

    def open_api(self) -> PostgresExecutor:
        return PostgresExecutor(self.location, self._schema)

    async def _open(self, node: str) -> Store:
        connection = await self._connect_as(node)
        try:
            follower, lease = PostgresFollower(connection, self._schema, node), await await_expiry(connection)
            # The first attempt may only evict a frozen holder.
            if store := await follower.take_lease(lease, "") or await follower.take_lease(lease, ""):
                return store
            raise in_use(connection)
        finally:
            await connection.close()

    async def _connect_as(self, node: str) -> Connection:
        connection = await Connection.open(self.location, self._schema, f"follower:{node}", FOLLOWER_TIMEOUT_S)
        try:
            await schema.prepare(connection, self._schema, node)
        except BaseException:
            await connection.close()
            raise
        return connection

    def check(self, node: str) -> list[str]:
        with self._connect() as connection:
            return block_on(schema.check(connection, node))

    def require_free_lease(self) -> None:
        with self._connect() as connection:
            if block_on(schema.exists(connection)):
                with suppress(CorruptDatabase):  # No replica can renew a damaged lease.
                    block_on(await_expiry(connection))

    def measure_replaced_schemas(self) -> dict[str, int]:
        with self._connect() as connection:
            return block_on(staging.measure_replaced(connection, self._schema))

    def exists(self) -> bool:
        with self._connect() as connection:
            return block_on(schema.exists(connection))

    def check_schema(self) -> None:
        with self._connect() as connection:
            block_on(schema.check_server(connection))
            block_on(schema.read_owner(connection))

    def check_pages(self) -> None:
        with self._connect() as connection:
            block_on(staging.scan_tables(connection))

    def has_payments(self) -> bool:
        with self._connect() as connection:
            owner, _ = block_on(schema.read_owner(connection, "bank"))
            return bool(owner and block_on(connection.value(_HAS_PAYMENTS)))

    def unknown_banks_with_payments(self, known: Collection[str]) -> list[str]:
        with self._connect() as connection:
            owner, _ = block_on(schema.read_owner(connection, GATEWAY))
            return block_on(unknown_banks(connection, known, paid=True)) if owner else []

    def read_users(self) -> list[User]:
        with self._connect() as connection:
            owner, _ = block_on(schema.read_owner(connection, GATEWAY))
            rows = block_on(tables.GATEWAY_TABLES["user_record"].select(connection, "")) if owner else []
        return list(current_users(rows))

    @contextmanager
    def read_gateway(
        self, after: ChainHead | None = None, *, is_index_new: bool = False
    ) -> Iterator[GatewayRecords]:
        with self._connect() as connection:
            yield block_on(gateway_records(connection, after, is_index_new=is_index_new))

    @contextmanager
    def read_bank(self, bank: str, after: ChainHead | None = None) -> Iterator[BankRecords]:
        with self._connect() as connection:
            yield block_on(bank_records(connection, bank, after))

    @contextmanager
    def staging(self) -> Iterator[Self]:
        name = f"{self._schema}_staging"
        drop = f"DROP SCHEMA IF EXISTS {name} CASCADE"
        with self._connect() as connection:
            block_on(staging.require_replaceable(connection))
        with self._connect() as connection:  # Damage ends the first connection.
            connection.timeout_s = schema.LONG_TIMEOUT_S
            if not block_on(connection.value("SELECT pg_try_advisory_lock(hashtext($1), 0)", name)):
                raise DatabaseInUse(f"another command is rebuilding {self}: wait until it has finished")
            block_on(connection.execute(drop, prepare=False))  # A command that was killed leaves it.
            try:
                yield type(self)(self.location, name)
            finally:
                with suppress(DatabaseError):
                    block_on(connection.execute(drop, prepare=False))

    def destroy(self) -> None:
        with self._connect() as connection:
            connection.timeout_s = schema.LONG_TIMEOUT_S
            block_on(connection.execute(f"DROP SCHEMA IF EXISTS {self._schema} CASCADE", prepare=False))

    def replace_with(self, staged: Self) -> str | None:
        with self._connect() as connection:
            renewals = block_on(staging.read_renewals(connection))
        with self._connect() as connection:
            kept = block_on(staging.replace_schema(connection, self._schema, staged._schema, renewals))
        return kept and f"the schema {kept} of {self}"

    @contextmanager
    def _connect(self) -> Iterator[Connection]:
        connection = block_on(Connection.open(self.location, self._schema, "command", 5))
        try:
            yield connection
        finally:
            block_on(connection.close())
