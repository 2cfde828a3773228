"""Which calls a follower holds, forwards and repeats, and what it then says about their outcome."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from interbank.names import Identity, PeerKind
from interbank.v1 import payment_pb2
from nodes.replica.router import Route, RouteLost, Router
from nodes.rpc.errors import PermissionDenied, Unavailable
from tests.support.timing import run_ready_tasks

CLIENT, BANK = Identity("test", PeerKind.CLIENT, "shell"), Identity("test", PeerKind.BANK, "HDFC")
DENIED = PermissionDenied("no")


async def test_held_calls_fail_as_soon_as_the_follower_is_known_to_be_cut_off():
    router = Router(hold_s=3600, server=None, own_files={})
    with router.use(Route()):
        pass
    held = asyncio.create_task(router.intercept(SimpleNamespace(method=path_of("Pay"), is_in_parts=False), None))
    await asyncio.sleep(0)
    assert router.expects_leader
    assert not held.done()
    router.set_cut_off(True)
    assert not router.expects_leader
    with pytest.raises(Unavailable, match="cannot reach its leader"):
        await asyncio.wait_for(held, 10)


def follower(hold_s=3600, own_files=()):
    server = Mock(tls=Mock(identity=BANK), verify_certificate=lambda call: call.peer.identity)
    return Router(hold_s, server, dict(own_files))


def path_of(method):
    return f"/{payment_pb2.DESCRIPTOR.package}.PaymentService/{method}"


async def outcome(router, method="Pay", peer=CLIENT, proxy=None, is_in_parts=False):
    call = Mock(
        method=path_of(method),
        request=payment_pb2.PayRequest(),
        peer=Mock(identity=peer),
        proxy=proxy and Mock(identity=proxy),
        is_in_parts=is_in_parts,
    )
    try:
        return await router.intercept(call, None)
    except Unavailable as error:
        return "not started" if error.retry_after_s else "unknown"
    except PermissionDenied:
        return "denied"


@pytest.mark.parametrize(
    ("method", "attempts", "expected"),
    [
        ("Pay", [DENIED], "denied"),
        ("Pay", [RouteLost, "paid"], "paid"),
        ("Pay", [RouteLost, DENIED], "unknown"),
        ("Pay", [RouteLost, Unavailable("busy", retry_after_s=1)], "unknown"),
        ("GetPayment", [RouteLost, DENIED], "denied"),
        ("PayMany", [RouteLost, "paid"], "unknown"),
    ],
)
async def test_a_call_that_may_have_run_is_repeated_only_if_safe_and_never_reported_as_refused(
    method, attempts, expected
):
    with (router := follower()).use(Route(AsyncMock(side_effect=attempts))):
        assert await outcome(router, method) == expected


async def test_a_request_in_parts_is_not_repeated_because_its_parts_have_been_read():
    with (router := follower()).use(Route(AsyncMock(side_effect=[RouteLost, "paid"]))):
        assert await outcome(router, is_in_parts=True) == "unknown"


async def test_without_a_leader_a_call_in_flight_is_unknown_and_a_new_call_was_not_started():
    with (router := follower(hold_s=0)).use(Route(lambda _: asyncio.Future())):
        in_flight = asyncio.create_task(outcome(router))
        await run_ready_tasks()
    assert (await asyncio.wait_for(in_flight, 10), await outcome(router)) == ("unknown", "not started")


@pytest.mark.parametrize(
    ("peer", "proxy"), [(Identity("test", PeerKind.GATEWAY), None), (BANK, None), (CLIENT, BANK)]
)
async def test_a_follower_forwards_nothing_for_the_gateway_or_another_replica(peer, proxy):
    with (router := follower()).use(Route(AsyncMock())):
        assert await outcome(router, peer=peer, proxy=proxy) == "not started"


async def test_a_follower_reads_its_own_files_only_after_the_leader_has_allowed_the_call():
    router = follower(own_files={path_of("GetPayment"): AsyncMock(return_value="own")})
    with router.use(Route(AsyncMock(side_effect=[DENIED, "the leader's"]))):
        assert [await outcome(router, "GetPayment") for _ in range(2)] == ["denied", "own"]
