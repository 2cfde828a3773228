"""A public URL passes only if a browser would reach this cluster's process there."""

import socket
import ssl
from contextlib import contextmanager, suppress
from socketserver import StreamRequestHandler, ThreadingTCPServer

import pytest

from interbank.names import PeerKind
from nodes.health.public_probe import RESPONDER_HEADER
from nodes.security.outgoing_proxy import Proxy
from orchestrator.admin.monitoring import public_urls
from tests.support.credentials import Authority
from tests.support.server_thread import in_thread
from tests.support.tinyproxy import CREDENTIALS, tinyproxy

GOOD = f"HTTP/1.1 200 OK\r\n{RESPONDER_HEADER.lower()}: ours\r\n\r\n"
FAILING, EXPIRING = "public_url_failing", "public_certificate_expiring"


@pytest.fixture
def authority(tmp_path, monkeypatch):
    """Return a private certificate authority that the host trusts."""
    authority = Authority(tmp_path / "ca")
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.ca))
    return authority


@contextmanager
def serving(authority, response=GOOD, days=(-1, 15)):
    files = authority.leaf(authority.identity(PeerKind.API), days=days)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.certificate, files.key)

    class Handler(StreamRequestHandler):
        def handle(self):
            with suppress(OSError), context.wrap_socket(self.request, server_side=True) as connection:
                connection.recv(4096)
                connection.sendall(response.encode())

    with in_thread(ThreadingTCPServer(("0.0.0.0", 0), Handler)) as server:
        yield f"https://localhost:{server.server_address[1]}"


def check(url, proxy=None):
    warning = public_urls.check_url("console.public_url", url, ["ours", ""], proxy)
    return warning and warning.code


@pytest.mark.parametrize(
    ("options", "code"),
    [
        ({}, None),
        ({"days": (-1, 13)}, EXPIRING),
        ({"days": (-9, -1)}, FAILING),
        ({"response": GOOD.replace("200", "502")}, FAILING),
        ({"response": GOOD.replace("200 OK", "302 Found\r\nLocation: /")}, FAILING),
        ({"response": GOOD.replace("ours", "theirs")}, FAILING),
        ({"response": "HTTP/1.1 200 OK\r\n\r\nWelcome to nginx!"}, FAILING),
        ({"response": "SSH-2.0\r\n\r\n"}, FAILING),
        ({"response": "x" * 100_000}, FAILING),
        ({"response": ""}, FAILING),
    ],
    ids=lambda value: str(value)[:50],
)
def test_only_our_process_behind_a_lasting_certificate_passes(authority, options, code):
    with serving(authority, **options) as url:
        assert check(url) == code


def test_a_certificate_for_another_name_or_from_another_authority_fails(authority, tmp_path):
    with serving(authority) as url, serving(Authority(tmp_path / "other")) as untrusted:
        assert [check(url.replace("localhost", "127.0.0.9")), check(untrusted)] == [FAILING] * 2


def test_a_server_that_hangs_or_is_gone_or_has_no_address_fails(monkeypatch):
    monkeypatch.setattr(public_urls, "_TIMEOUT_S", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as hung:
        url = f"https://127.0.0.1:{hung.getsockname()[1]}"
        assert check(url) == FAILING
    assert [check(url), check(f"https://{'x' * 64}.invalid")] == [FAILING] * 2


def test_the_outgoing_proxy_is_used_unless_it_opens_no_tunnel(authority, tmp_path):
    with serving(authority) as url, tinyproxy(tmp_path) as proxy:
        assert check(url, Proxy(proxy.url, CREDENTIALS.encode())) is None
        assert proxy.targets() == [url.removeprefix("https://")]
        assert check(url, Proxy(proxy.url)) is None
