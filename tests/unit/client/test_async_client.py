"""Payments on one stream, checked by what is sent and received on it; the test plays the gateway."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import grpc
import pytest

from interbank import (
    AsyncClient,
    InvalidArgument,
    OutcomeUnknown,
    PaymentOrder,
    Unauthenticated,
    async_connection,
    backlog,
    batcher,
    new_payment_id,
)
from interbank.connection import REQUEST_ID_KEY
from interbank.errors import ClientClosed, NotStarted, ResourceExhausted
from interbank.names import Identity, PeerKind
from interbank.v1 import payment_pb2 as pb
from tests.support.credentials import Authority
from tests.support.timing import until

WITHIN_S = 30.0
IDENTITY, FILES = Identity("test.local", PeerKind.CLIENT), SimpleNamespace(revoked=None)
TLS = SimpleNamespace(identity=IDENTITY, files=FILES)


def failure(code: grpc.StatusCode, message: str = "the gateway is gone") -> grpc.aio.AioRpcError:
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(), message)


REJECTED_HANDSHAKE = "failed to connect to all addresses; last error: SSL_ERROR_SSL"


class Stream:
    """One stream: ``sent`` has the amounts in each message; `answer` and `disconnect` are the gateway's part."""

    def __init__(self, metadata, gateway) -> None:
        self._gateway = gateway
        self.token = dict(metadata).get("authorization", "")
        self.sent: list[list[int]] = []
        self.fails_to_write = self.is_cancelled = False
        self.is_ready = asyncio.Event()
        self.is_ready.set()
        self._requests: list[pb.PayRequest] = []
        self._responses: asyncio.Queue = asyncio.Queue()

    async def initial_metadata(self):
        await until(lambda: self._gateway.is_reachable)
        return [(REQUEST_ID_KEY, "1")]

    async def write(self, message):
        await self.is_ready.wait()
        self._requests += message.payments
        self.sent.append([payment.amount_minor for payment in message.payments])
        if self.fails_to_write:
            raise asyncio.InvalidStateError("the call has ended")

    async def read(self):
        message = await self._responses.get()
        if isinstance(message, Exception):
            raise message
        return message

    def cancel(self):
        self.is_cancelled = True

    def answer(self) -> None:
        """Commit all payments that have arrived."""
        results = [
            pb.PayResult(payment_id=each.payment_id, outcome=pb.OUTCOME_COMMITTED) for each in self._requests
        ]
        self._responses.put_nowait(pb.PayManyResponse(results=results))

    def end(self) -> None:
        self._responses.put_nowait(grpc.aio.EOF)

    def disconnect(self, code=grpc.StatusCode.UNAVAILABLE, *message: str) -> None:
        self._responses.put_nowait(failure(code, *message))


class Gateway:
    """A channel and a stub in one; keeps every stream that is opened."""

    def __init__(self) -> None:
        self.streams: list[Stream] = []
        self.logins: list[str] = []
        self.is_reachable = True

    async def close(self):
        pass

    def PayMany(self, *, metadata):
        self.streams.append(Stream(metadata, self))
        return self.streams[-1]

    async def Login(self, request, **_):
        self.logins.append(request.user)
        return pb.LoginResponse(user=request.user, token=f"token of {request.user}")

    async def Logout(self, _, **__):
        return pb.LogoutResponse()


@pytest.fixture
def gateway(monkeypatch):
    gateway = Gateway()
    monkeypatch.setattr(async_connection, "dial", lambda *_: gateway)
    monkeypatch.setattr(async_connection, "AsyncStubs", lambda channel: SimpleNamespace(payments=channel))
    return gateway


@pytest.fixture
async def client(gateway):
    async with AsyncClient("nowhere:1", TLS) as client:
        await client.login("alice", "pw")
        yield client


def request(amount_minor: int, payment_id: str = "", payee: str = "bob@HDFC") -> PaymentOrder:
    return PaymentOrder(payment_id or new_payment_id(), "alice@ICICI", payee, amount_minor, "INR")


def begin(client: AsyncClient, asked: PaymentOrder, timeout_s: float = WITHIN_S):
    return asyncio.ensure_future(client.send(asked, timeout_s))


async def has_sent(gateway: Gateway, *amounts: int, stream: int = 0) -> Stream:
    """Wait until a stream has carried exactly these amounts, in this order; return it."""
    await until(lambda: len(gateway.streams) > stream)
    found = gateway.streams[stream]
    await until(lambda: [amount for each in found.sent for amount in each] == list(amounts))
    return found


async def test_waiting_payments_are_sent_in_as_many_messages_as_they_need(client, gateway, monkeypatch):
    monkeypatch.setattr(batcher, "BATCH_MAX", 2)
    paying = [begin(client, request(number)) for number in range(1, 6)]
    stream = await has_sent(gateway, 1, 2, 3, 4, 5)
    assert max(map(len, stream.sent)) == 2
    stream.answer()
    assert {(await each).outcome for each in paying} == {"committed"}


@pytest.mark.parametrize("other", [{"amount_minor": 8}, {"amount_minor": 7, "payee": "eve@HDFC"}])
async def test_a_late_response_is_never_taken_for_that_of_another_payment(client, gateway, other):
    asked = request(7)
    with pytest.raises(OutcomeUnknown, match="did not respond in time"):
        await client.send(asked, 0.01)
    with pytest.raises(NotStarted, match="a different payment with this ID is in flight"):
        await client.send(request(**other, payment_id=asked.payment_id))
    again = begin(client, asked)
    (await has_sent(gateway, 7)).answer()
    assert (await again).outcome == "committed"
    assert gateway.streams[0].sent == [[7]], "it is sent once"


async def test_the_id_of_a_cancelled_caller_cannot_be_reused_while_its_payment_is_in_flight(client, gateway):
    asked = request(7)
    cancelled = begin(client, asked)
    await has_sent(gateway, 7)
    cancelled.cancel()
    with pytest.raises(asyncio.CancelledError):
        await cancelled
    with pytest.raises(NotStarted, match="a different payment with this ID is in flight"):
        await client.send(request(8, payment_id=asked.payment_id), 0.05)


async def test_an_id_counts_as_used_only_once_the_gateway_confirms_it(client, gateway):
    """A local IdempotencyConflict would make a caller treat a payment that later commits as rejected."""
    asked = request(7)
    other = begin(client, replace(asked, amount_minor=8))
    stream = await has_sent(gateway, 8)
    with pytest.raises(NotStarted):
        await client.send(asked)
    stream.disconnect(grpc.StatusCode.RESOURCE_EXHAUSTED)
    with pytest.raises(ResourceExhausted):
        await other
    again = begin(client, asked)
    (await has_sent(gateway, 7, stream=1)).answer()
    assert (await again).outcome == "committed"


async def test_a_short_timeout_of_one_caller_does_not_affect_the_others(client, gateway):
    asked = request(7)
    patient, hasty = begin(client, asked), begin(client, asked, 0.01)
    await has_sent(gateway, 7)
    with pytest.raises(OutcomeUnknown):
        await client.send(request(9), 0.05)  # the short timeout is long over by then
    (await has_sent(gateway, 7, 9)).answer()
    assert (await patient).outcome == (await hasty).outcome == "committed"


async def test_when_a_stream_breaks_sent_payments_are_unknown_and_others_use_the_next(
    client, gateway, monkeypatch
):
    monkeypatch.setattr(batcher, "BATCH_MAX", 1)
    first = begin(client, request(1))
    stream = await has_sent(gateway, 1)
    stream.is_ready.clear()
    on_its_way, waiting = begin(client, request(2)), begin(client, request(3))
    await until(lambda: len(client._batcher._queue) == 1)
    stream.disconnect()
    for each in (first, on_its_way):
        with pytest.raises(OutcomeUnknown, match="the stream broke"):
            await each
    (await has_sent(gateway, 3, stream=1)).answer()
    assert (await waiting).outcome == "committed"


async def test_a_payment_without_a_response_at_the_end_of_its_stream_is_unknown(client, gateway):
    paying = begin(client, request(1))
    (await has_sent(gateway, 1)).end()
    with pytest.raises(OutcomeUnknown, match="the gateway closed the stream"):
        await paying


async def test_a_payment_in_a_failed_write_is_unknown_and_not_sent_again(client, gateway):
    gateway.is_reachable = False
    paying = begin(client, request(1))
    await until(lambda: gateway.streams)
    gateway.streams[0].fails_to_write = True
    gateway.is_reachable = True
    (await has_sent(gateway, 1)).disconnect()
    with pytest.raises(OutcomeUnknown, match="the stream broke"):
        await paying
    later = begin(client, request(2))
    (await has_sent(gateway, 2, stream=1)).answer()
    await later


def test_a_client_whose_gateway_is_unavailable_leaves_no_errors_to_the_next_event_loop(tmp_path, caplog):
    tls = Authority(tmp_path).tls(PeerKind.CLIENT, "shell")

    async def pay():
        async with AsyncClient("localhost:1", tls) as client:
            for _ in range(40):
                await asyncio.sleep(0.01)
                with pytest.raises(NotStarted):
                    await client.send(request(1))

    for _ in range(2):
        asyncio.run(pay())
    assert caplog.messages == []


async def test_a_slow_payment_does_not_delay_others(client, gateway, monkeypatch):
    monkeypatch.setattr(batcher, "_IDLE_S", 0.001)
    paying = begin(client, request(1))
    await has_sent(gateway, 1)
    await asyncio.sleep(0.02)
    later = begin(client, request(2))
    (await has_sent(gateway, 1, 2)).answer()
    await paying
    await later


async def test_a_client_with_nothing_to_pay_has_no_task(gateway):
    """Otherwise, asyncio would complain to a program that drops a client without closing it."""
    client = AsyncClient("nowhere:1", TLS)
    await client.login("alice", "pw")
    paying = begin(client, request(1))
    stream = await has_sent(gateway, 1)
    stream.answer()
    await paying
    stream.end()
    await until(lambda: asyncio.all_tasks() == {asyncio.current_task()})


async def test_payments_that_an_overloaded_gateway_left_unanswered_were_not_started(client, gateway):
    paying = begin(client, request(1))
    (await has_sent(gateway, 1)).disconnect(grpc.StatusCode.RESOURCE_EXHAUSTED)
    with pytest.raises(ResourceExhausted):
        await paying


async def test_a_payment_that_cannot_be_sent_in_time_is_refused_at_once_but_a_pending_one_is_not(
    client, gateway, monkeypatch
):
    monkeypatch.setattr(backlog.Throughput, "estimate_wait_s", lambda _, pending: 100.0 * pending)
    first, lost = request(1), request(2)
    paying = [begin(client, first), asyncio.ensure_future(client.pay_many([lost], timeout=250))]
    stream = await has_sent(gateway, 1, 2)
    with pytest.raises(ResourceExhausted) as refused:
        await client.pay("alice@ICICI", "bob@HDFC", "3", "INR", timeout=399)
    assert not refused.value.may_have_moved
    paying.pop().cancel()
    paying.append(begin(client, first))
    await asyncio.sleep(0)
    stream.answer()
    assert [each.outcome for each in await asyncio.gather(*paying)] == ["committed"] * 2
    paying = begin(client, request(4))
    await has_sent(gateway, 1, 2, 4)
    with pytest.raises(OutcomeUnknown):  # Its caller was cancelled before the answer.
        await client.pay("alice@ICICI", "bob@HDFC", "0.02", "INR", idempotency_key=lost.payment_id)
    paying.cancel()


async def test_pay_many_retries_a_payment_that_was_refused(client, gateway, monkeypatch):
    estimates = [100.0]
    monkeypatch.setattr(backlog.Throughput, "estimate_wait_s", lambda *_: estimates.pop() if estimates else 0.0)
    paying = asyncio.ensure_future(client.pay_many([request(1)]))
    await until(lambda: paying.done() or (gateway.streams and gateway.streams[0].sent))
    assert not paying.done()
    gateway.streams[0].answer()
    assert [each.outcome for each in await paying] == ["committed"]


def estimate_waits(*phases: tuple[float, int, int]) -> list[float]:
    """Return the wait behind 10,000 payments at each sample. A phase is seconds, results a second, and pending."""
    throughput, waits = backlog.Throughput(), []
    for seconds, rate, pending in phases:
        for _ in range(round(seconds * 10)):
            throughput.results += rate // 10
            throughput.sample(len(waits) / 10, pending)
            waits.append(throughput.estimate_wait_s(10_000))
    assert throughput.estimate_wait_s(backlog.BACKLOG_MIN - 1) == 0
    return waits


@pytest.mark.parametrize(("earlier", "recent"), [(1000, 2000), (2000, 1000)])
def test_the_wait_is_estimated_from_the_recent_results(earlier, recent):
    waits = estimate_waits((5, earlier, 10_000), (15, recent, 10_000))
    assert waits[0] == 0, "a first burst is admitted"
    assert (waits[6], waits[-1]) == pytest.approx((10_000 / earlier, 10_000 / recent))


@pytest.mark.parametrize("stall_s", [1, 2.5, 5, 20])
@pytest.mark.parametrize("pending_before", [10, 5000])
def test_a_stall_does_not_pass_for_a_slow_gateway(stall_s, pending_before):
    waits = estimate_waits((5, 2000, pending_before), (stall_s, 0, 5000), (5, 2000, 5000))
    assert max(waits) == pytest.approx(5)


def test_a_program_that_has_paid_slowly_does_not_pass_for_a_slow_gateway():
    assert max(estimate_waits((5, 50, 1), (5, 2000, 10_000))) == pytest.approx(5)


async def test_a_payment_that_timed_out_before_it_was_sent_is_sent_only_if_requested_again(client, gateway):
    gateway.is_reachable = False
    given_up = request(1)
    with pytest.raises(OutcomeUnknown, match="did not respond in time"):
        await client.send(given_up, 0.01)
    gateway.is_reachable = True
    later = begin(client, request(2))
    await has_sent(gateway, 2)
    again = begin(client, given_up)
    (await has_sent(gateway, 2, 1)).answer()
    await later
    await again


async def test_a_payment_with_an_invalid_timeout_is_never_sent(client, gateway):
    """It used to be committed, although its caller got a TypeError."""
    with pytest.raises(TypeError):
        await client.send(request(1), "soon")
    later = begin(client, request(2))
    (await has_sent(gateway, 2)).answer()
    await later


async def test_a_payment_cancelled_by_its_only_caller_before_it_was_sent_is_never_sent(client, gateway):
    gateway.is_reachable = False
    shared = request(2)
    cancelled, one, other = begin(client, request(1)), begin(client, shared), begin(client, shared)
    await until(lambda: gateway.streams)
    for paying in (cancelled, one):
        paying.cancel()
        with pytest.raises(asyncio.CancelledError):
            await paying
    gateway.is_reachable = True
    (await has_sent(gateway, 2)).answer()
    await other
    assert client._batcher._pending == {}


@pytest.mark.parametrize("is_late", [False, True])
async def test_a_cancelled_payment_is_not_sent_again_after_a_new_login_unless_requested(client, gateway, is_late):
    cancelled = request(1)
    paying, other = begin(client, cancelled), begin(client, request(2))
    stream = await has_sent(gateway, 1, 2)
    gateway.is_reachable = False
    if not is_late:
        paying.cancel()
    stream.disconnect(grpc.StatusCode.UNAUTHENTICATED)
    await until(lambda: len(gateway.streams) == 2)
    paying.cancel()
    await asyncio.wait([paying])
    gateway.is_reachable = True
    await has_sent(gateway, 2, stream=1)
    again = begin(client, cancelled)
    (await has_sent(gateway, 2, 1, stream=1)).answer()
    await other
    await again


async def test_a_session_is_renewed_whenever_it_has_ended_but_only_once_for_each_payment(
    client, gateway, monkeypatch
):
    monkeypatch.setattr(batcher, "_IDLE_S", WITHIN_S)

    async def reject(amount, stream):
        await until(lambda: len(gateway.streams) > stream and [amount] in gateway.streams[stream].sent)
        gateway.streams[stream].disconnect(grpc.StatusCode.UNAUTHENTICATED)

    for amount in (1, 2):  # the second is sent on the stream that answered the first
        paying = begin(client, request(amount))
        await reject(amount, stream=amount - 1)
        (await has_sent(gateway, amount, stream=amount)).answer()
        await paying
    refused = begin(client, request(3))
    await reject(3, stream=2)
    await reject(3, stream=3)
    with pytest.raises(Unauthenticated):
        await refused
    paying = begin(client, request(4))
    await reject(4, stream=4)
    (await has_sent(gateway, 4, stream=5)).answer()
    await paying


async def test_a_session_renewed_for_a_cancelled_payment_is_used_for_the_next(client, gateway):
    cancelled = begin(client, request(1))
    stream = await has_sent(gateway, 1)
    cancelled.cancel()
    stream.disconnect(grpc.StatusCode.UNAUTHENTICATED)
    await until(lambda: len(gateway.logins) == 2)
    paying = begin(client, request(2))
    (await has_sent(gateway, 2, stream=1)).answer()
    assert (await paying).outcome == "committed"


async def test_a_failed_renewal_of_the_session_is_repeated_for_the_next_payment(client, gateway):
    log_in = gateway.Login

    async def be_unavailable(_, **__):
        gateway.Login = log_in
        raise failure(grpc.StatusCode.UNAVAILABLE)

    gateway.Login = be_unavailable
    paying = begin(client, request(1))
    (await has_sent(gateway, 1)).disconnect(grpc.StatusCode.UNAUTHENTICATED)
    with pytest.raises(OutcomeUnknown):
        await paying
    paying = begin(client, request(2))
    (await has_sent(gateway, 2, stream=1)).disconnect(grpc.StatusCode.UNAUTHENTICATED)
    (await has_sent(gateway, 2, stream=2)).answer()
    await paying


@pytest.mark.parametrize("has_left", [False, True])
async def test_each_session_has_its_own_stream_which_carries_no_earlier_payment(client, gateway, has_left):
    gateway.is_reachable = has_left
    before = begin(client, request(1))
    await until(lambda: gateway.streams and bool(gateway.streams[0].sent) is has_left)
    await client.login("bob", "pw")
    with pytest.raises(OutcomeUnknown, match="the client was closed"):
        await before
    gateway.is_reachable = True
    paying = begin(client, request(2))
    stream = await has_sent(gateway, 2, stream=1)
    assert (gateway.streams[0].token, stream.token) == ("Bearer token of alice", "Bearer token of bob")
    assert gateway.streams[0].is_cancelled
    stream.answer()
    await paying


async def test_a_payment_of_a_user_who_is_not_logged_in_is_never_sent(client, gateway):
    with pytest.raises(Unauthenticated, match="bob"):
        await client.send(request(1), as_user="bob")
    assert gateway.streams == []


async def test_nothing_logs_a_user_in_again_after_a_logout(client, gateway):
    await client.logout()
    paying = begin(client, request(1))
    (await has_sent(gateway, 1)).disconnect(grpc.StatusCode.UNAUTHENTICATED)
    with pytest.raises(Unauthenticated):
        await paying
    assert gateway.logins == ["alice"]
    assert gateway.streams[0].token == ""


async def test_a_payment_requested_during_a_logout_does_not_log_the_user_in_again(client, gateway):
    async def reject_a_payment(*_, **__):
        paying = begin(client, request(1))
        await until(lambda: gateway.streams)
        gateway.streams[0].disconnect(grpc.StatusCode.UNAUTHENTICATED)
        with pytest.raises(Unauthenticated):
            await paying

    gateway.Logout = reject_a_payment
    await client.logout()
    assert gateway.logins == ["alice"]


async def test_a_payment_requested_during_a_login_is_not_sent_as_the_earlier_user(client, gateway):
    may_answer = asyncio.Event()
    log_in = gateway.Login

    async def answer_late(request, **options):
        await may_answer.wait()
        return await log_in(request, **options)

    gateway.Login = answer_late
    logging_in = asyncio.create_task(client.login("bob", "pw"))
    await asyncio.sleep(0)
    paying = begin(client, request(1))
    await until(lambda: gateway.streams)
    assert gateway.streams[0].token == ""
    gateway.streams[0].disconnect(grpc.StatusCode.UNAUTHENTICATED)
    may_answer.set()
    await logging_in
    again = await has_sent(gateway, 1, stream=1)
    assert again.token == "Bearer token of bob"
    again.answer()
    assert (await paying).outcome == "committed"


@pytest.mark.parametrize("rounds", range(8))
async def test_a_payment_requested_at_any_moment_of_a_login_keeps_no_stream_of_the_earlier_user(
    client, gateway, rounds
):
    before = begin(client, request(1))
    await has_sent(gateway, 1)
    logging_in = asyncio.create_task(client.login("bob", "pw"))
    for _ in range(rounds):
        await asyncio.sleep(0)
    meanwhile = begin(client, request(2))
    await logging_in
    paying = begin(client, request(3))

    def find_carrier():
        return next(
            (each for each in gateway.streams if 3 in [amount for sent in each.sent for amount in sent]), None
        )

    await until(find_carrier)
    assert find_carrier().token == "Bearer token of bob"
    find_carrier().answer()
    assert (await paying).outcome == "committed"
    meanwhile.cancel()
    await asyncio.gather(before, meanwhile, return_exceptions=True)


async def test_a_query_made_before_another_user_logged_in_does_not_show_their_data(client, gateway):
    async def reject(_, **__):
        await client.login("bob", "pw")
        raise failure(grpc.StatusCode.UNAUTHENTICATED)

    gateway.GetBalance = reject
    with pytest.raises(Unauthenticated):
        await client.balances()
    assert gateway.logins == ["alice", "bob"]


async def test_a_rejected_password_is_not_tried_again(client, gateway):
    async def reject(request, **_):
        gateway.logins.append(request.user)
        raise failure(grpc.StatusCode.UNAUTHENTICATED)

    gateway.Login, gateway.logins = reject, []
    for stream in range(3):
        paying = begin(client, request(1))
        await until(lambda opened=stream + 1: len(gateway.streams) == opened)
        gateway.streams[stream].disconnect(grpc.StatusCode.UNAUTHENTICATED)
        with pytest.raises(Unauthenticated):
            await paying
    assert gateway.logins == ["alice"]


async def test_payments_wait_while_the_client_switches_to_replaced_authorities(client, gateway, monkeypatch):
    replaced = SimpleNamespace(identity=IDENTITY, files=FILES, ca_pem=b"another")
    monkeypatch.setattr(async_connection, "reload_if_changed", lambda _: replaced)
    gateway.is_reachable = False
    paying = begin(client, request(1))
    await until(lambda: gateway.streams)
    gateway.streams[0].disconnect(grpc.StatusCode.UNAVAILABLE, REJECTED_HANDSHAKE)
    await until(lambda: len(gateway.streams) > 1)
    gateway.is_reachable = True
    (await has_sent(gateway, 1, stream=1)).answer()
    assert (await paying).outcome == "committed"
    assert client._connection.tls is replaced


@pytest.mark.parametrize(
    "on_disk", [None, SimpleNamespace(identity=IDENTITY, files=FILES)], ids=["no other", "another"]
)
async def test_payments_sent_before_the_certificate_was_rejected_are_unknown_at_once(
    client, gateway, monkeypatch, on_disk
):
    monkeypatch.setattr(async_connection, "reload_if_changed", lambda _: on_disk)
    paying = begin(client, request(1))
    (await has_sent(gateway, 1)).disconnect(grpc.StatusCode.UNAVAILABLE, REJECTED_HANDSHAKE)
    with pytest.raises(OutcomeUnknown, match="the stream broke"):
        await paying


@pytest.fixture
def logins(gateway):
    """Return the logins that wait for an answer from the test; closing the channel cancels them, as gRPC does."""
    waiting: list[asyncio.Future] = []

    async def log_in(_, **__):
        waiting.append(asyncio.get_running_loop().create_future())
        return await waiting[-1]

    async def close():
        for each in waiting:
            each.cancel()

    gateway.Login, gateway.close = log_in, close
    return waiting


async def test_switching_to_another_certificate_interrupts_no_other_login(gateway, logins, monkeypatch):
    replaced = SimpleNamespace(identity=IDENTITY, files=FILES, ca_pem=b"another")
    monkeypatch.setattr(async_connection, "reload_if_changed", lambda _: replaced)
    client = AsyncClient("nowhere:1", TLS)
    logging_in = [asyncio.create_task(client.login("alice", "pw")) for _ in range(3)]
    await until(lambda: len(logins) == 3)
    for refused in logins[:2]:
        refused.set_exception(failure(grpc.StatusCode.UNAVAILABLE, REJECTED_HANDSHAKE))
    await until(lambda: len(logins) == 5)  # a login that finds the switch already made is tried again, too
    for each in logins[2:]:
        each.set_result(pb.LoginResponse(user="alice", token="a token"))
    assert [(await each).user for each in logging_in] == ["alice"] * 3
    await client.close()


@pytest.mark.parametrize("is_rejected", [True, False])
async def test_a_late_response_to_a_login_does_not_affect_the_user_who_has_logged_in_since(
    gateway, logins, is_rejected
):
    client = AsyncClient("nowhere:1", TLS)
    alice, bob = (asyncio.create_task(client.login(user, "pw")) for user in ("alice", "bob"))
    await until(lambda: len(logins) == 2)
    answers = [
        lambda: logins[1].set_result(pb.LoginResponse(user="bob", token="of bob")),
        lambda: logins[0].set_result(pb.LoginResponse(user="alice", token="of alice")),
    ]
    if is_rejected:
        answers = [lambda: logins[0].set_exception(failure(grpc.StatusCode.UNAUTHENTICATED)), answers[0]]
    for answer, outcomes in zip(answers, (alice, bob) if is_rejected else (bob, alice), strict=True):
        answer()
        await asyncio.wait([outcomes])
    assert isinstance(alice.exception(), Unauthenticated) is is_rejected
    paying = begin(client, request(1))
    stream = await has_sent(gateway, 1)
    assert stream.token == "Bearer of bob"
    stream.answer()
    await paying
    await client.close()


async def test_closing_the_client_fails_a_pending_login_without_cancelling_its_task(gateway, logins):
    client = AsyncClient("nowhere:1", TLS)
    logging_in, cancelled = (asyncio.create_task(client.login("alice", "pw")) for _ in range(2))
    await until(lambda: len(logins) == 2)
    cancelled.cancel()
    with pytest.raises(asyncio.CancelledError):
        await cancelled
    await client.close()
    with pytest.raises(OutcomeUnknown, match="the client was closed"):
        await logging_in


async def test_a_closed_client_raises_client_closed_from_every_method(client):
    await client.close()
    for ask in (lambda: client.send(request(1)), lambda: client.login("alice", "pw"), client.logout):
        with pytest.raises(ClientClosed, match="create a new one"):
            await ask()
    await client.close()


def test_a_client_works_in_the_next_event_loop_once_its_last_one_has_ended(gateway):
    """Programs that call `asyncio.run` now and then keep one client, even one made before the first run."""
    client = AsyncClient("nowhere:1", TLS)

    async def log_in_and_leave_one_in_flight():
        await client.login("alice", "pw")
        begin(client, request(1))
        await has_sent(gateway, 1)

    async def pay():
        with pytest.raises(OutcomeUnknown, match="in time"):
            await client.send(request(2), 0.01)
        paying = begin(client, request(3))
        (await has_sent(gateway, 2, 3, stream=1)).answer()
        return (await paying).outcome

    asyncio.run(log_in_and_leave_one_in_flight())
    assert asyncio.run(pay()) == "committed"
    assert gateway.streams[1].token == "Bearer token of alice"
    asyncio.run(client.close())


async def test_a_client_rejects_a_second_event_loop_while_its_own_is_running(client):
    with pytest.raises(ClientClosed, match="another event loop"):
        await asyncio.to_thread(asyncio.run, client.send(request(1)))


@pytest.mark.parametrize(
    "wrong",
    [
        {"payment_id": b"01890a5d-ac96-774b-bcce-b302099a8057"},
        {"payment_id": None},
        {"amount_minor": 2**63},
        {"memo": "x" * 9000},
    ],
    ids=[
        "an id of bytes",
        "no id",
        "more than a message can hold",
        "as large as a message of others",
    ],
)
async def test_a_payment_that_would_break_the_stream_for_others_is_rejected_before_it_is_sent(
    client, gateway, wrong
):
    with pytest.raises(InvalidArgument):
        await client.send(replace(request(1), **wrong))
    assert gateway.streams == []
