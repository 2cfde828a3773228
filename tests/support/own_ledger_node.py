"""A bank with its own ledger in the test's event loop, whose ledger can be made to fail."""

import asyncio
import copy
from contextlib import asynccontextmanager
from types import SimpleNamespace
from uuid import uuid4

import pytest

from interbank.deadlines import deadlines
from interbank.v1 import bank_pb2 as pb
from nodes.bank.batch import load_state
from nodes.bank.connector import LedgerClient
from nodes.bank.engine import BankEngine
from nodes.bank.reconciliation import new_generation, reconcile
from nodes.core.models import DecisionMessage, Kind, Prepare, Transaction, VoteKind
from nodes.storage import database_at
from nodes.wire.codec import decisions_to_proto, prepares_to_proto, votes_from_proto
from tests.support.memory_ledger import MemoryLedger
from tests.support.timing import until


class FaultyLedger(MemoryLedger):
    """``on_answers`` gets the answers to each call of ``transfer``, once they are final, and returns them."""

    on_answers = staticmethod(lambda answers: answers)

    def transfer(self, transfers):
        return self.on_answers(super().transfer(transfers))

    def backup(self):
        return copy.deepcopy((self.balances, self.answered, self.applied))

    def restore(self, backup):
        with self.lock:
            self.balances, self.answered, self.applied = backup


class Node:
    """The bank COOP, as its gateway sees it."""

    def __init__(self, engine):
        self.engine, self.votes, self.acked, self.sent = engine, {}, 0, 0

    @property
    def status(self):
        return self.engine.status.own_ledger

    def _receive(self, response):
        assert not response.contradictions
        self.acked = response.acked_number or self.acked
        self.votes |= {(*vote.key, vote.epoch): vote for vote in votes_from_proto(response.votes)}

    async def _send(self, **fields):
        self.sent += 1
        self.engine.receive(pb.TransactRequest(number=self.sent, **fields), self._receive)
        await until(lambda: self.acked == self.sent)

    async def begin(self, transaction, epoch=1):
        self.votes.pop((*transaction.key, epoch), None)
        await self._send(epoch=epoch, prepares=prepares_to_proto([Prepare(transaction, epoch)]))

    async def vote(self, transaction, epoch=1):
        await self.begin(transaction, epoch)
        await until(lambda: (*transaction.key, epoch) in self.votes)
        return self.votes[*transaction.key, epoch]

    async def decide(self, transaction, commit, epoch=1):
        await self._send(decisions=decisions_to_proto([DecisionMessage(*transaction.key, epoch, commit)]))

    async def pay(self, transaction):
        assert (await self.vote(transaction)).kind is VoteKind.YES
        await self.decide(transaction, True)
        await self.drain()
        return transaction

    async def drain(self):
        await self.engine.confirm_lease()
        await until(lambda: not self.status.outbox)

    async def reconcile(self, correct=False):
        response = await reconcile(self.engine, self.engine.ledger, correct=correct)
        assert not response.findings
        return {each.account: int(each.missing_minor) for each in response.differences}


@pytest.fixture
def ledger():
    return FaultyLedger(alice=100, bob=0)


@pytest.fixture
def start(tmp_path, ledger, monkeypatch):
    monkeypatch.setattr(deadlines, "ledger_queue_s", 3600)  # A slow machine must not turn a yes vote into a no.

    @asynccontextmanager
    async def start():
        state = await load_state(
            "COOP", await database_at(tmp_path / "COOP.db").open_bank("COOP"), new_generation()
        )
        engine = BankEngine(state, SimpleNamespace(has_consent=lambda _: True), pytest.fail, LedgerClient(ledger))
        running, ticking = asyncio.create_task(engine.run()), asyncio.create_task(engine.tick())
        try:
            yield Node(engine)
        finally:
            ticking.cancel()
            engine.stop()
            await running

    return start


@pytest.fixture
async def node(start):
    async with start() as node:
        yield node


def payment(amount_minor, payer="alice@COOP", payee="carol@SBI", kind=Kind.PAYMENT, **terms):
    return Transaction(uuid4().bytes, *payer.split("@"), *payee.split("@"), amount_minor, "INR", "", kind, **terms)


def authorization(amount_minor, **accounts):
    return payment(amount_minor, kind=Kind.AUTHORIZATION, expires_at_us=2**60, duration_s=60, **accounts)


def balances(ledger):
    return {name: minor for name, minor in ledger.balances.items() if minor}
