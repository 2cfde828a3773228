"""What happens to the calls that a follower holds while it has no route to a leader."""

import asyncio
from types import SimpleNamespace

import pytest

from nodes.replica.router import Route, Router
from nodes.rpc.errors import Unavailable


async def test_held_calls_fail_as_soon_as_the_follower_is_known_to_be_cut_off():
    router = Router(hold_s=3600, server=None, own_files={})
    with router.use(Route()):
        pass
    held = asyncio.create_task(router.intercept(SimpleNamespace(method="/interbank.v1.PaymentService/Pay"), None))
    await asyncio.sleep(0)
    assert router.expects_leader
    assert not held.done()
    router.set_cut_off(True)
    assert not router.expects_leader
    with pytest.raises(Unavailable, match="cannot reach its leader"):
        await asyncio.wait_for(held, 10)
