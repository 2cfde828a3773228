"""Events and statements from real nodes, through both clients: crashes, restores, and the ends of streams."""

import shutil
import signal
from contextlib import ExitStack, aclosing
from itertools import islice

import grpc
import pytest

from interbank import AsyncClient, InvalidArgument, PaymentOrder, statements_to_csv
from interbank.names import PeerKind
from interbank.v1 import feed_pb2, feed_pb2_grpc
from tests.support.running_nodes import BANKS, DEADLINE_S, UserClient, connect

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster]


@pytest.fixture
def log_in(nodes):
    def log_in(user):
        client = clients.enter_context(connect(nodes))
        client.login(user, f"{user}123")
        return client

    with ExitStack() as clients:
        yield log_in


def pay(client, count=1, memo=""):
    """Pay bob, and return the ids of the payments."""
    requests = [PaymentOrder.create("alice@ICICI", "bob@HDFC", "0.01", "INR", memo=memo) for _ in range(count)]
    assert {each.outcome for each in client.pay_many(requests)} == {"committed"}
    return [each.payment_id for each in requests]


def ids(events):
    return [event.payment.payment_id for event in events]


def test_each_party_has_its_own_events_ids_and_cursors(log_in):
    alice, bob, eve = map(log_in, ("alice", "bob", "eve"))
    starts = [client.events_page("now").cursor for client in (alice, bob)]
    [paid] = pay(alice)
    alice.pay("alice@ICICI", "bob@HDFC", "9999999", "INR")
    before_refund = list(alice.events(starts[0]))
    bob.refund(paid, payer="alice")
    hers, his = list(alice.events(starts[0])), list(bob.events(starts[1]))
    assert [event.type for event in hers] == ["payment.committed", "payment.declined", "refund.committed"]
    assert [event.type for event in his] == ["payment.committed", "refund.committed"]
    assert hers[:2] == before_refund
    assert len({event.event_id for event in hers + his}) == 5
    assert list(eve.events(starts[1], user="bob")) == his
    assert (bob.events_page(his[-1].cursor).cursor, bob.events_page(starts[1], 1).has_more) == (
        his[-1].cursor,
        True,
    )
    for event in hers:
        with pytest.raises(InvalidArgument, match="not a cursor of bob's feed"):
            next(bob.events(event.cursor, follow=True))


async def test_both_clients_filter_across_pages_and_while_they_follow(nodes, log_in):
    alice, bob = log_in("alice"), log_in("bob")
    start = bob.events_page("now").cursor
    wanted = alice.pay("alice@ICICI", "bob@HDFC", "1", "INR", end_to_end_id="INV-17").payment_id
    pay(alice, 2600)
    refund = bob.refund(wanted, payer="alice").payment_id
    first_page = bob.history_page(end_to_end_id="INV-17", kind="payment")
    assert ([each.payment_id for each in first_page.payments], first_page.next_page_token) == ([wanted], "")
    assert [each.payment_id for each in bob.history(end_to_end_id="INV-17", kind="payment")] == [wanted]
    assert ids(bob.events(start, types="refund.committed")) == [refund]
    assert ids(islice(bob.events(start, follow=True, types=["refund.committed"]), 1)) == [refund]
    async with connect(nodes, AsyncClient) as other:
        await other.login("bob", "bob123")
        found = [each.payment_id async for each in other.history(end_to_end_id="INV-17", kind="payment")]
        assert found == [wanted]
        for follow in (False, True):
            async with aclosing(other.events(start, follow=follow, types="refund.committed")) as events:
                assert ids([await anext(events)]) == [refund]
    for mistake in ({"end_to_end": "INV-17"}, {"end_to_end_id": ""}, {"kind": []}, {"decided_from": "today"}):
        with pytest.raises(InvalidArgument, match=next(iter(mistake))):
            bob.history_page(**mistake)


async def test_followers_of_a_feed_miss_and_repeat_nothing_through_a_new_login_and_kill_9(nodes, log_in):
    alice, bob = log_in("alice"), log_in("bob")
    start = bob.events_page("now").cursor
    async with connect(nodes, AsyncClient) as other:
        await other.login("bob", "bob123")
        blocking, awaited = (
            bob.events(start, follow=True, timeout=90),
            other.events(start, follow=True, timeout=90),
        )

        async def expect(paid):
            seen = ids(islice(blocking, len(paid)))
            assert sorted(seen) == sorted(paid)
            assert ids([await anext(awaited) for _ in paid]) == seen

        await expect(pay(alice, 250))
        log_in("bob").logout(everywhere=True)
        await expect(pay(alice, 2))
        paid = pay(alice, 3)
        nodes.kill("gateway")
        nodes.start("gateway")
        await expect(paid + pay(alice, 2))
        await expect(pay(alice))
        blocking.close()
        await awaited.aclose()
        assert [event async for event in other.events(start)] == list(bob.events(start))
        assert [event async for event in other.events("now", follow=True, timeout=0.2)] == []
        assert list(bob.events("now", follow=True, timeout=0.2)) == []


async def test_statements_run_from_the_banks_opening_balances_to_their_present_ones(nodes, log_in):
    alice = log_in("alice")
    pay(alice, 600)
    alice.pay("alice@SBI", "alice@HDFC", "5", "INR")
    found = alice.statements("2020-01-01", "2999-12-31", time_zone="Asia/Kolkata")
    assert [each.opening_minor for each in found] == [accounts["alice"] for accounts in BANKS.values()]
    assert [each.closing_minor for each in found] == [each.posted_minor for each in alice.balances().balances]
    assert all(
        each.opening_minor + sum(m.change_minor for m in each.movements) == each.closing_minor for each in found
    )
    async with connect(nodes, AsyncClient) as eve:
        await eve.login("eve", "eve123")
        options = {"time_zone": "Asia/Kolkata", "bank": "icici", "user": "alice"}
        assert await eve.statements("2020-01-01", "2999-12-31", **options) == [found[1]]
        parts = [part async for part in eve.statement_parts("2020-01-01", "2999-12-31", **options)]
    assert tuple(movement for part in parts for movement in part.movements) == found[1].movements
    exported = b"".join(alice.export_statements("2020-01-01", "2999-12-31", time_zone="Asia/Kolkata"))
    assert exported == statements_to_csv(found).encode()


def watch(channel, user, after="now"):
    """Open a stream, and read its first message."""
    request = feed_pb2.WatchEventsRequest(after=after)
    stream = feed_pb2_grpc.FeedServiceStub(channel).WatchEvents(
        request, metadata=user.metadata, timeout=DEADLINE_S
    )
    assert next(stream).cursor
    return stream


def end_of(stream):
    with pytest.raises(grpc.RpcError) as failure:
        next(stream)
    return failure.value.code(), failure.value.details()


def test_a_logout_ends_an_idle_stream_and_a_shutdown_ends_the_others(nodes, log_in):
    with nodes.channel("gateway", nodes.client_files, PeerKind.CLIENT) as channel:
        of_bob, of_charlie = (watch(channel, UserClient(channel, user)) for user in ("bob", "charlie"))
        log_in("bob").logout(everywhere=True)
        assert end_of(of_bob)[0] is grpc.StatusCode.UNAUTHENTICATED
        nodes.kill("gateway", signal.SIGTERM)
        assert end_of(of_charlie) == (grpc.StatusCode.UNAVAILABLE, "the gateway is stopping; retry later")
    assert nodes.processes["gateway"].wait(DEADLINE_S) == 0
    nodes.start("gateway")
    assert "Traceback" not in nodes.stderr("gateway")


def test_the_api_gets_no_event_of_a_disabled_user_until_that_is_enabled_again(nodes, log_in):
    def watch_user(user, after):
        request = feed_pb2.WatchUserEventsRequest(user=user, after=after)
        return feed_pb2_grpc.FeedServiceStub(channel).WatchUserEvents(request, timeout=DEADLINE_S)

    alice, api = log_in("alice"), nodes.authority.leaf(nodes.authority.identity(PeerKind.API))
    with nodes.channel("gateway", api, PeerKind.API) as channel:
        stream = watch_user("bob", "now")
        start = next(stream).cursor
        nodes.change_user("bob", is_disabled=True)
        paid = pay(alice)
        for each in (stream, watch_user("bob", start), watch_user("nobody", start)):
            assert end_of(each)[0] is grpc.StatusCode.NOT_FOUND
        nodes.change_user("bob", is_disabled=False)
        assert ids(next(watch_user("bob", start)).events) == paid


def test_a_cursor_whose_event_a_restore_has_lost_is_refused(nodes, log_in, tmp_path):
    """It comes last, because it leaves the gateway behind its banks."""
    alice = log_in("alice")
    pay(alice)
    kept = alice.events_page("now").cursor
    nodes.kill("gateway")
    for file in nodes.folder.glob("gateway.db*"):
        shutil.copy(file, tmp_path)
    nodes.start("gateway")
    pay(alice)
    [lost] = alice.events(kept)
    nodes.kill("gateway")
    for file in [*nodes.folder.glob("gateway.db*"), nodes.folder / "transactions.json"]:
        file.unlink()
    shutil.rmtree(nodes.folder / "commit-log")  # Otherwise the gateway would refuse the old copy.
    (nodes.folder / "commit-log.head").unlink()
    shutil.copytree(tmp_path, nodes.folder, dirs_exist_ok=True)
    nodes.spawn("gateway")
    nodes.status("gateway")
    alice = log_in(
        "alice"
    )  # The banks reject this gateway, so they may never confirm its clock for older sessions.
    assert list(alice.events(kept)) == []
    with pytest.raises(InvalidArgument, match="read the feed from the beginning"):
        next(alice.events(lost.cursor, follow=True))
