"""A compromised bank, with its own certificate and key: it stops no other node, and is believed only about itself.

Here is one case for each kind of answer that ends its stream. All such answers are in
tests/unit/gateway/test_owed.py
and tests/unit/runtime/test_bank_words.py.
"""

import asyncio
import json
from contextlib import asynccontextmanager

import grpc
import pytest

from interbank.names import PeerKind
from interbank.tls import dial, load_tls
from interbank.v1 import bank_pb2, bank_pb2_grpc, payment_pb2, registry_pb2, registry_pb2_grpc
from orchestrator.config.ports import reserve_port
from tests.integration.security.site import CODE, run_site
from tests.support.running_nodes import read_lines
from tests.support.watching import wait_until

pytestmark = pytest.mark.cluster
BANK = "AXIS"


@pytest.fixture
def site(tmp_path):
    """Run a cluster for one test, because what a bad bank leaves behind is permanent."""
    with run_site(tmp_path, "gateway", "HDFC", "ICICI") as site:
        yield site


def confirm(request):
    """Answer as a sound bank without customers."""
    response = bank_pb2.TransactResponse(acked_number=request.number)
    if request.snapshot_number:
        head = bank_pb2.ChainHead(number=1, last_sequence=1, hash=bytes(32))
        response.snapshot.CopyFrom(bank_pb2.BankSnapshot(number=request.snapshot_number, bank=BANK, head=head))
    return [response]


class BadBank(bank_pb2_grpc.BankServiceServicer):
    """Answers each message with any number of responses (``answer(request)``), and other calls as it is told."""

    def __init__(self, answer=confirm):
        self.answer = answer
        self.balances = bank_pb2.GetBalancesResponse()
        self.totals = bank_pb2.GetTotalsResponse(bank=BANK)

    async def CompareHeads(self, request, context):
        return bank_pb2.CompareHeadsResponse()

    async def GetBalances(self, request, context):
        return self.balances

    async def GetTotals(self, request, context):
        return self.totals

    async def Transact(self, request_iterator, context):
        yield bank_pb2.TransactResponse()
        async for request in request_iterator:
            for response in self.answer(request):
                yield response


@asynccontextmanager
async def serving(site, bank):
    """Serve as a bank of this cluster, and register it."""
    files = site.leaf(PeerKind.BANK, BANK)
    tls = load_tls(files, kind=PeerKind.BANK, name=BANK)
    server = grpc.aio.server()
    bank_pb2_grpc.add_BankServiceServicer_to_server(bank, server)
    port = reserve_port()
    credentials = grpc.ssl_server_credentials([(tls.key_pem, tls.certificate_pem)], tls.ca_pem, True)
    server.add_secure_port(f"localhost:{port}", credentials)
    await server.start()
    try:
        async with dial(site.nodes.addresses["gateway"], tls, site.peer("gateway")) as channel:
            request = registry_pb2.RegisterBankRequest(name=BANK, address=f"localhost:{port}")
            await registry_pb2_grpc.RegistryServiceStub(channel).RegisterBank(request, timeout=10)
        await asyncio.to_thread(wait_until, lambda: event(site, "bank_connected", BANK), "the gateway's line")
        yield
    finally:
        await server.stop(0)


def event(site, name, bank):
    lines = read_lines(site.nodes.folder / "gateway.log")
    return [line for line in lines if line["event"] == name and line.get("bank") == bank]


def is_alive(site):
    assert site.nodes.processes["gateway"].poll() is None, site.nodes.stderr("gateway")
    with site.nodes.client("alice") as alice:
        assert alice.pay("bob@HDFC", 1).outcome == payment_pb2.OUTCOME_COMMITTED
    return True


async def test_a_bank_that_gives_payers_no_outcome_is_reported_and_false_totals_end_its_stream(site):
    """Each payer is told to ask the operator, who would otherwise see no problem."""
    currencies = []

    def answer(request):
        [response] = confirm(request)
        asked = request.prepares
        if asked.payment_ids:
            response.votes.payment_ids.extend(asked.payment_ids)
            response.votes.payers.extend(asked.payers)
            response.votes.epochs.append(request.epoch)
            response.votes.kinds.append(bank_pb2.VOTE_KIND_COMMITTED)
            response.votes.reasons.append(payment_pb2.DECLINE_REASON_UNSPECIFIED)
        if request.snapshot_number:
            response.snapshot.totals.extend(
                bank_pb2.SnapshotTotals(currency=each, paid_in_minor=5) for each in currencies
            )
        return [response]

    def pay():
        with site.nodes.client("alice") as alice, pytest.raises(grpc.RpcError) as raised:
            alice.pay(f"bob@{BANK}", 1)
        return raised.value.code()

    async with serving(site, BadBank(answer)):
        assert await asyncio.to_thread(pay) is CODE.DATA_LOSS
        [said] = (await asyncio.to_thread(site.nodes.status, "gateway")).warnings
        assert said.startswith(f"{BANK} says it has committed payments on which the gateway has no decision (1)")
        currencies.append("of no country")
        await asyncio.to_thread(site.call, "OperatorService/CreateSnapshot", files=site.operator)
        await asyncio.to_thread(wait_until, lambda: event(site, "bank_unavailable", BANK), "the end of the line")
        assert await asyncio.to_thread(is_alive, site)


async def test_a_bank_that_keeps_changing_its_address_is_refused_and_leaves_few_lines(site):
    async with serving(site, BadBank()):
        codes = []
        for number in range(200):
            request = registry_pb2.RegisterBankRequest(name=BANK, address=f"localhost:{1 + number % 2}")
            files = site.leaf(PeerKind.BANK, BANK)
            end = await asyncio.to_thread(site.call, "RegistryService/RegisterBank", request, files=files)
            codes.append(end.code)
        # After a refusal the next call names the current address, and is no move.
        assert codes.count(CODE.RESOURCE_EXHAUSTED) > len(codes) / 4
        assert set(codes) == {CODE.OK, CODE.RESOURCE_EXHAUSTED}
        assert await asyncio.to_thread(is_alive, site)
    audited = map(json.loads, (site.nodes.folder / "audit.log").read_text().splitlines())
    assert (
        len([line for line in audited if line["action"] == "register" and f"/{BANK}" in line["certificate"]]) < 100
    )


async def test_a_bank_that_holds_on_to_the_gateways_old_certificate_is_named(site):
    """`certs rotate gateway --revoke` waits until no bank uses it, but one that stole its key always does."""

    class Clinging(BadBank):
        streams = 0

        async def Transact(self, request_iterator, context):
            self.streams += 1
            if self.streams > 1:
                await context.abort(CODE.UNAVAILABLE, "one is enough " * 200)
            async for response in super().Transact(request_iterator, context):
                yield response

    def warnings():
        return [said for said in site.nodes.status("gateway").warnings if f"certs revoke {BANK}`" in said]

    async with serving(site, Clinging()):
        site.authority.replace_leaf(site.authority.identity(PeerKind.GATEWAY), site.nodes.leafs["gateway"])
        await asyncio.to_thread(wait_until, warnings, "a warning")
        [said] = await asyncio.to_thread(warnings)
        assert said.startswith(f"{BANK} accepts no new connection (UNAVAILABLE: one is enough ")
        assert len(said) < 500, "`status` would cut off what to do"
        assert await asyncio.to_thread(is_alive, site)


async def test_a_bank_cannot_show_balances_or_totals_of_others(site):
    bank = BadBank()
    false = payment_pb2.Balance(account="alice@HDFC", posted_minor=1, available_minor=1, currency="INR")
    bank.balances.balances.append(false)
    bank.totals.bank = "HDFC"
    async with serving(site, bank):
        asked = await asyncio.to_thread(site.call, "PaymentService/GetBalance", metadata=site.as_user())
        shown = payment_pb2.GetBalanceResponse.FromString(asked.responses[0])
        assert sorted(each.account for each in shown.balances) == ["alice@HDFC", "alice@ICICI"]
        assert false not in shown.balances
        assert list(shown.unavailable_banks) == [BANK]
        totals = await asyncio.to_thread(site.nodes.totals)
        assert sorted(each.bank for each in totals.banks) == ["HDFC", "ICICI"]
        assert list(totals.unavailable_banks) == [BANK]
        request = payment_pb2.GetBalanceRequest(bank=BANK)
        one = await asyncio.to_thread(site.call, "PaymentService/GetBalance", request, metadata=site.as_user())
        assert one.code is CODE.UNAVAILABLE
