"""What users are shown: only their own payments, with a limit on the pages that they have not read yet."""

import asyncio
from types import SimpleNamespace
from uuid import UUID

import grpc
import pytest

from interbank.v1 import bank_pb2
from interbank.v1 import payment_pb2 as pb
from nodes.core.coordinator import Coordinator
from nodes.core.models import Decision, Outcome, Payment, Reason
from nodes.gateway.api.payments import PaymentService
from nodes.gateway.engine import PaymentEngine
from nodes.rpc.context import set_caller
from nodes.rpc.errors import RpcError
from tests.support.memory_stores import make_gateway_store
from tests.unit.gateway.callers import ALICE

CODE = grpc.StatusCode


def payment(number, payer, payee):
    return Payment(UUID(int=number).bytes, payer, "ICICI", payee, "HDFC", 1, "INR", "")


@pytest.fixture
async def service():
    """Serve alice, who paid bob and carol; dave paid her once, and failed to once."""
    store = make_gateway_store()
    paid = (
        payment(1, "alice", "bob"),
        payment(2, "bob", "carol"),
        payment(3, "alice", "carol"),
        payment(4, "dave", "alice"),
    )
    ended = Outcome.COMMITTED, Reason.NONE, 5, 6
    declined = Decision(5, 1, payment(5, "dave", "alice"), Outcome.DECLINED, Reason.INSUFFICIENT_FUNDS, 5, 6)
    store.commit([*(Decision(number, 1, each, *ended) for number, each in enumerate(paid, 1)), declined], [], 0)
    coordinator = Coordinator(epoch=2, last_sequence=5, timeout_ms=1000)
    loop = PaymentEngine(coordinator, store, record=lambda _: None, report=lambda _: None)
    running = asyncio.create_task(loop.run())
    set_caller(ALICE)
    yield PaymentService(None, loop, store, SimpleNamespace(pay=lambda *_: None))
    running.cancel()


async def code_of(call):
    with pytest.raises(RpcError) as refused:
        await call
    return refused.value.code


class Call:
    """A call whose response is being sent until `end`."""

    def __init__(self):
        self._callbacks = []

    def add_done_callback(self, callback):
        self._callbacks.append(callback)

    def end(self):
        for callback in self._callbacks:
            callback(self)


async def test_a_bank_that_does_not_answer_delays_no_balance_at_others(service):
    balance = pb.Balance(account="alice@HDFC")
    answer = pb.GetBalanceResponse(balances=[balance])
    mute = SimpleNamespace(name="AXIS", balances=lambda _: asyncio.Event().wait())
    sound = SimpleNamespace(name="HDFC", balances=lambda _: asyncio.sleep(0, answer))
    service._loop.connections.update({each.name: each for each in (mute, sound)})
    waiting = [
        asyncio.create_task(service.GetBalance(pb.GetBalanceRequest(bank=bank), Call()))
        for bank in ("AXIS", "") * 20
    ]
    await asyncio.sleep(0)
    async with asyncio.timeout(10):
        found = await service.GetBalance(pb.GetBalanceRequest(bank="HDFC"), Call())
    assert list(found.balances) == [balance]
    for each in waiting:
        each.cancel()


async def test_a_page_token_must_be_a_payment_of_the_users_own(service):
    call = Call()
    first = await service.ListPayments(pb.ListPaymentsRequest(page_size=1), call)
    call.end()
    rest = await service.ListPayments(pb.ListPaymentsRequest(page_token=first.next_page_token), Call())
    ids = [UUID(each.payment_id).int for page in (first, rest) for each in page.payments]
    assert (ids, rest.next_page_token) == ([4, 3, 1], "")
    with pytest.raises(RpcError, match="page_token"):
        await service.ListPayments(pb.ListPaymentsRequest(page_token=f"bob/{UUID(int=2)}"), Call())


async def test_a_request_for_anothers_payment_never_shows_ones_own_with_the_same_id(service):
    in_flight = payment(4, "alice", "carol")
    service._loop.coordinator.in_flight[in_flight.key] = SimpleNamespace(payment=in_flight, created_at_us=5)
    request = pb.GetPaymentRequest(payment_id=str(UUID(int=4)))
    assert (await service.GetPayment(request, None)).payment.outcome == pb.OUTCOME_PENDING
    request.payer = "dave"
    assert (await service.GetPayment(request, None)).payment.payer_account == "dave@ICICI"


async def test_a_payee_does_not_learn_of_declined_payments(service):
    request = pb.GetPaymentRequest(payment_id=str(UUID(int=5)))
    assert await code_of(service.GetPayment(request, None)) is CODE.NOT_FOUND
    shown = (await service.ListPayments(pb.ListPaymentsRequest(), Call())).payments
    assert [UUID(each.payment_id).int for each in shown] == [4, 3, 1]


async def test_a_contradicted_payment_is_not_reported_as_missing(service):
    """The user would take that as permission to pay again."""
    request = pb.GetPaymentRequest(payment_id=str(UUID(int=7)))
    assert (await code_of(service.GetPayment(request, None))) is CODE.NOT_FOUND
    service._loop.coordinator.contradicted[payment(7, "alice", "bob").key] = "HDFC"
    assert (await code_of(service.GetPayment(request, None))) is CODE.DATA_LOSS


async def test_a_payment_is_not_reported_as_missing_while_the_records_may_be_an_old_copy(service):
    """The user would take that as permission to pay again."""
    heads, request = service._loop.divergence, pb.GetPaymentRequest(payment_id=str(UUID(int=7)))
    service._loop.allow_banks(["AXIS"])
    assert await code_of(service.GetPayment(request, None)) is CODE.UNAVAILABLE
    accuses = bank_pb2.CompareHeadsResponse(peer_checkpoint=bank_pb2.ChainHead(number=9, hash=b"h" * 32))
    for answer, code in ((accuses, CODE.UNAVAILABLE), (bank_pb2.CompareHeadsResponse(), CODE.NOT_FOUND)):
        heads.check("AXIS", heads.challenge("AXIS"), answer)
        assert await code_of(service.GetPayment(request, None)) is code


async def test_a_bank_that_has_not_registered_yet_is_away_rather_than_unknown(service):
    service._loop.allow_banks(["AXIS"])
    assert (await service.GetBalance(pb.GetBalanceRequest(), None)).unavailable_banks == ["AXIS"]
    assert await code_of(service.GetBalance(pb.GetBalanceRequest(bank="AXIS"), None)) is CODE.UNAVAILABLE
    assert await code_of(service.GetBalance(pb.GetBalanceRequest(bank="YES"), None)) is CODE.NOT_FOUND
    assert await code_of(service.Pay(within("AXIS"), None)) is CODE.UNAVAILABLE
    assert await code_of(service.Pay(within("YES"), None)) is CODE.NOT_FOUND


def within(bank):
    accounts = {"payer_account": f"alice@{bank}", "payee_account": f"bob@{bank}"}
    return pb.PayRequest(payment_id=str(UUID(int=2**127)), amount_minor=5, currency="INR", **accounts)
