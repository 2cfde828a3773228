"""A running engine with its store, and banks that the tests control."""

import asyncio
from unittest.mock import Mock

from interbank.v1 import bank_pb2
from nodes.core.coordinator import Request
from nodes.core.models import Decision, Outcome, Reason, Vote, VoteKind
from nodes.core.users.banks import Bank
from nodes.wire.codec import votes_to_proto
from tests.support.gateway.administered import entry
from tests.support.gateway.engine import store_decisions
from tests.support.registry import seed_registry
from tests.support.timing import run_ready_tasks


class FakeConnection:
    """A bank that never votes, and answers queries with ``balances`` and ``transactions``."""

    is_distant = False
    address = "localhost:1"

    def __init__(self, name):
        self.name = name
        self.balances = []
        self.has_own_ledger = False
        self.transactions = []
        self.error = None
        self.asked = 0
        self.may_respond = asyncio.Event()
        self.may_respond.set()

    def disconnect(self, reason):
        pass

    def send(self, batch):
        pass

    async def get_balances(self, user):
        await self._respond()
        return bank_pb2.GetBalancesResponse(balances=self.balances, has_own_ledger=self.has_own_ledger)

    async def list_balances(self, after, limit):
        await self._respond()
        balances = bank_pb2.ListBalancesResponse(balances=self.balances).balances
        later = [balance for balance in balances if balance.account.partition("@")[0] > after]
        return bank_pb2.ListBalancesResponse(balances=later[:limit])

    async def get_transactions(self, payment_id):
        await self._respond()
        return bank_pb2.GetTransactionsResponse(transactions=self.transactions)

    async def _respond(self):
        self.asked += 1
        await self.may_respond.wait()
        if self.error:
            raise self.error


class GatewayParts:
    """What the services are built from. The epoch is 2, and HDFC, ICICI and SBI are connected."""

    def __init__(self, state, engine):
        self.state, self.store, self.coordinator, self.engine = state, state.store, state.coordinator, engine
        self.audit = Mock()
        self.banks = {name: FakeConnection(name) for name in ("HDFC", "ICICI", "SBI")}
        self.engine.banks.admit(self.banks.keys())
        for name, connection in self.banks.items():
            self.engine.banks.add(connection)
            self.engine.bank_connected(name, bank_pb2.TransactResponse())

    async def register(self, user, *banks):
        """Store a user with accounts at these banks."""
        declared = entry(user, accounts=dict.fromkeys(banks, 0))
        await seed_registry(self.store, [declared], map(Bank, self.banks), self.state.chain)

    async def record(self, payment, reason=Reason.NONE):
        """Store a decision of this epoch: a commit, or a decline for ``reason``."""
        self.coordinator.last_sequence += 1
        outcome = Outcome.DECLINED if reason else Outcome.COMMITTED
        decision = Decision(self.coordinator.last_sequence, 2, payment, outcome, reason, 5, 6)
        await store_decisions(self.store, [decision], self.state.chain)

    async def suspend_commit_of(self, payment):
        """Let both banks vote yes on a new payment, and return once the commit of its decision is suspended."""
        self.engine.begin([Request(payment, Mock())])
        self.store.may_commit.clear()
        votes = votes_to_proto([Vote(*payment.key, 2, VoteKind.YES, Reason.NONE)])
        for bank in payment.banks:
            self.engine.bank_responded(bank, bank_pb2.TransactResponse(votes=votes))
        await self.store.is_suspended.wait()

    async def after_commit(self, call):
        """Assert that ``call`` waits for the suspended commit, and return its result."""
        task = asyncio.create_task(call)
        await run_ready_tasks()
        assert not task.done()
        self.store.may_commit.set()
        return await task
