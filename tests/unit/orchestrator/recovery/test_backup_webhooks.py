"""The API's store is backed up, restored and migrated with the nodes' databases."""

import asyncio
from contextlib import aclosing

import pytest

from nodes.storage.webhooks import WebhookStore
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import MANIFEST
from orchestrator.recovery import backup as backup_module
from tests.support.migration import CONFIG
from tests.support.migration import database as database
from tests.support.migration import folder as folder
from tests.support.migration import migrate as migrate
from tests.support.webhook_records import OTHER, SHOP, attempt, delivery

pytestmark = pytest.mark.slow


API = "api:\n  address: localhost:9004\n"


def at_store(folder, call):
    async def run():
        async with aclosing(WebhookStore(load_config(folder.config).database("api"))) as store:
            return await call(store)

    return asyncio.run(run())


async def fill(store):
    await store.add_endpoint(SHOP)
    await store.enqueue(SHOP.id, [delivery(1)], "c1")
    await store.record([attempt(1, next_at=30.0)])


async def read(store):
    return await store.endpoints(), await store.pending(SHOP.id, 9), await store.attempts("alice", 9)


@pytest.fixture
def contents(folder):
    """Switch the API on, on SQLite, and return what its store has."""
    folder.config.write_text(CONFIG + API)
    at_store(folder, fill)
    return at_store(folder, read)


@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
def test_a_restore_brings_back_the_webhooks_of_the_backup_or_none(folder, contents, run, request, kind):
    if kind == "postgres":
        assert request.getfixturevalue("migrate")("api").code == 0
        assert not folder.database("api").exists()
    assert run("backup", "saved").code == 0
    [saved] = folder.root.glob("saved/state/api.db*")
    assert saved.stat().st_mode & 0o777 == 0o600
    at_store(folder, lambda store: store.delete_endpoint(SHOP.id))
    at_store(folder, lambda store: store.add_endpoint(OTHER))
    assert "since then must do so again" in run("restore", "--yes", "saved", "--uncertain-access=keep").stderr
    assert at_store(folder, read) == contents
    saved.unlink()
    (folder.root / "saved" / MANIFEST).unlink()
    assert run("restore", "--yes", "saved", "--unauthenticated", "--uncertain-access=keep").code == 0
    assert at_store(folder, read) == ([], [], [])


@pytest.mark.usefixtures("contents")
def test_no_cursor_in_a_backup_is_ahead_of_the_gateways_snapshot(folder, run, monkeypatch):
    def advance_and_read(*arguments, read=backup_module.read_stopped, **options):
        at_store(folder, lambda store: store.enqueue(SHOP.id, [], "ahead"))
        return read(*arguments, **options)

    monkeypatch.setattr(backup_module, "read_stopped", advance_and_read)
    assert (run("backup", "saved").code, run("restore", "--yes", "saved", "--uncertain-access=keep").code) == (
        0,
        0,
    )
    assert at_store(folder, lambda store: store.endpoint(SHOP.id)).cursor == "c1"


def test_a_backup_with_a_damaged_store_is_not_restored(folder, contents, run):
    run("backup", "saved")
    saved = folder.root / "saved/state/api.db"
    saved.write_bytes(saved.read_bytes()[:8192].ljust(saved.stat().st_size, b"x"))
    assert (
        "api.db was changed after the backup" in run("restore", "--yes", "saved", "--uncertain-access=keep").stderr
    )
    (folder.root / "saved" / MANIFEST).unlink()  # As in a copy of a stopped cluster.
    assert (
        "api.db is corrupt"
        in run("restore", "--yes", "saved", "--unauthenticated", "--uncertain-access=keep").stderr
    )
    assert at_store(folder, read) == contents


@pytest.mark.usefixtures("contents")
def test_up_refuses_an_empty_database_in_place_of_the_file(folder, database, run):
    folder.config.write_text(f"{CONFIG}{API}  database: {database.url}\n")
    assert "`cluster recover`" in run("up").stderr
