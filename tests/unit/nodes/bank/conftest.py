"""The bank HDFC, where alice and bob have 100 each."""

import asyncio

import pytest

from nodes.bank.consent import TokenVerifier
from nodes.bank.engine import BankEngine
from tests.support.banks import open_bank


@pytest.fixture
async def state(tmp_path):
    return await open_bank(tmp_path, alice=100, bob=100)


@pytest.fixture
async def engine(state):
    engine = BankEngine(state, TokenVerifier("payments.test"), report=pytest.fail)
    running = asyncio.create_task(engine.run())
    yield engine
    engine.stop()
    await running
