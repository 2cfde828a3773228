"""Three banks with real ledgers, who call a gateway without a network, directly or through their commands."""

import asyncio
import json
from contextlib import nullcontext
from uuid import uuid4

import pytest
from click.testing import CliRunner

from interbank.names import Identity, PeerKind
from interbank.v1 import member_bank_pb2 as pb
from interbank.v1 import settlement_pb2
from nodes.common.clock import clock
from nodes.common.local_time import set_zone
from nodes.core.models import BY_OPERATOR, Consent, Kind, Transaction
from nodes.core.users.banks import Bank
from nodes.gateway.services.bank_desk.service import MemberBankService
from nodes.gateway.services.settlement.service import SettlementService
from nodes.rpc.calls import find_method
from nodes.rpc.context import Caller, set_caller
from orchestrator.cli.bank.group import bank as bank_group
from tests.support.fake_admin import FakeAdmin
from tests.support.gateway.engine import OPERATOR
from tests.support.gateway.funding import LedgerConnection
from tests.support.registry import banks_request

BANKS = {name: Bank(name) for name in ("HDFC", "ICICI", "SBI")}


class Scheme:
    """alice and bob each have 1,000 at each of three banks."""

    def __init__(self, gateway, monkeypatch, ledgers):
        self.gateway, self._monkeypatch, self._ledgers = gateway, monkeypatch, ledgers

    async def connect(self):
        gateway = self.gateway
        for ledger in self._ledgers:
            await ledger.connect(gateway)
        self._service = MemberBankService(gateway.engine, gateway.audit, gateway.access, gateway.submitter)
        self._settlement = SettlementService(gateway.engine, gateway.audit, gateway.submitter)

    async def restart(self):
        await self.gateway.start()
        await self.connect()

    async def submit(self, transaction):
        await self.gateway.engine.pay(transaction, Consent("", b"", clock.now_us()))
        return transaction

    async def pay(self, payer, payee, amount_minor, memo="", kind=Kind.PAYMENT):
        accounts = *payer.split("@"), *payee.split("@")
        return await self.submit(Transaction(uuid4().bytes, *accounts, amount_minor, "INR", memo, kind))

    async def reverse(self, payment):
        accounts = payment.payee, payment.payee_bank, payment.payer, payment.payer_bank
        terms = payment.amount_minor, "INR", "suspected of fraud", Kind.REFUND, payment.key, BY_OPERATOR
        return await self.submit(Transaction(uuid4().bytes, *accounts, *terms, actor="eve"))

    async def declare(self, name, **settings):
        await self.gateway.call("ApplyBanks", banks_request(BANKS | {name: Bank(name, **settings)}))

    async def operate(self, request):
        """Call the settlement service with the operator's certificate."""
        set_caller(OPERATOR)
        return await getattr(self._settlement, find_method(type(request)).name)(request, None)

    async def close(self, number):
        await self.operate(settlement_pb2.CloseWindowRequest(number=number, actor="eve"))

    async def settle(self, number):
        request = settlement_pb2.SettleWindowRequest(number=number, actor="eve", reference="wire")
        assert not (await self.operate(request)).remaining

    async def call(self, bank, request):
        set_caller(Caller(Identity("payments.local", PeerKind.BANK, bank), "thumbprint", None))
        return await getattr(self._service, find_method(type(request)).name)(request, None)

    async def listed(self, bank, **filters):
        page = await self.call(bank, pb.ListBankPaymentsRequest(**filters))
        return [payment.transaction_id for payment in page.payments]

    async def run(self, bank, *arguments, exit_code=0):
        """Return the output of a subcommand of `cluster bank`."""
        loop, client = asyncio.get_running_loop(), FakeAdmin()
        client.call = lambda request, _=None: asyncio.run_coroutine_threadsafe(
            self.call(bank, request), loop
        ).result()
        for module in ("confirm", "payments"):
            self._monkeypatch.setattr(f"orchestrator.cli.bank.{module}.connect", lambda **_: nullcontext(client))
        result = await asyncio.to_thread(CliRunner().invoke, bank_group, arguments, catch_exceptions=False)
        assert result.exit_code == exit_code, result.output
        return result.stdout

    async def items(self, bank, *arguments):
        return json.loads(await self.run(bank, "payments", *arguments, "-o", "json"))["items"]


@pytest.fixture
async def scheme(administered, tmp_path, monkeypatch):
    await administered.start()
    await administered.apply([], BANKS)
    for name in ("alice", "bob"):
        await administered.add(name, accounts=[{"bank": bank} for bank in BANKS])
    scheme = Scheme(administered, monkeypatch, [LedgerConnection(name, tmp_path) for name in BANKS])
    await scheme.connect()
    yield scheme
    set_zone(None)
