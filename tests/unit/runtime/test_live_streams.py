"""All streams of a caller that is cut off end at once, and those of others continue."""

import asyncio

import grpc
import pytest

from nodes.rpc.errors import RpcError
from nodes.rpc.live_streams import LiveStreams

REVOKED = RpcError(grpc.StatusCode.PERMISSION_DENIED, "the certificate was revoked")


async def test_every_stream_of_a_refused_caller_ends_with_the_refusal_and_no_other_does():
    live = LiveStreams()

    async def serve(caller):
        with live.hold(caller):
            await asyncio.Event().wait()

    def demand(caller):
        if caller == "thief":
            raise REVOKED

    streams = [asyncio.create_task(serve(caller)) for caller in ("thief", "alice", "thief")]
    await asyncio.sleep(0)
    live.end_refused(demand)
    for stream in streams[::2]:
        with pytest.raises(RpcError, match="was revoked"):
            await asyncio.wait_for(stream, 20)
    assert not streams[1].done()
    streams[1].cancel()
    with pytest.raises(asyncio.CancelledError):
        await streams[1]
