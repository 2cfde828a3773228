"""Certificates and users with many calls at once give way to clients with few."""

import asyncio
import math
from contextlib import ExitStack
from dataclasses import replace

import pytest

from interbank.names import Identity, PeerKind
from nodes.rpc.errors import RpcError
from nodes.rpc.floods import guard, right_of_way, wasted_calls
from nodes.rpc.floods.crowding import Crowding
from nodes.rpc.floods.lanes import Homes
from nodes.rpc.floods.right_of_way import Requester, RightOfWay
from nodes.security.tls import Peer
from tests.unit.runtime.served import CODE, LOGGED_IN, login, pay

ALICE = Requester("laptop", "alice")


class Node:
    """A `Crowding` whose clock stands still."""

    def __init__(self):
        self.way = RightOfWay(clock=lambda: 0)
        self.crowding = Crowding(self.way, lambda: 0)
        self.served = ExitStack()

    def log_in(self, name, user, connection=None):
        """Have one call of ``user`` served. Its token is its name, and so is its usual connection."""
        self.crowding.begun(Requester(name, user), connection or user, user)

    def call(self, name, calls=1, *, token="", served=0, kind=PeerKind.CLIENT, is_watch=False):
        """Make calls, beside so many that are ``served`` until the test ends."""
        peer = Peer(name, Identity("test", kind, name), "", 0)
        for _ in range(served):
            self.served.enter_context(self.crowding.count(peer, token, token))

        async def call():
            with self.crowding.count(peer, token, token) as client:
                await self.crowding.wait(client, is_watch=is_watch)

        return [asyncio.create_task(call()) for _ in range(calls)]

    async def count_delayed(self, *arguments, **options):
        """Make calls at once; return how many could not begin on the spot."""
        calls = self.call(*arguments, **options)
        await asyncio.sleep(0)
        delayed = sum(not call.done() for call in calls)
        await asyncio.gather(*calls)
        return delayed


@pytest.fixture
def node():
    node = Node()
    with node.served:
        yield node
    assert not node.crowding._calls


async def test_a_client_with_many_calls_in_flight_begins_two_at_a_time_while_one_with_few_is_at_work(node):
    node.way.claim(ALICE)
    assert await node.count_delayed("shop", 50, served=8) == 50 - 2


def test_a_crowd_whose_calls_took_long_to_end_is_still_one_at_its_next_burst():
    now_s = 0
    way = RightOfWay(clock=lambda: now_s)
    crowding, peer = Crowding(way, lambda: now_s), Peer("shop", Identity("test", PeerKind.CLIENT, "shop"), "", 0)
    with ExitStack() as calls:
        for _ in range(50):
            calls.enter_context(crowding.count(peer, "", ""))
        now_s = 60
    assert way.is_crowd(Requester("shop"))


async def test_a_client_with_few_calls_in_flight_does_not_wait_behind_those_that_do(node):
    node.way.claim(ALICE)
    crowd = node.call("shop", 50, served=8)
    assert await node.count_delayed("bob", 50, served=7) == 0
    await asyncio.gather(*crowd)


async def test_a_user_with_many_calls_gives_way_to_another_with_the_same_certificate_who_does_not_wait(node):
    node.log_in("shop", "alice")
    node.log_in("shop", "mallory")
    crowd = node.call("shop", 50, token="mallory", served=8)
    assert await node.count_delayed("shop", 8, token="alice") == 0
    assert sum(call.done() for call in crowd) < 50
    await asyncio.gather(*crowd)


@pytest.mark.parametrize(("connection", "delayed"), [("alice", 50 - 2), ("busy", 0)])
async def test_a_program_does_not_give_way_to_the_other_users_on_its_connection(node, connection, delayed):
    """One that paid mostly for one of its users lost two thirds of its speed."""
    node.log_in("shop", "busy")
    node.call("shop", 0, token="busy", served=9)
    node.log_in("shop", "alice", connection)
    assert await node.count_delayed("shop", 50, token="busy") == delayed


async def test_a_user_is_not_known_by_a_token_that_was_issued_to_another_certificate(node):
    node.log_in("laptop", "alice")
    told = []
    node.way.on_giving_way = told.append
    await node.count_delayed("thief", token="alice", served=8)
    assert told == [Requester("thief")]


def test_no_more_than_a_thousand_tokens_are_remembered(node):
    for number in range(2000):
        node.log_in("shop", str(number))
    assert len(node.crowding._users) == 1000


async def test_the_gateway_never_waits(node):
    node.way.claim(ALICE)
    assert await node.count_delayed("", 500, served=500, kind=PeerKind.GATEWAY) == 0


@pytest.mark.parametrize("certificate", ["shop", ALICE.holder])
async def test_calls_that_are_answered_on_the_spot_make_a_crowd_by_their_rate(node, certificate):
    node.log_in(*ALICE)
    node.log_in(certificate, "mallory")
    assert await node.count_delayed(certificate, 200, token="mallory") == 100 - 2


async def test_endless_monitoring_is_slowed_even_if_nobody_else_calls(node):
    assert await node.count_delayed("mallory", 200, is_watch=True) == 100 - 16


async def test_no_more_than_a_thousand_calls_of_one_certificate_wait(node):
    node.way.claim(ALICE)
    ends = await asyncio.gather(*node.call("mallory", 1100, served=8), return_exceptions=True)
    assert [end.code for end in ends if isinstance(end, RpcError)] == [CODE.RESOURCE_EXHAUSTED] * (100 - 2)
    assert await node.count_delayed("mallory", 100)


@pytest.mark.parametrize("other", ["logged in", "not logged in", "revoked"])
async def test_a_server_makes_a_busy_client_give_way_to_a_user_who_is_logged_in(served, monkeypatch, other):
    monkeypatch.setattr(right_of_way, "_CLAIM_MAX_S", 600)  # however slow the machine is
    monkeypatch.setattr(right_of_way, "_CLAIM_MIN_S", 600)
    monkeypatch.setattr(right_of_way, "_HALVED_AFTER_S", 600)
    paced = []

    async def note(_, client):
        paced.append((client.holder.rpartition("/")[2], client.user))

    monkeypatch.setattr(RightOfWay, "give_way", note)
    served.payments.is_slow = True
    async with served.client() as alice, served.dial(served.authority.tls(PeerKind.CLIENT, "shop")) as shop:
        await pay(shop, LOGGED_IN)
        slow = [login(shop) for _ in range(8)]
        await served.wait_for("request", 1 + len(slow))
        if other == "revoked":
            revoked = {served.authority.identity(PeerKind.CLIENT, "shell"): math.inf}
            served.server.renew(replace(served.server.tls, revoked=revoked))
        metadata = [] if other == "not logged in" else [LOGGED_IN]
        await asyncio.gather(pay(alice, *metadata), return_exceptions=True)
        await pay(shop, LOGGED_IN)
    assert paced == ([("shop", "alice")] if other == "logged in" else [])


async def test_a_user_with_few_calls_keeps_its_lane_although_its_certificate_is_a_crowd(served, monkeypatch):
    monkeypatch.setattr(right_of_way, "_HALVED_AFTER_S", 600)
    few = []
    monkeypatch.setattr(Homes, "called", lambda *_, has_few, **__: few.append(has_few))
    served.payments.is_slow = True
    async with served.client() as channel:
        slow = [login(channel) for _ in range(9)]
        await served.wait_for("request", len(slow))
        await pay(channel, LOGGED_IN)
    assert few == [*[True] * 8, False, True]


@pytest.mark.parametrize(("kept_waiting_s", "is_cut_off"), [(0, False), (600, True)])
async def test_calls_that_are_given_up_after_long_waiting_do_not_get_their_client_cut_off(
    served, monkeypatch, kept_waiting_s, is_cut_off
):
    waiting = asyncio.Queue()

    async def wait(*_, **__):
        waiting.put_nowait(asyncio.current_task())
        await asyncio.Event().wait()

    monkeypatch.setattr(Crowding, "wait", wait)
    monkeypatch.setattr(guard, "_KEPT_WAITING_S", kept_waiting_s)
    monkeypatch.setattr(wasted_calls, "_OWED_MAX", 4.5)
    monkeypatch.setattr(served.server._floods._wasted._owed, "_melts_each_s", 0)
    async with served.client() as channel, asyncio.timeout(60):
        for _ in range(5):
            call = pay(channel, LOGGED_IN)
            serving = await waiting.get()
            call.cancel()
            await asyncio.wait([serving])
    assert bool(served.lines("cut_off")) is is_cut_off
