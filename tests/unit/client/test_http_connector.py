"""The contract of a connector over HTTP: the client, the server, and the OpenAPI document."""

import json
import re
import ssl
import time
from contextlib import closing, contextmanager, suppress
from dataclasses import fields, replace
from decimal import Decimal
from http.client import HTTPSConnection
from importlib.resources import files
from socketserver import BaseRequestHandler, TCPServer
from typing import get_args

import pytest

from interbank.connector import CLEARING, Account, Answer, Posting, Refusal, Status, Transfer
from interbank.http_connector import BODY_MAX, HttpConnector, HttpConnectorError, load_context
from orchestrator.pki.connector import create_test_certificates
from tests.support.memory_ledger import MemoryLedger
from tests.support.served_connector import files_of, serving
from tests.support.server_thread import in_thread

DOCUMENT = json.loads((files("interbank") / "connector.openapi.json").read_text())
SCHEMAS = DOCUMENT["components"]["schemas"]
TRANSFER = Transfer("a" * 32, CLEARING, "alice", 2**53 + 1, "INR", 'a "reference" \\')


@pytest.fixture(scope="module")
def certs(tmp_path_factory):
    create_test_certificates(folder := tmp_path_factory.mktemp("certs"))
    return folder


def connect(url, certs, **options):
    return closing(HttpConnector(url, *files_of(certs, "node"), **options))


def request(server, certs, method, path, body=None):
    context = load_context(ssl.PROTOCOL_TLS_CLIENT, *files_of(certs, "node"))
    with closing(HTTPSConnection("127.0.0.1", server.server_port, context=context)) as connection:
        connection.request(method, path, body and json.dumps(body))
        with connection.getresponse() as response:
            return response.status, json.load(response)


@contextmanager
def responding(certs, *chunks, pause_s=0.0):
    """Yield the URL of a server that sends these bytes on each connection, and closes it."""
    context = load_context(ssl.PROTOCOL_TLS_SERVER, *files_of(certs, "server"))

    class Handler(BaseRequestHandler):
        def handle(self):
            with suppress(OSError), context.wrap_socket(self.request, server_side=True) as connection:
                if connection.recv(65536).startswith(b"POST"):
                    connection.recv(65536)  # the body
                for chunk in chunks:
                    connection.sendall(chunk)
                    time.sleep(pause_s)

    with in_thread(TCPServer(("127.0.0.1", 0), Handler)) as server:
        yield f"https://127.0.0.1:{server.server_address[1]}"


def ok(body):
    return f"HTTP/1.1 200 OK\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()


def test_the_three_calls_arrive_exactly_and_ignore_a_proxy(certs, monkeypatch):
    monkeypatch.setenv("https_proxy", "http://127.0.0.1:1")
    with serving(MemoryLedger(alice=0), certs) as (_, url), connect(url, certs) as ledger:
        unknown = replace(TRANSFER, id="b" * 32, credit="bob")
        assert ledger.transfer([TRANSFER, unknown]) == [Answer("a" * 32), Answer("b" * 32, "account_not_found")]
        assert ledger.accounts(["alice", "bob"]) == [Account("alice", "INR", "active", 2**53 + 1, 2**53 + 1)]
        assert ledger.transfers(0, 10) == [Posting(1, TRANSFER)]
        with pytest.raises(HttpConnectorError, match=r"HTTP 500: .*other content"):
            ledger.transfer([replace(TRANSFER, amount_minor=1)])


def test_the_server_and_the_client_do_what_the_documents_examples_show(certs):
    seen = []
    with serving(MemoryLedger(alice=100_000, bob=0), certs) as (server, _):
        for path, operations in DOCUMENT["paths"].items():
            for method, operation in operations.items():
                query = "&".join(f"{each['name']}={each['example']}" for each in operation.get("parameters", []))
                body = operation["requestBody"]["content"]["application/json"] if method == "post" else {}
                response = operation["responses"]["200"]["content"]["application/json"]
                actual = request(server, certs, method.upper(), f"{path}?{query}", body.get("example"))
                assert actual == (200, response["example"])
                for each in filter(None, (body, response)):
                    assert_valid(each["example"], each["schema"])
                seen.append(operation["operationId"])
    assert sorted(seen) == ["accounts", "transfer", "transfers"]


def assert_valid(value, schema):
    schema = SCHEMAS[schema["$ref"].rpartition("/")[2]] if "$ref" in schema else schema
    if "enum" in schema:
        assert value in schema["enum"]
    elif schema["type"] == "string":
        assert re.search(schema.get("pattern", ""), value)
    elif schema["type"] == "array":
        for each in value:
            assert_valid(each, schema["items"])
    else:
        assert list(value) == schema["required"]
        for name, each in value.items():
            assert_valid(each, schema["properties"][name])


def test_the_document_has_every_field_and_value_of_the_contract():
    for kind in (Transfer, Answer, Account, Posting):
        assert SCHEMAS[kind.__name__]["required"] == [each.name for each in fields(kind)]
    assert SCHEMAS["Answer"]["properties"]["refusal"]["enum"] == [*get_args(Refusal), None]
    assert SCHEMAS["Account"]["properties"]["status"]["enum"] == list(get_args(Status))


@pytest.mark.parametrize(
    ("response", "error"),
    [
        (ok('{"answers": [{"id": "a"}]}'), r'answers\[0\] must be an object with "refusal"'),
        (ok('{"answers": [{"id": "a", "refusal": ""}]}'), "refusal must be one of insufficient_funds"),
        (ok('{"answers": [{"id": 1, "refusal": null}]}'), "id must be a string"),
        (ok("[]"), 'must be an object with "answers"'),
        (ok("<html>"), "invalid response"),
        (ok("[" * 100_000), "invalid response"),
        (ok(" " * (BODY_MAX + 1)), "larger than 4,194,304 bytes"),
        (b"HTTP/1.1 307 Moved\r\nLocation: https://example.org/\r\nContent-Length: 0\r\n\r\n", "HTTP 307"),
        (b"nonsense\r\n", "BadStatusLine"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_any_other_response_is_an_error(certs, response, error):
    with (
        responding(certs, response) as url,
        connect(url, certs) as ledger,
        pytest.raises(HttpConnectorError, match=error),
    ):
        ledger.transfer([TRANSFER])


def test_a_json_number_is_no_amount(certs):
    body = '{"postings": [{"position": 1}]}'
    with responding(certs, ok(body)) as url, connect(url, certs) as ledger:  # noqa: SIM117
        with pytest.raises(HttpConnectorError, match="position must be a string of up to 19 digits"):
            ledger.transfers(0, 1)


def test_a_server_that_trickles_cannot_hold_a_call(certs):
    with (
        responding(certs, b"HTTP/1.1 200 OK\r\nX: ", *[b"x"] * 5000, pause_s=0.01) as url,
        connect(url, certs, timeout_s=0.3) as ledger,
        pytest.raises(HttpConnectorError, match=r"no answer within 0\.3 s"),
    ):
        ledger.transfers(0, 1)


def test_a_connection_that_the_server_has_closed_is_replaced(certs):
    with responding(certs, ok('{"postings": []}')) as url, connect(url, certs) as ledger:
        assert ledger.transfers(0, 1) == ledger.transfers(0, 1) == []


def test_each_side_requires_a_certificate_from_its_ca(certs, tmp_path):
    create_test_certificates(tmp_path)
    ca, certificate, key = files_of(certs, "node")
    other_ca, *other = files_of(tmp_path, "node")
    with serving(memory := MemoryLedger(alice=0), certs) as (_, url):
        for each in ((other_ca, certificate, key), (ca, *other), files_of(certs, "server")):
            with pytest.raises(HttpConnectorError):
                HttpConnector(url, *each).transfer([TRANSFER])
    assert not memory.answered


@pytest.mark.parametrize("url", ["http://localhost", "https://", "https://a:secret@localhost", "https://a?b"])
def test_only_a_plain_https_url_is_accepted(certs, url):
    with pytest.raises(ValueError, match="must be https://HOST"):
        HttpConnector(url, *files_of(certs, "node"))


def test_the_server_passes_no_invalid_value_in_either_direction(certs):
    negative = {"id": "a", "debit": CLEARING, "credit": "alice", "currency": "INR", "reference": "r"}
    with serving(memory := MemoryLedger(alice=Decimal(1)), certs) as (server, _):
        for amount in ("-1", "0", 1, "1.5"):
            body = {"transfers": [negative | {"amount_minor": amount}]}
            assert request(server, certs, "POST", "/v1/transfers", body)[0] == 400
        assert request(server, certs, "GET", "/v1/transfers")[0] == 400
        assert request(server, certs, "GET", "/")[0] == 404
        status, body = request(server, certs, "POST", "/v1/accounts/lookup", {"names": ["alice"]})
    assert (status, not memory.answered) == (500, True)
    assert "accounts[0].balance_minor must be int, but is Decimal('1')" in body["error"]


@pytest.mark.slow
def test_the_journal_is_read_in_pages_and_a_url_keeps_its_path(certs):
    transfers = [replace(TRANSFER, id=letter * 32, amount_minor=1) for letter in "abcd"]
    with serving(MemoryLedger(alice=0), certs) as (_, url), connect(f"{url}/", certs) as ledger:
        ledger.transfer(transfers)
        assert [posting.transfer for posting in ledger.transfers(1, 2)] == transfers[1:3]
        with connect(f"{url}/other", certs) as other, pytest.raises(HttpConnectorError, match="404"):
            other.transfers(0, 1)
