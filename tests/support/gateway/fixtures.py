"""The gateway's store, whose commits a test can suspend, and a gateway on that store."""

import asyncio

import pytest

from tests.support.gateway.administered import Administered, hash_cheaply
from tests.support.templates import open_from_template


class SuspendingStore:
    """A store whose commits wait while ``may_commit`` is clear. ``is_suspended`` is set meanwhile."""

    def __init__(self, store):
        self._store = store
        self.may_commit, self.is_suspended = asyncio.Event(), asyncio.Event()
        self.may_commit.set()
        self.is_closed = False

    def __getattr__(self, name):
        return getattr(self._store, name)

    async def commit(self, changes):
        await self._wait()
        await self._store.commit(changes)

    async def _wait(self):
        self.is_suspended.set()
        await self.may_commit.wait()
        self.is_suspended.clear()

    async def close(self):
        if not self.is_closed:
            self.is_closed = True
            await self._store.close()


@pytest.fixture
async def open_store(tmp_path):
    """Return a function that opens a store by its name. All are closed after the test."""
    stores = []

    async def open_store(name="gateway"):
        stores.append(SuspendingStore(await open_from_template(tmp_path / f"{name}.db")))
        return stores[-1]

    yield open_store
    for store in stores:
        await store.close()


@pytest.fixture
async def store(open_store):
    return await open_store()


@pytest.fixture
async def administered(store, monkeypatch):
    """Return a gateway that has not been started, and accepts cheap password hashes."""
    monkeypatch.setattr("nodes.gateway.services.users.codec.validate_password_hash", lambda _: None)
    monkeypatch.setattr("nodes.gateway.auth.passwords.hash_password", hash_cheaply)
    gateway = Administered(store)
    yield gateway
    await gateway.close()
