"""Every response has an ID under which its request is logged, and no node accepts an order for a fault."""

import asyncio
import re

import jwt
import pytest

from interbank.api_key_format import new_api_key
from nodes.http_server.server import WebServer
from tests.support.logs import read_lines
from tests.support.retention import is_retained


@pytest.fixture
async def send(serve, tmp_path):
    """Provide a function that sends a request, and returns the status and the lines with the response's ID."""
    port = await serve()

    async def send(target, header="Accept: */*", body=""):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        head = f"{target} HTTP/1.1\r\n{header}\r\nHost: localhost\r\nConnection: close\r\n"
        writer.write(f"{head}Content-Length: {len(body)}\r\n\r\n{body}".encode())
        response = (await reader.read()).decode()
        writer.close()
        [request_id] = re.findall(r"request-id: (http_\w{24})\r", response)
        lines = read_lines(tmp_path / "console.log")
        return int(response.split()[1]), [line for line in lines if line.get("request_id") == request_id]

    return send


async def test_every_kind_of_response_is_logged_under_a_new_id_with_its_code(send):
    for request, expected in [
        *[(("GET /echo", f"Request-Id: http_{'0' * 24}"), (200, None))] * 2,
        (("GET /statement?count=1",), (200, None)),
        (("GET /statement",), (400, "invalid_request")),
        (("GET /missing",), (404, "not_found")),
        (("POST /echo", "A: b", "x" * 17_000), (413, "too_large")),
        (("GET /echo", "Origin: https://other\r\nAccept: text/html"), (403, "foreign_origin")),
        (("GET /echo", "A: " + "x" * 18_000), (431, "too_large")),
        (("nonsense",), (400, "invalid_request")),
    ]:
        status, [line] = await send(*request)
        assert (status, line.get("code")) == expected
        assert line["status"] == status
    assert await send("GET /readyz") == await send("GET /livez") == (200, [])


async def test_a_bug_outside_the_application_has_an_id_too(send, monkeypatch):
    monkeypatch.delattr(WebServer, "_check_headers")
    status, [line] = await send("GET /echo")
    assert (status, line["code"]) == (500, "internal")


async def test_unverified_credentials_are_logged_only_as_a_claim_and_without_their_secret(send):
    tokens = [jwt.encode({"sub": user}, jwt.Key.load("k" * 32, "HS256")) for user in ("bob", "not a name")]
    for token, user in (new_api_key("eve"), "eve"), (tokens[0], "bob"), (tokens[1], None), ("ibk_é", None):
        _, [line] = await send("GET /echo", f"Authorization: Bearer {token}")
        assert (line.get("claimed_user"), line.get("user")) == (user, None)
        assert token[-16:] not in str(line)


@pytest.mark.slow
async def test_a_server_keeps_no_api_key_after_its_request(send):
    backwards = new_api_key("eve")[::-1]
    await send("GET /echo", f"Authorization: Bearer {backwards[::-1]}")
    await send("GET /echo")
    assert not is_retained(backwards)


async def test_an_order_for_a_fault_is_refused_on_every_path_even_if_it_is_empty(send):
    for target in "POST /echo", "GET /missing", "GET /readyz", "GET /livez":
        for header in "Test-Fault: response-lost", "TEST-FAULT:":
            status, [line] = await send(target, header)
            assert (status, line["code"]) == (400, "sandbox_only")


async def test_a_content_length_beyond_the_limit_is_refused_before_the_body_is_sent(serve):
    reader, writer = await asyncio.open_connection("127.0.0.1", await serve())
    writer.write(b"POST /echo HTTP/1.1\r\nHost: localhost\r\nContent-Length: 17000\r\n\r\n")
    assert (await reader.readline()).split()[1] == b"413"
    writer.close()
