"""A running engine with an in-memory store, and banks that the tests control."""

import asyncio
from unittest.mock import Mock

import pytest

from interbank.v1 import bank_pb2
from nodes.common.tasks import cancel_all
from nodes.core.coordinator import Coordinator
from nodes.core.models import Decision, Outcome, Reason
from nodes.gateway.banks.handshake import Challenge
from nodes.gateway.engine import PaymentEngine
from tests.support.databases import make_gateway_store


class FakeConnection:
    """A bank that never votes, and answers queries with ``balances`` and ``transactions``."""

    def __init__(self, name):
        self.name = name
        self.balances = []
        self.transactions = []
        self.error = None
        self.may_respond = asyncio.Event()
        self.may_respond.set()

    def send(self, batch):
        pass

    async def get_balances(self, user):
        await self._respond()
        return bank_pb2.GetBalancesResponse(balances=self.balances)

    async def get_transactions(self, payment_id):
        await self._respond()
        return bank_pb2.GetTransactionsResponse(transactions=self.transactions)

    async def _respond(self):
        await self.may_respond.wait()
        if self.error:
            raise self.error


class GatewayParts:
    """What the services are built from. The epoch is 2, and HDFC, ICICI and SBI are connected."""

    def __init__(self):
        self.store = make_gateway_store()
        self.audit = Mock()
        self.coordinator = Coordinator(epoch=2, last_sequence=0, timeout_ms=600_000)
        self.engine = PaymentEngine(self.coordinator, self.store, record=list, report=pytest.fail)
        self.banks = {name: FakeConnection(name) for name in ("HDFC", "ICICI", "SBI")}
        self.engine.allow_banks(self.banks)
        for name, connection in self.banks.items():
            self.engine.add_bank(connection)
            self.engine.divergence.check(name, Challenge(None, None), bank_pb2.CompareHeadsResponse())
            self.engine.bank_connected(name, bank_pb2.TransactResponse())

    def record(self, payment, reason=Reason.NONE):
        """Store a decision of this epoch: a commit, or a decline for ``reason``."""
        self.coordinator.last_sequence += 1
        outcome = Outcome.DECLINED if reason else Outcome.COMMITTED
        self.store.commit([Decision(self.coordinator.last_sequence, 2, payment, outcome, reason, 5, 6)], [], 0)


@pytest.fixture
async def gateway():
    parts = GatewayParts()
    running = asyncio.create_task(parts.engine.run())
    await parts.engine.catch_up()
    yield parts
    await cancel_all(running)
