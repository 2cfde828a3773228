"""A database with another schema version is refused with a clear message, and is not modified."""

import shutil
from functools import partial

import pytest

from nodes.storage.sqlite import bank, gateway
from nodes.storage.sqlite.database import SchemaVersionError

STORES = {
    "gateway": (gateway.GatewayStore.open, gateway.SCHEMA_VERSION),
    "bank": (partial(bank.BankStore.open, bank="HDFC"), bank.SCHEMA_VERSION),
}


def contents(folder):
    return {path.name: path.read_bytes() for path in folder.iterdir()}


@pytest.mark.parametrize("was_killed", [False, True], ids=["stopped", "killed, with a WAL"])
@pytest.mark.parametrize("offset", [-1, 1], ids=["older", "newer"])
@pytest.mark.parametrize(("open_store", "version"), STORES.values(), ids=STORES)
def test_another_schema_version_is_refused_and_left_untouched(tmp_path, open_store, version, offset, was_killed):
    live, copy = tmp_path / "live", tmp_path / "copy"
    store = open_store(live / "node.db")
    store._connection.pragma("user_version", version + offset)
    store._connection.wal_checkpoint()
    store._connection.execute("CREATE TABLE only_in_the_wal (value)")
    if not was_killed:
        store.close()
    shutil.copytree(live, copy)
    store.close()
    before = contents(copy)
    with pytest.raises(SchemaVersionError, match=rf"node\.db .*\b{version + offset}\b.*\b{version}\b"):
        open_store(copy / "node.db")
    assert contents(copy) == before
