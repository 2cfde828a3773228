"""The client library against real nodes: payments that share a stream each get their own result."""

import asyncio
import gc
import signal
import threading
import time
from dataclasses import replace

import psutil
import pytest
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from interbank import (
    AsyncClient,
    Client,
    ClientError,
    NotFound,
    Outbox,
    OutboxSender,
    OutboxState,
    OutcomeUnknown,
    PaymentOrder,
    ResourceExhausted,
    new_payment_id,
)
from interbank.connection import REQUEST_ID_KEY
from interbank.names import PeerKind
from interbank.tls import load_tls
from tests.support.credentials import read_token, sign_token
from tests.support.logs import read_lines
from tests.support.running_nodes import DEADLINE_S
from tests.support.timing import until, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster]


def connect(nodes, kind=AsyncClient):
    return kind(nodes.addresses["gateway"], load_tls(nodes.client_files, kind=PeerKind.CLIENT))


def request(amount_minor=1, payee="bob@HDFC", payer="alice@ICICI", **fields) -> PaymentOrder:
    return PaymentOrder(fields.pop("payment_id", new_payment_id()), payer, payee, amount_minor, "INR", **fields)


USED = request(5)
REJECTED = [
    request(-1),
    request(payer="charlie@SBI"),
    request(payee="bob@NOWHERE"),
    request(memo="two\nlines"),
    request(6, payment_id=USED.payment_id),
    request(99_999_999),
    request(payee="nobody@HDFC"),
]


async def test_each_payment_on_a_stream_gets_the_same_result_as_a_unary_call(nodes):
    with connect(nodes, Client) as alone:
        alone.login("alice", "alice123")
        alone.send(USED)
        expected = [try_pay(alone, payment) for payment in REJECTED]
    async with connect(nodes) as client:
        await client.login("alice", "alice123")
        answers = await asyncio.gather(*map(client.send, [*REJECTED, request()]), return_exceptions=True)
    assert [describe(answer) for answer in answers[:-1]] == expected
    assert answers[-1].outcome == "committed"


def try_pay(client, payment):
    try:
        return describe(client.send(payment))
    except ClientError as error:
        return describe(error)


def describe(answer):
    if isinstance(answer, ClientError):
        return type(answer), str(answer), getattr(answer, "violations", None)
    return answer.outcome, answer.reason


async def test_sessions_that_keep_expiring_under_load_lose_no_payment_and_repeat_none(nodes):
    """Each session lasts a second or two, while 40 callers make one payment after another."""
    key = load_pem_private_key(nodes.token_key.read_bytes(), password=None)
    async with connect(nodes) as client:
        renew, expiries = client._connection.authenticate, []

        async def renew_for_a_moment(*arguments, **options):
            session = await renew(*arguments, **options)
            header, claims = read_token(client._session.current.metadata[0][1].removeprefix("Bearer "))
            ends_at = int(time.time()) + 2
            expiries.append(ends_at)
            token = sign_token(header, claims | {"iat": ends_at - 60, "nbf": ends_at - 60, "exp": ends_at}, key)
            client._session.current = replace(
                client._session.current, metadata=(("authorization", f"Bearer {token}"),)
            )
            return session

        client._connection.authenticate = renew_for_a_moment
        await client.login("bob", "bob123")
        before = await client.balances("ICICI")
        ends = time.monotonic() + 3

        async def pay(payment):
            try:
                return await client.send(payment, timeout=30)
            except OutcomeUnknown as error:
                # On rare occasions a write crosses the end of the stream, and gRPC hides why that ended.
                if "Internal error from Core" not in str(error):
                    raise
                return await client.send(payment, timeout=30)

        async def pay_on():
            return [
                await pay(request(payer="bob@ICICI", payee="alice@HDFC"))
                for _ in iter(lambda: time.monotonic() < ends, False)
            ]

        results = [result for paid in await asyncio.gather(*(pay_on() for _ in range(40))) for result in paid]
        after = await client.balances("ICICI")
    assert {(result.outcome, result.replayed) for result in results} == {("committed", False)}
    assert before.balances[0].posted_minor - after.balances[0].posted_minor == len(results)
    assert 2 <= len(expiries) <= 6
    assert len(set(expiries)) == len(expiries), "a session was renewed before it expired"


async def test_a_batch_with_long_memos_is_split_into_messages_that_the_gateway_accepts(nodes):
    async with connect(nodes) as client:
        await client.login("alice", "alice123")
        results = await asyncio.gather(*(client.send(request(memo="\u20b9" * 140)) for _ in range(600)))
    assert {result.outcome for result in results} == {"committed"}


async def test_a_client_over_the_concurrency_limit_knows_that_nothing_was_started(fresh_nodes):
    nodes = fresh_nodes
    nodes.kill("gateway")
    nodes.spawn("gateway", "--max-concurrent-calls=4")
    nodes.wait_ready("gateway")
    async with connect(nodes) as client, connect(nodes) as late:
        for each in (client, late):
            await each.login("alice", "alice123")
        streams = [
            client._connection.stubs.payments.PayMany(metadata=client._session.current.metadata) for _ in range(4)
        ]
        await asyncio.gather(*(stream.initial_metadata() for stream in streams))
        rejected = late._connection.stubs.payments.PayMany(metadata=late._session.current.metadata)
        assert REQUEST_ID_KEY not in dict(await rejected.initial_metadata())
        with pytest.raises(ResourceExhausted):
            await late.send(request())
        other = nodes.authority.leaf(nodes.authority.identity(PeerKind.CLIENT, "other"))
        async with AsyncClient(nodes.addresses["gateway"], load_tls(other, kind=PeerKind.CLIENT)) as beside:
            await beside.login("alice", "alice123")
            assert (await beside.send(request())).outcome == "committed", "the limit is per certificate"
        for stream in streams:
            stream.cancel()


async def test_a_gateway_that_stops_under_load_leaves_no_payment_unknown_or_in_doubt(nodes):
    paid = []

    async def shop():
        while True:
            try:
                paid.append(await client.send(request()))
            except ClientError as error:
                return error

    async with connect(nodes) as client:
        await client.login("alice", "alice123")
        shoppers = [asyncio.create_task(shop()) for _ in range(20)]
        await until(lambda: len(paid) > len(shoppers))
        nodes.kill("gateway", signal.SIGTERM)
        ends = await asyncio.gather(*shoppers)
    nodes.processes["gateway"].wait(DEADLINE_S)
    in_doubt = [nodes.status(bank).bank.in_doubt for bank in ("HDFC", "ICICI")]
    nodes.start("gateway")
    assert in_doubt == [0, 0]
    assert [error for error in ends if isinstance(error, OutcomeUnknown)] == []


async def test_an_idle_client_soon_closes_its_stream_and_pays_on_another(nodes):
    """A shop has a client for each shopper, and streams count against the concurrency limit."""

    def count_ended():
        lines = read_lines(nodes.folder / "gateway.log")
        return sum(line["event"] == "stream_closed" and line["code"] == "OK" for line in lines)

    async with connect(nodes) as client:
        await client.login("alice", "alice123")
        for _ in range(3):
            ended = count_ended()
            assert (await client.send(request())).outcome == "committed"
            await asyncio.to_thread(wait_until, lambda before=ended: count_ended() > before, "the stream's end")


async def test_all_kinds_of_client_return_the_same_results(nodes):
    def look(client):
        return client.payment(paid.payment_id), client.history_page(1), client.balances("ICICI")

    paid = request()
    with connect(nodes, Client) as alone:
        alone.login("alice", "alice123")
        alone.send(paid)
        shown = look(alone)
    async with connect(nodes) as client:
        await client.login("alice", "alice123")
        assert tuple(await asyncio.gather(*look(client))) == shown
    assert shown[0] == shown[1].payments[0]


async def test_a_payee_can_tell_the_agreed_payment_from_anothers_under_the_same_id(nodes):
    agreed = replace(request(500), payer_account="charlie@SBI")
    async with connect(nodes) as shop:
        await shop.login("bob", "bob123")
        for paid, is_it in ((replace(agreed, payer_account="alice@HDFC", amount_minor=1), False), (agreed, True)):
            user = paid.payer_account.partition("@")[0]
            with connect(nodes, Client) as payer:
                payer.login(user, f"{user}123")
                payer.send(paid)
            assert (await shop.payment(agreed.payment_id, payer=user)).fulfills(agreed) == is_it


async def test_an_ended_session_is_renewed_once_for_all_callers(nodes):
    with connect(nodes, Client) as alone:
        alone.login("charlie", "charlie123")
        before = len(alone.sessions())
        async with connect(nodes) as client:
            await client.login("charlie", "charlie123")
            other = connect(nodes)
            other._session.current = client._session.current
            await other.logout()
            await other.close()
            await asyncio.gather(*(client.balances() for _ in range(20)))
        assert len(alone.sessions()) == before + 1


@pytest.mark.parametrize("keeps_client", [True, False])
def test_a_program_that_runs_an_event_loop_for_each_payment_logs_no_errors(
    nodes, caplog, monkeypatch, keeps_client
):
    # gRPC gives no sign that its thread has finished a cancellation, which takes longer on a busy machine.
    monkeypatch.setattr("interbank.batcher._CANCEL_GRACE_S", 0.25)
    kept = connect(nodes)

    async def pay():
        if keeps_client:
            return await kept.send(request())
        async with connect(nodes) as client:
            await client.login("alice", "alice123")
            return await client.send(request())

    asyncio.run(kept.login("alice", "alice123"))
    assert {asyncio.run(pay()).outcome for _ in range(20)} == {"committed"}
    assert caplog.messages == []


def test_an_outbox_is_delivered_through_a_client(nodes, tmp_path):
    outbox = Outbox(tmp_path / "outbox.db")
    outbox.save("alice", request())
    with connect(nodes, Client) as client:
        client.login("alice", "alice123")
        [ended] = OutboxSender(outbox, client, "alice").deliver_all(until=threading.Event())
    assert ended.state is OutboxState.COMMITTED


@pytest.fixture
def gc_disabled():
    """Turn garbage collection off, since a large program runs it seldom."""
    gc.collect()
    gc.disable()
    yield
    gc.enable()


def is_connected(nodes):
    port = int(nodes.addresses["gateway"].rpartition(":")[2])
    return any(each.raddr and each.raddr.port == port for each in psutil.Process().net_connections())


def test_a_closed_client_leaves_no_connection_after_a_cancelled_call(nodes, gc_disabled):
    async def shop():
        async with connect(nodes) as client:
            await client.login("alice", "alice123")
            await client.send(request())
            looking = asyncio.create_task(client.balances())
            await asyncio.sleep(0)
            looking.cancel()
            await asyncio.wait([looking])

    asyncio.run(shop())
    wait_until(lambda: not is_connected(nodes), "the end of the connection")


def test_a_closed_blocking_client_leaves_no_connection_though_a_call_has_failed(nodes, gc_disabled):
    with connect(nodes, Client) as client:
        client.login("alice", "alice123")
        with pytest.raises(NotFound):
            client.payment(new_payment_id())
    wait_until(lambda: not is_connected(nodes), "the end of the connection")
