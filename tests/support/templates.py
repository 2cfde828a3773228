"""Empty databases to copy, because running the migrations takes longer than most unit tests do."""

from contextlib import nullcontext
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

from nodes.storage import database_at
from nodes.storage.interface import BankStore, Database, GatewayStore
from nodes.storage.sqlite.database import create_private, open_database, wal_path
from nodes.storage.sqlite.schema import Schema


def from_template(path: Path, schema: Schema) -> Database:
    """Return the database at ``path``. A missing file is created as a copy of an empty, migrated database."""
    if not path.exists() and not wal_path(path).exists():
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        create_private(path)
        path.write_bytes(_make_template(schema))
    return database_at(path)


async def open_from_template(path: Path, bank: str = "") -> GatewayStore | BankStore:
    """Open the gateway's store, or a bank's, as in `from_template`. A new copy is not searched for damage."""
    schema, is_new = "bank" if bank else "gateway", not path.exists()  # noqa: ASYNC240
    database = from_template(path, schema)
    with patch(f"nodes.storage.sqlite.{schema}.quick_check", lambda *_: []) if is_new else nullcontext():
        return await (database.open_bank(bank) if bank else database.open_gateway())


@cache
def _make_template(schema: Schema) -> bytes:
    with TemporaryDirectory() as folder:
        open_database(path := Path(folder, "template.db"), schema).close()
        return path.read_bytes()
