"""A statement is streamed at its reader's pace, and one that fails midway cannot pass for a complete one."""

import asyncio

import httpx
import pytest

from tests.support.timing import until


@pytest.fixture
async def client(serve):
    async with httpx.AsyncClient(base_url=f"http://127.0.0.1:{await serve()}", trust_env=False) as client:
        yield client


@pytest.mark.parametrize(("count", "header"), [(1, "content-length"), (10, "transfer-encoding")])
async def test_a_short_statement_is_sent_whole_and_a_long_one_in_chunks(client, count, header):
    response = await client.get(f"/statement?count={count}")
    assert header in response.headers
    assert len(response.text.splitlines()) == 50 * count + 3


async def test_an_early_failure_has_a_status(client):
    assert (await client.get("/statement?count=1&fails=1")).status_code == 503


async def test_a_failure_midway_breaks_the_response_and_marks_the_file(client, caplog):
    lines = []
    async with client.stream("GET", "/statement?count=10&fails=1") as response:
        with pytest.raises(httpx.RemoteProtocolError, match="incomplete chunked read"):  # noqa: PT012
            async for line in response.aiter_lines():
                lines.append(line)
    assert lines[-1] == "Incomplete: the gateway has stopped"
    assert not [record for record in caplog.records if record.levelname == "ERROR"]


async def test_the_source_is_not_read_ahead_of_the_client_and_is_closed_when_the_client_leaves(serve, client):
    async with client.stream("GET", "/statement?count=1000"):
        seen = -1
        while seen != (seen := serve.state.parts_read):  # noqa: ASYNC110 - until the socket's buffers are full
            await asyncio.sleep(0.2)
        assert seen is not None
    await until(lambda: serve.state.parts_read is None)
