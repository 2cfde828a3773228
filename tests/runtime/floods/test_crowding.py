"""Callers with many calls at once give way to clients with few, and to nobody else."""

import asyncio
import math
from dataclasses import replace

import pytest

from nodes.core.names import Identity, PeerKind
from nodes.runtime.floods.crowding import Crowding
from nodes.runtime.floods.pace import Pace
from nodes.runtime.refusal import RequestRefused
from nodes.runtime.tls import Peer
from tests.runtime.served import CODE, LOGGED_IN, login, pay


class Node:
    """A `Crowding` whose clock stands still until the test moves it."""

    def __init__(self):
        self.now_s = 0.0
        self.crowding = Crowding(lambda: self.now_s)

    def call(self, name, calls=1, *, served=0, kind=PeerKind.CLIENT, is_watch=False):
        peer = Peer(f"{kind.value}/{name}", Identity("test", kind, name), "", 0)
        return [asyncio.create_task(self.crowding.wait(peer, served, is_watch=is_watch)) for _ in range(calls)]

    async def count_delayed(self, *arguments, **options):
        """Make calls at once; return how many could not begin on the spot."""
        calls = self.call(*arguments, **options)
        await asyncio.sleep(0)
        delayed = sum(not call.done() for call in calls)
        await asyncio.gather(*calls)
        return delayed


@pytest.fixture
def node():
    return Node()


async def test_a_client_with_many_calls_in_flight_begins_sixteen_at_a_time_while_one_with_few_is_at_work(node):
    await node.count_delayed("alice")
    assert await node.count_delayed("shop", 50, served=8) == 50 - 16


async def test_a_client_with_few_calls_in_flight_does_not_wait_behind_those_that_do(node):
    await node.count_delayed("alice")
    crowd = node.call("shop", 50, served=8)
    assert await node.count_delayed("bob", 50, served=7) == 0
    await asyncio.gather(*crowd)


async def test_nobody_gives_way_to_itself_or_to_another_crowd(node):
    for name in ("shop", "mall"):
        await node.count_delayed(name)
    await node.count_delayed("mall", served=8)
    assert await node.count_delayed("shop", 50, served=8) == 0


@pytest.mark.parametrize("other", [{"is_watch": True}, {"kind": PeerKind.OPERATOR}, {"kind": PeerKind.BANK}])
async def test_nobody_gives_way_to_monitors_operators_or_banks(node, other):
    await node.count_delayed("other", **other)
    assert await node.count_delayed("shop", 50, served=8) == 0


async def test_nobody_gives_way_to_a_client_that_has_left(node):
    await node.count_delayed("alice")
    node.now_s += 5
    assert await node.count_delayed("shop", 50, served=8) == 0


async def test_the_gateway_never_waits(node):
    await node.count_delayed("alice")
    assert await node.count_delayed("", 500, served=500, kind=PeerKind.GATEWAY) == 0


async def test_calls_that_are_answered_on_the_spot_make_a_crowd_by_their_rate(node):
    await node.count_delayed("alice")
    assert await node.count_delayed("mallory", 200) == 100 - 16


async def test_endless_monitoring_is_slowed_even_if_nobody_else_calls(node):
    assert await node.count_delayed("mallory", 200, is_watch=True) == 100 - 16


async def test_a_crowd_stays_one_between_its_bursts_and_is_forgiven_two_seconds_later(node):
    await node.count_delayed("alice")
    await node.count_delayed("shop", served=8)
    node.now_s += 1.9
    assert await node.count_delayed("shop", 20) > 0
    node.now_s += 0.1
    assert await node.count_delayed("shop", 20) == 0


async def test_no_more_than_a_thousand_calls_of_one_certificate_wait(node):
    await node.count_delayed("alice")
    ends = await asyncio.gather(*node.call("mallory", 1100, served=8), return_exceptions=True)
    assert [end.code for end in ends if isinstance(end, RequestRefused)] == [CODE.RESOURCE_EXHAUSTED] * (100 - 16)
    assert await node.count_delayed("mallory", 100, served=8)


@pytest.mark.parametrize("is_revoked", [False, True])
async def test_a_server_makes_a_busy_client_give_way_to_another_unless_that_is_revoked(
    served, monkeypatch, is_revoked
):
    paced = []

    async def note(_, pieces, name):
        paced.append(name.rpartition("/")[2])

    monkeypatch.setattr(Pace, "begin", note)
    served.payments.is_slow = True
    async with served.client() as alice, served.dial(served.authority.tls(PeerKind.CLIENT, "shop")) as shop:
        slow = [login(shop) for _ in range(8)]
        await served.wait_for("request", len(slow))
        if is_revoked:
            revoked = {served.authority.identity(PeerKind.CLIENT, "shell"): math.inf}
            served.server.renew(replace(served.server.tls, revoked=revoked))
        await asyncio.gather(pay(alice, LOGGED_IN), return_exceptions=True)
        await pay(shop, LOGGED_IN)
    assert paced == ([] if is_revoked else ["shop"])
