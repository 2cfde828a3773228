"""The clients' service: users see only their own data, and streams have flow control."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock
from uuid import UUID, uuid4

import grpc
import pytest

from interbank.names import transaction_id_from_key
from interbank.v1 import bank_pb2
from interbank.v1 import payment_pb2 as pb
from interbank.v1.account_pb2 import ListAccountsRequest
from nodes.core.coordinator import Decided, Overloaded, Request
from nodes.core.follow_ons import refund_of
from nodes.core.history.hash_chain import ChainHead
from nodes.core.models import Decision, Outcome, Reason, Transaction
from nodes.gateway.banks.handshake import Challenge
from nodes.gateway.services.accounts.service import AccountService
from nodes.gateway.services.payments import service as payments
from nodes.gateway.services.payments.lookup import find_original, parse_id
from nodes.gateway.services.payments.service import PAYMENTS_PER_MESSAGE_MAX, PaymentService
from nodes.rpc.context import set_caller
from nodes.rpc.errors import (
    DataLoss,
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    ResourceExhausted,
    Unauthenticated,
    Unavailable,
)
from tests.support.gateway.calling import assert_fields, refusal
from tests.support.gateway.engine import ALICE, settle
from tests.support.timing import run_ready_tasks

WINDOW = 8
OVER_HALF = WINDOW // 2 + 1
NO_DEADLINE = SimpleNamespace(time_remaining=lambda: None)


def payment(number, payer, payee):
    return Transaction(UUID(int=number).bytes, payer, "ICICI", payee, "HDFC", 1, "INR", "")


def request(**changes):
    fields = {"payer_account": "alice@ICICI", "payee_account": "bob@HDFC", "amount_minor": 1, "currency": "INR"}
    return pb.PayRequest(**fields | {"payment_id": str(uuid4())} | changes)


@pytest.fixture
async def service(gateway):
    """Serve alice, who paid bob (1) and carol (3). Dave paid her once (4) and was declined once (5)."""
    for number, parties in enumerate(
        [("alice", "bob"), ("bob", "carol"), ("alice", "carol"), ("dave", "alice")], 1
    ):
        await gateway.record(payment(number, *parties))
    await gateway.record(payment(5, "dave", "alice"), Reason.INSUFFICIENT_FUNDS)
    set_caller(ALICE)
    return PaymentService(None, gateway.engine, gateway.audit, None)


async def get_payment(service, number, **fields):
    return (
        await service.GetPayment(pb.GetPaymentRequest(payment_id=str(UUID(int=number)), **fields), None)
    ).payment


async def test_a_retry_with_the_same_idempotency_key_replays_the_outcome(service):
    response = await service.Pay(request(payment_id=str(UUID(int=1))), None)
    assert (response.outcome, response.replayed) == (pb.OUTCOME_COMMITTED, True)


@pytest.mark.parametrize(
    ("changes", "error", "message"),
    [
        ({"amount_minor": 0}, InvalidArgument, "amount_minor"),
        ({"payer_account": "bob@HDFC", "payee_account": "alice@SBI"}, PermissionDenied, "may not pay from"),
        ({"payment_id": str(UUID(int=1)), "amount_minor": 2}, FailedPrecondition, "amount_minor differs"),
        ({"payee_account": "bob@YES"}, NotFound, "there is no bank 'YES'"),
        ({"payee_account": "bob@AXIS"}, Unavailable, "AXIS is unavailable; the payment was not started"),
    ],
)
async def test_a_rejected_payment_has_its_status_code_and_is_not_started(
    service, gateway, changes, error, message
):
    gateway.engine.banks.admit({*gateway.banks, "AXIS"})
    with pytest.raises(error, match=message):
        await service.Pay(request(**changes), None)
    assert not gateway.coordinator.in_flight


async def test_pages_list_the_users_payments_without_declined_incoming_ones(service):
    first = await service.ListPayments(pb.ListPaymentsRequest(page_size=1), None)
    rest = await service.ListPayments(pb.ListPaymentsRequest(page_token=first.next_page_token), None)
    numbers = [UUID(each.payment_id).int for page in (first, rest) for each in page.payments]
    assert (numbers, rest.next_page_token) == ([4, 3, 1], "")


async def test_a_page_token_must_name_one_of_the_users_payments(service):
    with pytest.raises(InvalidArgument, match="page_token"):
        await service.ListPayments(
            pb.ListPaymentsRequest(page_token=transaction_id_from_key(UUID(int=2), "bob")), None
        )


@pytest.mark.parametrize(
    ("number", "payer"), [(2, "bob"), (5, "dave")], ids=["between others", "declined incoming"]
)
async def test_other_users_payments_are_not_found(service, number, payer):
    with pytest.raises(NotFound):
        await get_payment(service, number, payer=payer)


async def test_a_uuid_finds_a_received_payment_only_together_with_its_payer(service):
    with pytest.raises(NotFound):
        await get_payment(service, 4)
    assert (await get_payment(service, 4, payer="dave")).payee_account == "alice@HDFC"


@pytest.mark.parametrize("method", ["Refund", "Capture", "Void"])
async def test_a_uuid_without_its_payer_starts_no_follow_on_of_a_received_payment(service, method):
    follow_on = getattr(pb, f"{method}Request")(payment_id=str(uuid4()), original_id=str(UUID(int=4)))
    with pytest.raises(NotFound):
        await getattr(service, method)(follow_on, None)


async def test_a_recorded_refund_finds_its_original_even_if_its_retry_omits_the_payer(service, gateway):
    """After an error, the client might refund again under a new key."""
    original = payment(4, "dave", "alice")
    await gateway.record(refund := refund_of(original, UUID(int=6).bytes, 1))
    selector = parse_id("original_id", str(UUID(int=4)))
    assert await find_original(gateway.state, refund.kind, refund.key, selector) == original


async def test_a_customer_cannot_name_another_user(service):
    with pytest.raises(PermissionDenied):
        await get_payment(service, 2, user="bob")


async def test_the_payer_field_selects_between_payments_with_the_same_id(service, gateway):
    gateway.engine.begin([Request(payment(4, "alice", "carol"), Mock())])
    await settle(gateway.engine)
    assert (await get_payment(service, 4)).payer_account == "alice@ICICI"
    assert (await get_payment(service, 4, payer="alice")).outcome == pb.OUTCOME_PENDING
    assert (await get_payment(service, 4, payer="dave")).payer_account == "dave@ICICI"


async def test_a_payment_whose_commit_is_suspended_is_neither_shown_nor_reported_as_missing(service, gateway):
    await gateway.suspend_commit_of(payment(7, "alice", "bob"))
    assert (await gateway.after_commit(get_payment(service, 7))).outcome == pb.OUTCOME_COMMITTED


async def test_a_page_waits_for_a_suspended_commit(service, gateway):
    await gateway.suspend_commit_of(payment(7, "alice", "bob"))
    page = await gateway.after_commit(service.ListPayments(pb.ListPaymentsRequest(), None))
    assert UUID(page.payments[0].payment_id).int == 7


async def test_a_queued_payment_is_shown_as_pending(service, gateway):
    gateway.engine.begin([Request(payment(7, "alice", "bob"), Mock())])
    assert (await get_payment(service, 7)).outcome == pb.OUTCOME_PENDING


@pytest.mark.parametrize("bank", ["HDFC", None])
async def test_a_contradicted_payment_is_not_reported_as_missing(service, gateway, bank):
    gateway.coordinator.contradicted[payment(7, "alice", "bob").key] = bank
    with pytest.raises(DataLoss):
        await get_payment(service, 7)


async def test_a_payment_is_not_reported_as_missing_while_the_database_may_be_stale(service, gateway):
    real = gateway.engine.divergence.proofs.issue(ChainHead(99, 0, b"h" * 32))
    for proof, error in ((b"", NotFound), (real, Unavailable)):
        claim = bank_pb2.ChainHead(number=99, hash=b"h" * 32)
        response = bank_pb2.CompareHeadsResponse(peer_checkpoint=claim, proof=proof)
        await gateway.engine.divergence.check(gateway.state, "SBI", Challenge(None, None), response)
        with pytest.raises(error):
            await get_payment(service, 7)


async def test_a_slow_bank_delays_no_balance_at_another(service, gateway):
    await gateway.register("alice", "HDFC", "SBI")
    gateway.banks["HDFC"].balances = [pb.Balance(account="alice@HDFC")]
    gateway.banks["SBI"].may_respond.clear()
    everywhere = asyncio.create_task(service.GetBalance(pb.GetBalanceRequest(), NO_DEADLINE))
    response = await service.GetBalance(pb.GetBalanceRequest(bank="hdfc", user="Alice"), NO_DEADLINE)
    assert (list(response.balances), everywhere.done()) == (gateway.banks["HDFC"].balances, False)
    everywhere.cancel()


async def test_balances_distinguish_unavailable_banks_from_unknown_ones(service, gateway):
    await gateway.register("alice", "AXIS", "HDFC", "SBI")
    gateway.engine.banks.admit({*gateway.banks, "AXIS"})
    gateway.banks["SBI"].error = ConnectionError("SBI is unavailable")
    assert (await service.GetBalance(pb.GetBalanceRequest(), NO_DEADLINE)).unavailable_banks == ["AXIS", "SBI"]
    for bank, error in (("AXIS", Unavailable), ("SBI", Unavailable), ("YES", NotFound), ("HDFC", NotFound)):
        with pytest.raises(error):
            await service.GetBalance(pb.GetBalanceRequest(bank=bank), NO_DEADLINE)


async def test_a_bank_without_an_account_of_the_user_is_neither_asked_nor_believed(service, gateway):
    await gateway.register("alice", "HDFC")
    for name, bank in gateway.banks.items():
        bank.balances = [pb.Balance(account=f"alice@{name}")]
    await gateway.record(
        Transaction(bytes(16), "alice", "SBI", "bob", "HDFC", 1, "INR", ""), Reason.INSUFFICIENT_FUNDS
    )
    own = await service.GetBalance(pb.GetBalanceRequest(), NO_DEADLINE)
    with pytest.raises(NotFound, match="alice has no account at SBI"):
        await service.GetBalance(pb.GetBalanceRequest(bank="SBI"), NO_DEADLINE)
    listed = await AccountService(gateway.engine, None).ListAccounts(ListAccountsRequest(user="alice"), None)
    assert list(own.balances) == list(listed.accounts) == gateway.banks["HDFC"].balances
    assert (gateway.banks["ICICI"].asked, gateway.banks["SBI"].asked) == (0, 0)


async def test_a_used_account_that_the_registry_lacks_is_not_shown(service, gateway):
    await gateway.register("alice", "HDFC")
    gateway.banks["ICICI"].balances = [pb.Balance(account="alice@ICICI")]
    with pytest.raises(NotFound):
        await service.GetBalance(pb.GetBalanceRequest(bank="ICICI"), NO_DEADLINE)


# -- PayMany ----------------------------------------------------------------------


class Streams:
    """A service, and its engine, which keeps payments in flight until `commit_all`."""

    def __init__(self):
        self.in_flight = []
        self.access, self.audit = Mock(), Mock()
        self.service = PaymentService(self.access, self, self.audit, None)

    def begin(self, requests):
        self.in_flight += requests

    async def commit_all(self):
        await run_ready_tasks()
        in_flight, self.in_flight = self.in_flight, []
        for each in in_flight:
            decision = Decision(1, 1, each.transaction, Outcome.COMMITTED, Reason.NONE, 1, 2)
            each.reply([(each, Decided(decision, replayed=False))])
        await run_ready_tasks()


class Call:
    """The client's end of a PayMany call."""

    def __init__(self, streams):
        set_caller(ALICE)
        self.messages_read = 0
        self.responses = []
        self.is_receiving = asyncio.Event()
        self.is_receiving.set()
        self.requests_closed = False
        self._messages = asyncio.Queue()
        self.task = asyncio.create_task(self._receive(streams.service))

    @property
    def results(self):
        return {result.payment_id: result for response in self.responses for result in response.results}

    def send(self, *requests):
        self._messages.put_nowait(pb.PayManyRequest(payments=requests))

    def send_many(self, count):
        self.send(*(request() for _ in range(count)))

    async def finish(self):
        self._messages.put_nowait(None)
        await asyncio.wait_for(self.task, 20)
        return self.results

    async def _requests(self):
        try:
            while (message := await self._messages.get()) is not None:
                self.messages_read += 1
                yield message
        finally:
            self.requests_closed = True

    async def _receive(self, service):
        async for response in service.PayMany(self._requests(), None):
            await self.is_receiving.wait()
            self.responses.append(response)


@pytest.fixture
def streams(monkeypatch):
    monkeypatch.setattr(payments, "STREAM_WINDOW", WINDOW)
    monkeypatch.setattr(payments, "_SHUTDOWN_NOTICE_S", 0)
    return Streams()


@pytest.fixture
async def call(streams):
    return Call(streams)


def code(result):
    return next(each for each in grpc.StatusCode if each.value[0] == result.error.code)


async def test_an_invalid_payment_on_a_stream_fails_alone(streams, call):
    valid, invalid, foreign = request(), request(amount_minor=0), request(payer_account="carol@HDFC")
    call.send(valid, invalid, foreign)
    await streams.commit_all()
    results = await call.finish()
    assert results[valid.payment_id].outcome == pb.OUTCOME_COMMITTED
    assert code(results[invalid.payment_id]) is grpc.StatusCode.INVALID_ARGUMENT
    assert [violation.field for violation in results[invalid.payment_id].error.violations] == ["amount_minor"]
    assert code(results[foreign.payment_id]) is grpc.StatusCode.PERMISSION_DENIED
    streams.audit.deny_payment.assert_called_once()


@pytest.mark.parametrize(("reason", "replayed"), [(Reason.INSUFFICIENT_FUNDS, False), (Reason.NONE, True)])
async def test_a_result_has_the_reason_and_says_whether_it_was_replayed(streams, call, reason, replayed):
    call.send(request())
    await run_ready_tasks()
    [started] = streams.in_flight
    decision = Decision(1, 1, started.transaction, Outcome.DECLINED if reason else Outcome.COMMITTED, reason, 1, 2)
    started.reply([(started, Decided(decision, replayed))])
    [result] = (await call.finish()).values()
    assert (result.outcome, result.reason, result.replayed) == (decision.outcome, reason, replayed)


async def test_a_payment_beyond_capacity_gets_a_retry_delay(streams, call):
    call.send(request())
    await run_ready_tasks()
    [started] = streams.in_flight
    started.reply([(started, Overloaded())])
    [result] = (await call.finish()).values()
    assert (code(result), result.error.retry_after_ms > 0) == (grpc.StatusCode.RESOURCE_EXHAUSTED, True)


async def test_the_errors_of_a_full_message_fit_the_clients_size_limit(call):
    call.send(
        *(pb.PayRequest(payment_id=f"{number:<200}", memo="\n") for number in range(PAYMENTS_PER_MESSAGE_MAX))
    )
    results = await call.finish()
    assert (len(results), max(map(len, results))) == (PAYMENTS_PER_MESSAGE_MAX, 64)
    assert max(response.ByteSize() for response in call.responses) < 4 * 1024 * 1024


async def test_no_payment_of_an_oversized_message_is_started(streams, call):
    call.send(*[request()] * (PAYMENTS_PER_MESSAGE_MAX + 1))
    with pytest.raises(ResourceExhausted, match="none of them was started"):
        await call.finish()
    assert not streams.in_flight


async def test_a_stream_is_not_read_while_its_window_is_full(streams, call):
    for _ in range(4):
        call.send_many(OVER_HALF)
    for messages_read in (2, 4):
        await run_ready_tasks()
        assert (call.messages_read, len(streams.in_flight)) == (messages_read, 2 * OVER_HALF)
        await streams.commit_all()
    assert len(await call.finish()) == 4 * OVER_HALF


async def test_a_stream_is_not_read_while_its_client_does_not_read_the_results(streams, call):
    call.is_receiving.clear()
    for _ in range(4):
        call.send_many(OVER_HALF)
    await streams.commit_all()
    assert call.messages_read == 2
    call.is_receiving.set()
    await streams.commit_all()
    assert len(await call.finish()) == 4 * OVER_HALF


async def test_all_streams_of_a_user_share_one_window(streams):
    calls = [Call(streams) for _ in range(5)]
    for each in calls:
        each.send_many(OVER_HALF)
    for messages in (2, 2, 1):
        await run_ready_tasks()
        assert len(streams.in_flight) == messages * OVER_HALF
        await streams.commit_all()
    assert [len(await each.finish()) for each in calls] == [OVER_HALF] * 5


async def test_payments_that_wait_for_the_window_do_not_start_after_their_session_has_ended(streams, call):
    other = Call(streams)
    call.send_many(1)
    other.send_many(WINDOW)
    await run_ready_tasks()
    call.send_many(1)
    await run_ready_tasks()
    streams.access.authenticator.authenticate.side_effect = Unauthenticated("the session has ended")
    await streams.commit_all()
    with pytest.raises(Unauthenticated):
        await call.finish()
    assert (len(call.results), streams.in_flight) == (1, [])
    await other.finish()


async def test_a_client_that_has_closed_its_side_still_gets_every_result(streams, call):
    call.send_many(2)
    finishing = asyncio.create_task(call.finish())
    await run_ready_tasks()
    first, second = streams.in_flight
    for each in (first, second):
        streams.in_flight = [each]
        await streams.commit_all()
    assert len(await finishing) == 2


async def test_at_shutdown_new_payments_are_rejected_and_those_in_flight_get_their_results(streams, call):
    started, late = request(), request()
    call.send(started)
    await run_ready_tasks()
    draining = asyncio.create_task(streams.service.drain_streams())
    call.send(late)
    await draining
    await streams.commit_all()
    with pytest.raises(ResourceExhausted, match="the gateway is stopping"):
        await call.task
    assert call.results[started.payment_id].outcome == pb.OUTCOME_COMMITTED
    assert code(call.results[late.payment_id]) is grpc.StatusCode.RESOURCE_EXHAUSTED


async def test_a_cancelled_stream_is_read_no_further(call):
    await run_ready_tasks()
    call.task.cancel()
    await run_ready_tasks()
    assert call.requests_closed


async def test_a_list_of_accounts_by_status_continues_until_it_has_one(gateway):
    for name, bank in gateway.banks.items():
        status = pb.ACCOUNT_STATUS_FROZEN if name == "SBI" else pb.ACCOUNT_STATUS_ACTIVE
        bank.balances = [pb.Balance(account=f"alice@{name}", status=status)]
    request = ListAccountsRequest(status=pb.ACCOUNT_STATUS_FROZEN, page_size=1)
    listed = await AccountService(gateway.engine, None).ListAccounts(request, None)
    assert [balance.account for balance in listed.accounts] == ["alice@SBI"]


@pytest.mark.slow
async def test_a_payment_on_a_stream_keeps_its_references(streams, call):
    references = {"memo": "rent", "end_to_end_id": "INV-1", "creditor_reference": "RF18539007547034"}
    call.send(order := request(**references))
    await run_ready_tasks()
    assert_fields(streams.in_flight[0].transaction, **references)
    assert_fields(streams.service.parse_payment(order, ALICE), **references)  # as forwarded by a replica
    await streams.commit_all()
    assert (await call.finish())[order.payment_id].transaction_id == transaction_id_from_key(
        order.payment_id, "alice"
    )


@pytest.mark.slow
async def test_a_user_ends_another_session_of_their_own_but_none_of_another_user(services):
    here, lost, of_bob = [await services.log_in(user) for user in ("alice", "alice", "bob")]
    assert await refusal(services.call(here, "Logout", session_id=of_bob.principal.token_id)) == "NOT_FOUND"
    await services.call(here, "Logout", session_id=lost.principal.token_id)
    listed = await services.call(here, "ListSessions")
    assert ([session.id for session in listed.sessions], listed.merchant_name) == (
        [here.principal.token_id],
        "Attic",
    )


@pytest.mark.slow
async def test_the_other_balances_arrive_before_the_deadline_although_a_bank_hangs(service, gateway):
    await gateway.register("alice", "HDFC", "SBI")
    gateway.banks["HDFC"].balances = [pb.Balance(account="alice@HDFC")]
    gateway.banks["SBI"].may_respond.clear()
    reading = service.GetBalance(pb.GetBalanceRequest(), SimpleNamespace(time_remaining=lambda: 0.01))
    assert_fields(
        await asyncio.wait_for(reading, 20), balances=gateway.banks["HDFC"].balances, unavailable_banks=["SBI"]
    )


@pytest.mark.slow
async def test_no_payment_starts_at_a_bank_that_reports_a_nearly_full_disk(service, gateway):
    gateway.engine.bank_connected("HDFC", bank_pb2.TransactResponse(is_disk_nearly_full=True))
    assert await refusal(asyncio.wait_for(service.Pay(request(), None), 20)) == "UNAVAILABLE"
