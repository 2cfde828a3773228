"""The guard against request forgery, with real sockets and the system's resolver."""

import asyncio
import os
import socket
import ssl
import subprocess
import threading
from contextlib import aclosing, asynccontextmanager, closing, suppress
from itertools import count
from types import SimpleNamespace

import pytest

from nodes.http_api import webhook_client
from nodes.http_api.webhook_client import ForbiddenUrl, Reply, WebhookClient
from nodes.security.outgoing_proxy import Proxy
from tests.support.plain_ca import plain_ca
from tests.support.timing import run_ready_tasks
from tests.support.tinyproxy import CREDENTIALS, tinyproxy
from tests.support.tools import require_programs
from tests.support.webhooks import receiving

LOOPBACK = ["127.0.0.0/8"]
PRIVATE_HOSTS = """
    localhost 127.0.0.1 127.1 2130706433 0x7f.1 0x7f000001 017700000001 0 0.0.0.0
    10.0.0.1 172.16.0.1 192.168.0.1 100.64.0.1 169.254.169.254 168.63.129.16 192.0.0.192 192.88.99.1 198.18.0.1
    224.0.0.1 240.0.0.1 255.255.255.255
    [::] [::1] [::127.0.0.1] [::ffff:127.0.0.1] [::ffff:100.64.0.1] [::ffff:0:7f00:1]
    [64:ff9b::a9fe:a9fe] [64:ff9b:1::1] [2002:7f00:1::1] [2001::1] [2001:db8::1] [3fff::1]
    [fc00::1] [fd00:ec2::254] [fe80::1] [fec0::1] [ff02::1] [ff0e::1]
""".split()  # noqa: SIM905


@pytest.fixture(scope="module")
def strict():
    return WebhookClient([])


@pytest.fixture
def receiver(tmp_path):
    with receiving(tmp_path / "requests") as receiver:
        yield receiver


@pytest.fixture
def dns(monkeypatch):
    """Return a list of answers, each a list of addresses. Every lookup of a name in ``.test`` takes the first."""
    answers, real = [], socket.getaddrinfo

    def getaddrinfo(host, *args, **options):
        hosts = answers.pop(0) if os.fsdecode(host).endswith(".test") else [host]
        return [found for each in hosts for found in real(each, *args, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    return answers


@asynccontextmanager
async def endless(start, repeated):
    """Provide the URL of a server whose response never ends."""

    async def respond(reader, writer):
        ended.clear()
        with closing(writer), suppress(OSError, asyncio.IncompleteReadError):
            await reader.readuntil(b"{}")
            writer.write(start)
            while True:
                writer.write(repeated)
                await writer.drain()
                await asyncio.sleep(0.001)
        ended.set()

    ended = asyncio.Event()
    ended.set()  # On a busy machine, the client can time out before it has connected or sent anything.
    async with await asyncio.start_server(respond, "127.0.0.1") as server:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        await ended.wait()


@pytest.mark.parametrize("host", PRIVATE_HOSTS)
async def test_a_host_that_is_not_public_is_refused_when_registered_and_when_used(strict, host):
    with pytest.raises(ForbiddenUrl, match="public address"):
        await strict.check(f"https://{host}/")
    assert "public address" in (await strict.post(f"https://{host}/", {}, b"")).error


@pytest.mark.parametrize(
    "url",
    [
        *("", "8.8.8.8", "https://", "file:///etc/passwd", "gopher://8.8.8.8", "http://8.8.8.8"),
        *("https://8.8.8.8:0", "https://8.8.8.8:65536", "https://8.8.8.8:x", "https://0177.0.0.1", "https://[::1"),
        *(
            "https://a:b@8.8.8.8",
            "https://8.8.8.8/\r\nX: y",
            "https://8.8.8.8/\0",
            "https://a..b",
            "https://xn--a",
        ),
    ],
)
async def test_a_malformed_or_unencrypted_url_is_refused(url):
    with pytest.raises(ForbiddenUrl):
        await WebhookClient(LOOPBACK).check(url)


@pytest.mark.parametrize("url", ["https://8.8.8.8", "https://[2606:4700::1111]:8443/a?b=c"])
async def test_a_public_address_is_accepted(strict, url):
    await strict.check(url)


async def test_each_request_resolves_once_and_connects_only_to_a_permitted_address(dns, receiver):
    client, url = WebhookClient(["127.0.0.2/32"]), f"http://shop.test:{receiver.port}"
    dns += [["127.0.0.2"], ["127.0.0.1", "127.0.0.2"], ["127.0.0.1"]]  # the receiver is at 127.0.0.1
    await client.check(url)
    assert (await client.post(url, {}, b"")).status is None
    assert "public address" in (await client.post(url, {}, b"")).error
    assert (receiver.requests(), dns) == ([], [])


async def test_the_next_address_is_tried_if_one_refuses_the_connection(dns, receiver):
    dns.append(["127.0.0.2", "127.0.0.1"])
    assert await WebhookClient(LOOPBACK).post(f"http://shop.test:{receiver.port}", {}, b"") == Reply(204)


@pytest.fixture
def tls(tmp_path):
    """Return the context of a server for shop.test, whose self-signed certificate is the file ``crt``."""
    require_programs("openssl")
    command = "openssl req -x509 -newkey ed25519 -nodes -keyout key -out crt -subj /CN=shop"
    command += " -addext subjectAltName=DNS:shop.test"
    subprocess.run(command.split(), cwd=tmp_path, check=True, capture_output=True)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "crt", tmp_path / "key")
    return tls


async def test_an_endpoint_may_have_a_plain_ca(tmp_path, monkeypatch):
    ca, tls = plain_ca(tmp_path)
    monkeypatch.setenv("SSL_CERT_FILE", str(ca))
    with receiving(tmp_path / "requests", tls) as receiver:
        assert await WebhookClient(LOOPBACK).post(f"https://127.0.0.1:{receiver.port}/", {}, b"") == Reply(204)


async def test_tls_verifies_the_name_of_the_url_at_the_checked_address(dns, tls, tmp_path, monkeypatch):
    names = []
    tls.sni_callback = lambda _connection, name, _context: names.append(name)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "crt"))
    untrusting, client = WebhookClient(LOOPBACK), WebhookClient(LOOPBACK)
    dns += [["127.0.0.1"]] * 3
    with receiving(tmp_path / "requests", tls) as receiver:
        url = f"https://shop.test:{receiver.port}/a?b=c"
        assert await client.post(url, {}, b"") == Reply(204)
        assert "CERTIFICATE_VERIFY_FAILED" in (await client.post(url.replace("shop", "other"), {}, b"")).error
        monkeypatch.delenv("SSL_CERT_FILE")
        assert "CERTIFICATE_VERIFY_FAILED" in (await untrusting.post(url, {}, b"")).error
    (request,) = receiver.requests()
    assert (names[0], request["path"]) == ("shop.test", "/a?b=c")
    assert request["headers"]["Host"] == f"shop.test:{receiver.port}"


@pytest.fixture
def proxy(tmp_path, monkeypatch):
    """Return a real proxy. 127.0.0.1 counts as public, and the certificate of `tls` as trusted."""
    monkeypatch.setattr(webhook_client, "_is_public", lambda address: str(address) == "127.0.0.1")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "crt"))
    with tinyproxy(tmp_path) as running:
        yield running


async def test_a_proxy_is_given_the_checked_address_and_never_a_name_or_a_private_address(
    dns, tls, proxy, tmp_path
):
    dns += [["127.0.0.2", "127.0.0.1"], ["127.0.0.2"], ["127.0.0.1"]]
    client = WebhookClient([], proxy=Proxy(proxy.url, CREDENTIALS.encode()))
    with receiving(tmp_path / "requests", tls) as receiver:
        url = f"https://shop.test:{receiver.port}/hook"
        assert await client.post(url, {}, b"") == Reply(204)
        assert "public address" in (await client.post(url, {}, b"")).error
        assert "CERTIFICATE_VERIFY_FAILED" in (await client.post(url.replace("shop", "other"), {}, b"")).error
    await client.aclose()
    assert proxy.targets() == [f"127.0.0.1:{receiver.port}"] * 2
    (request,) = receiver.requests()
    assert "proxy-authorization" not in map(str.lower, request["headers"])


async def test_only_allowed_networks_bypass_a_proxy_even_if_the_proxy_fails(tls, proxy, tmp_path, dns):
    dns += [["127.0.0.1"]] * 3
    with receiving(tmp_path / "requests", tls) as receiver:
        url = f"https://shop.test:{receiver.port}"
        for broken, problem in (
            (proxy.url, "does not accept the cluster's credentials"),
            ("http://127.0.0.1:1", "cannot be reached"),
        ):
            reply = await WebhookClient([], proxy=Proxy(broken)).post(url, {}, b"")
            assert reply.error == f"connection failed: the outgoing proxy {problem}"
        assert not receiver.requests()
        assert await WebhookClient(LOOPBACK, proxy=Proxy(proxy.url)).post(url, {}, b"") == Reply(204)


async def test_neither_a_redirect_nor_a_proxy_in_the_environment_is_followed(receiver, monkeypatch):
    for name, value in {"http_proxy": receiver.url, "all_proxy": receiver.url, "no_proxy": ""}.items():
        monkeypatch.setenv(name, value)
    receiver.respond = lambda _: (307, {"Location": "/elsewhere"})
    assert await WebhookClient(LOOPBACK).post(f"{receiver.url}/hook", {}, b"") == Reply(307)
    assert [each["path"] for each in receiver.requests()] == ["/hook"]  # a proxy would get the whole URL


@pytest.mark.parametrize(
    ("start", "repeated", "timeout_s", "reply"),
    [
        pytest.param(b"HTTP/1.1 200 OK\r\n\r\n", b"x" * 9999, 60, Reply(200), id="body"),
        pytest.param(
            b"HTTP/1.1 200 OK\r\nX: ", b"x" * 9999, 60, Reply(None, "", "no valid HTTP response"), id="head"
        ),
        pytest.param(
            b"", b"HTTP/1.1 100\r\n\r\n" * 999, 60, Reply(None, "", "a response in too many pieces"), id="interim"
        ),
        pytest.param(b"HTTP/1.1 200 OK\r\nX: ", b"x", 0.5, Reply(None, "", "timed out"), id="trickle"),
    ],
)
async def test_an_endless_response_is_cut_off(start, repeated, timeout_s, reply):
    async with aclosing(WebhookClient(LOOPBACK, timeout_s)) as client, endless(start, repeated) as url:
        assert await client.post(url, {}, b"{}") == reply


OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"


@pytest.fixture
async def persistent(dns):
    """Provide a client, and a server that gives its ``responses`` in turn. An empty one closes the connection.

    ``seen`` has the number of the connection of each request.
    """
    numbers = count()

    async def respond(reader, writer):
        number = next(numbers)
        with closing(writer), suppress(OSError, asyncio.IncompleteReadError):
            while await reader.readuntil(b"{}"):
                state.seen.append(number)
                if not (response := state.responses.pop(0) if state.responses else OK):
                    return
                writer.write(response)

    async def post(host="shop.test", address="127.0.0.1", user="bob"):
        dns.append([address])
        reply = await client.post(f"http://{host}:{server.sockets[0].getsockname()[1]}", {}, b"{}", user)
        await run_ready_tasks()
        return reply

    state = SimpleNamespace(seen=[], responses=[], post=post)
    async with (
        await asyncio.start_server(respond, "127.0.0.1") as server,
        aclosing(WebhookClient(LOOPBACK)) as client,
    ):
        yield state


async def test_a_connection_is_reused_only_for_its_user_and_host_and_an_address_that_was_just_checked(persistent):
    for options in {}, {}, {"user": "mallory"}, {"host": "other.test"}, {}:
        assert await persistent.post(**options) == Reply(200)
    assert "public address" in (await persistent.post(address="10.0.0.1")).error
    assert "refused" in (await persistent.post(address="127.0.0.2")).error
    assert persistent.seen == [0, 0, 1, 2, 0]


@pytest.mark.parametrize(
    ("responses", "status", "seen"),
    [
        pytest.param([OK, b""], 200, [0, 0, 1], id="closed"),
        pytest.param([OK, b"HTTP/1.1 408 Request Timeout\r\nConnection: close\r\n\r\n"], 200, [0, 0, 1], id="408"),
        pytest.param([OK, b"", b""], None, [0, 0, 1], id="the new connection fails too"),
        pytest.param([OK, b"nonsense\r\n\r\n"], None, [0, 0], id="a real failure"),
        pytest.param([OK + OK, b"HTTP/1.1 500 Oops\r\n\r\n"], 500, [0, 1], id="a response in advance"),
    ],
)
async def test_a_stale_connection_is_replaced_once_and_gives_no_result(persistent, responses, status, seen):
    persistent.responses += responses
    await persistent.post()
    assert ((await persistent.post()).status, persistent.seen) == (status, seen)


async def test_one_users_abandoned_lookups_leave_threads_for_others(monkeypatch):
    answered, real = threading.Event(), socket.getaddrinfo

    def getaddrinfo(host, *args):
        if host == b"slow.test":
            answered.wait()
        return real("127.0.0.1", *args)

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    monkeypatch.setattr(webhook_client, "_LOOKUPS_MAX", 3)
    monkeypatch.setattr(webhook_client, "_LOOKUPS_PER_USER", 2)
    client = WebhookClient([], timeout_s=0.02)
    try:
        for _ in range(4):
            assert (await client.post("https://slow.test", {}, b"", "mallory")).error == "timed out"
        with pytest.raises(ForbiddenUrl):
            await client.check("https://shop.test", "bob")
    finally:
        answered.set()
