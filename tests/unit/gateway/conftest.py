"""The gateway's store, whose commits a test can suspend, and the gateways that tests build on the store."""

import asyncio
import time

import pytest

from interbank.v1 import bank_pb2
from nodes.common.tasks import cancel_all
from nodes.gateway.banks.handshake import Challenge
from nodes.gateway.batch import begin_epoch
from nodes.storage import database_at
from tests.support.fake_provider import fake_provider
from tests.unit.gateway.administered import Administered
from tests.unit.gateway.enrolling import Enrolling
from tests.unit.gateway.parts import GatewayParts
from tests.unit.gateway.support import make_engine, settle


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
        stores.append(SuspendingStore(await database_at(tmp_path / f"{name}.db").open_gateway()))
        return stores[-1]

    yield open_store
    for store in stores:
        await store.close()


@pytest.fixture
async def store(open_store):
    return await open_store()


@pytest.fixture
async def state(store):
    """Return a gateway in its first epoch, whose payments do not time out."""
    return await begin_epoch(store, timeout_ms=600_000)


@pytest.fixture
async def administered(store, monkeypatch):
    """Return a gateway that has not been started, and accepts cheap password hashes."""
    monkeypatch.setattr("nodes.gateway.codecs.admin.validate_password_hash", lambda _: None)
    gateway = Administered(store)
    yield gateway
    await gateway.close()


@pytest.fixture
async def enrolling(administered, monkeypatch, tmp_path):
    # Loading the public certificate authorities takes longer than most of these tests.
    monkeypatch.delenv("SSL_CERT_FILE", raising=False)
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path))
    administered.clock.now_s = time.time()
    with fake_provider() as provider:
        gateway = Enrolling(administered, provider)
        await gateway.start()
        yield gateway


@pytest.fixture
async def gateway(store):
    await store.begin_epoch()
    state = await begin_epoch(store, timeout_ms=600_000)
    parts = GatewayParts(state, await make_engine(state, report=pytest.fail))
    for name in parts.banks:
        await parts.engine.divergence.check(state, name, Challenge(None, None), bank_pb2.CompareHeadsResponse())
    running = asyncio.create_task(parts.engine.run())
    await settle(parts.engine)
    yield parts
    await cancel_all(running)
