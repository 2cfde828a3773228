"""A compromised bank, with its own certificate and key, stops no other node and is trusted only about itself."""

import asyncio
from contextlib import asynccontextmanager

import grpc
import pytest

from interbank.names import PeerKind
from interbank.tls import dial, load_tls
from interbank.v1 import admin_pb2, bank_pb2, bank_pb2_grpc, payment_pb2, registry_pb2, registry_pb2_grpc
from nodes.core.models import Reason, Vote, VoteKind
from nodes.core.roles import Role
from nodes.core.users.banks import Bank
from nodes.rpc.clock_service import describe_time
from nodes.wire.codec import prepares_from_proto, votes_to_proto
from orchestrator.config.ports import reserve_port
from tests.integration.security.target import CODE, run_target
from tests.support.logs import read_lines
from tests.support.prepares import acknowledge
from tests.support.registry import cached_hash
from tests.support.statuses import warning_codes
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]
BANK = "AXIS"


@pytest.fixture
def target(tmp_path):
    """Run a cluster for one test, because what a compromised bank leaves behind is permanent."""
    with run_target(tmp_path, "gateway", "HDFC", "ICICI") as target:
        del target.nodes.banks["SBI"]
        target.nodes.banks[BANK] = Bank(BANK)
        target.nodes.apply()
        yield target


class CompromisedBank(bank_pb2_grpc.BankServiceServicer):
    """Sends ``respond(request)`` for each message, and its attributes for other calls."""

    def __init__(self, respond=acknowledge):
        self.respond = respond
        self.balances = bank_pb2.GetBalancesResponse()
        self.totals = bank_pb2.GetTotalsResponse(bank=BANK)

    async def CompareHeads(self, request, context):
        return bank_pb2.CompareHeadsResponse(time=describe_time())

    async def GetBalances(self, request, context):
        return self.balances

    async def GetTotals(self, request, context):
        return self.totals

    async def Transact(self, request_iterator, context):
        yield bank_pb2.TransactResponse()
        async for request in request_iterator:
            for response in self.respond(request):
                yield response


@asynccontextmanager
async def serving(target, bank):
    """Serve as a bank of this cluster, and register it."""
    files = target.leaf(PeerKind.BANK, BANK)
    tls = load_tls(files, kind=PeerKind.BANK, name=BANK)
    server = grpc.aio.server()
    bank_pb2_grpc.add_BankServiceServicer_to_server(bank, server)
    port = reserve_port()
    credentials = grpc.ssl_server_credentials([(tls.key_pem, tls.certificate_pem)], tls.ca_pem, True)
    server.add_secure_port(f"localhost:{port}", credentials)
    await server.start()
    try:
        async with dial(target.nodes.addresses["gateway"], tls, target.peer("gateway")) as channel:
            request = registry_pb2.RegisterBankRequest(name=BANK, address=f"localhost:{port}")
            await registry_pb2_grpc.RegistryServiceStub(channel).RegisterBank(request, timeout=10)
        await asyncio.to_thread(wait_until, lambda: event(target, "bank_connected", BANK), "the gateway's stream")
        yield
    finally:
        await server.stop(0)


def event(target, name, bank):
    lines = read_lines(target.nodes.folder / "gateway.log")
    return [line for line in lines if line["event"] == name and line.get("bank") == bank]


def is_alive(target):
    assert target.nodes.processes["gateway"].poll() is None, target.nodes.stderr("gateway")
    with target.nodes.client("alice") as alice:
        assert alice.pay("bob@HDFC", 1).outcome == payment_pb2.OUTCOME_COMMITTED
    return True


async def test_a_bank_that_gives_payers_no_outcome_is_reported_and_false_totals_end_its_stream(target):
    """Each payer is told to ask the operator, who would otherwise see no problem."""
    currencies = []

    def respond(request):
        [response] = acknowledge(request)
        prepares = prepares_from_proto(request.prepares, request.epoch)
        votes = [Vote(*asked.transaction.key, asked.epoch, VoteKind.COMMITTED, Reason.NONE) for asked in prepares]
        response.votes.CopyFrom(votes_to_proto(votes))
        if request.snapshot_number:
            response.snapshot.totals.extend(
                bank_pb2.SnapshotTotals(currency=each, paid_in_minor=5) for each in currencies
            )
        return [response]

    def pay():
        target.nodes.change_user("bob", accounts=[{"bank": BANK}])
        with target.nodes.client("alice") as alice, pytest.raises(grpc.RpcError) as raised:
            alice.pay(f"bob@{BANK}", 1)
        return raised.value.code()

    async with serving(target, CompromisedBank(respond)):
        assert await asyncio.to_thread(pay) is CODE.DATA_LOSS
        status = await asyncio.to_thread(target.nodes.status, "gateway")
        assert warning_codes(status) == [f"decisions_missing {BANK}"]
        currencies.append("of no country")
        await asyncio.to_thread(target.call, "OperatorService/CreateSnapshot", files=target.operator)
        await asyncio.to_thread(
            wait_until, lambda: event(target, "bank_unavailable", BANK), "the end of the stream"
        )
        assert await asyncio.to_thread(is_alive, target)


async def test_a_bank_cannot_show_balances_or_totals_of_others(target):
    bank = CompromisedBank()
    false = payment_pb2.Balance(account="alice@HDFC", posted_minor=1, available_minor=1, currency="INR")
    bank.balances.balances.append(false)
    bank.totals.bank = "HDFC"
    target.nodes.change_user("alice", accounts=[{"bank": BANK}])
    async with serving(target, bank):
        requested = await asyncio.to_thread(target.call, "PaymentService/GetBalance", metadata=target.as_user())
        shown = payment_pb2.GetBalanceResponse.FromString(requested.responses[0])
        assert sorted(each.account for each in shown.balances) == ["alice@HDFC", "alice@ICICI"]
        assert false not in shown.balances
        assert list(shown.unavailable_banks) == [BANK]
        totals = await asyncio.to_thread(target.nodes.totals)
        assert sorted(each.bank for each in totals.banks) == ["HDFC", "ICICI"]
        assert list(totals.unavailable_banks) == [BANK]
        request = payment_pb2.GetBalanceRequest(bank=BANK)
        one = await asyncio.to_thread(target.call, "PaymentService/GetBalance", request, metadata=target.as_user())
        assert one.code is CODE.UNAVAILABLE


class InventingBank(CompromisedBank):
    """Claims an account for every name that it is asked about, and notes the name."""

    def __init__(self):
        super().__init__()
        self.names = []

    async def GetBalances(self, request, context):
        self.names.append(request.user)
        return bank_pb2.GetBalancesResponse(balances=[{"account": f"{request.user}@{BANK}", "currency": "INR"}])

    async def ListBalances(self, request, context):
        return bank_pb2.ListBalancesResponse()


async def test_a_bank_that_invents_accounts_blocks_no_new_user_and_learns_no_name(target):
    def add_user():
        fields = {"role": Role.CUSTOMER, "password_hash": cached_hash("x"), "actor": "priya", "reason": "why"}
        with target.nodes.admin() as admin:
            admin.call(admin_pb2.AddUserRequest(name="frank", accounts=[{"bank": "HDFC"}], **fields))

    async with serving(target, bank := InventingBank()):
        await asyncio.to_thread(add_user)
        requested = await asyncio.to_thread(target.call, "PaymentService/GetBalance", metadata=target.as_user())
    shown = payment_pb2.GetBalanceResponse.FromString(requested.responses[0])
    assert sorted(balance.account for balance in shown.balances) == ["alice@HDFC", "alice@ICICI"]
    assert not bank.names
