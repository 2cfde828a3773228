"""The gateway's store, whose commits a test can suspend, and the gateways that tests build on the store."""

import asyncio
import time

import pytest

from interbank.v1 import bank_pb2
from nodes.common.tasks import cancel_all
from nodes.gateway.banks.handshake import Challenge
from nodes.gateway.batch import begin_epoch
from tests.support.fake_provider import fake_provider
from tests.support.gateway.calling import Services
from tests.support.gateway.engine import make_engine, settle
from tests.support.gateway.enrolling import Enrolling
from tests.support.gateway.fixtures import administered as administered
from tests.support.gateway.fixtures import open_store as open_store
from tests.support.gateway.fixtures import store as store
from tests.support.gateway.parts import GatewayParts


@pytest.fixture
async def state(store):
    """Return a gateway in its first epoch, whose payments do not time out."""
    return await begin_epoch(store, timeout_ms=600_000)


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


@pytest.fixture
async def services(enrolling):
    return await Services(enrolling).start()
