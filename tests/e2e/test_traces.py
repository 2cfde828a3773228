"""Traces, as an OTLP/HTTP receiver decodes them with the protocol's own messages."""

import asyncio
import secrets
import socket
import ssl
import subprocess
import sys
import uuid
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx
import psutil
import pytest
from opentelemetry import trace
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.trace.v1.trace_pb2 import Status

from interbank import AsyncClient, Client, PaymentOrder
from tests.support.logs import read_lines
from tests.support.replicated import ReplicatedCluster
from tests.support.running_cluster import RunningCluster, environment
from tests.support.server_thread import in_thread
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

PARENT = "00f067aa0ba902b7"
PAYER, PAYEE = "alice@HDFC", "bob@ICICI"
PHASES = [("HDFC", "post"), ("HDFC", "prepare"), ("ICICI", "post"), ("ICICI", "prepare"), ("gateway", "decide")]


def attributes(item):
    return {each.key: getattr(each.value, each.value.WhichOneof("value")) for each in item.attributes}


class Receiver(ThreadingHTTPServer):
    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.requests, self.spans = [], []

    def find(self, trace_id, count=6):
        """Wait for ``count`` spans of a trace, and return them as sorted (service, name, span)."""

        def found():
            return [each for each in self.spans if each[2].trace_id.hex() == trace_id]

        wait_until(lambda: len(found()) >= count, f"{count} spans")
        return sorted(found(), key=lambda each: each[:2])

    def requests_of(self, payment_id):
        return [span for *_, span in self.spans if attributes(span).get("interbank.payment_id") == payment_id]


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["content-length"]))
        self.server.requests.append((self.path, self.headers["x-tenant"], body))
        for group in ExportTraceServiceRequest.FromString(body).resource_spans:
            service = attributes(group.resource)["service.name"]
            self.server.spans += [(service, span.name, span) for each in group.scope_spans for span in each.spans]
        self.send_response(200)
        self.end_headers()

    def log_message(self, *_):
        pass


@pytest.fixture(scope="module")
def receiver():
    with in_thread(Receiver()) as server:
        yield server


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, receiver):
    with ReplicatedCluster(
        tmp_path_factory.mktemp("traces"), is_web=True, lease_duration="5s", has_sbi=False
    ) as cluster:
        cluster.run(
            "up",
            OTEL_EXPORTER_OTLP_ENDPOINT=f"http://127.0.0.1:{receiver.server_port}",
            OTEL_EXPORTER_OTLP_HEADERS="x-tenant=seven",
            OTEL_BSP_SCHEDULE_DELAY="20",
            FASTAPI_OTEL_AUTO_CONFIGURE="true",
        )
        yield cluster


@pytest.fixture(scope="module")
def follower(cluster):
    leader = cluster.leader("gateway")
    return next(each.address for each in cluster.config.members_of("gateway") if each.name != leader)


@pytest.fixture(scope="module")
def clients(cluster, follower):
    with (
        Client(follower, cluster.folder / "certs", "shell") as alice,
        Client(follower, cluster.folder / "certs", "shell") as bob,
    ):
        alice.login("alice", "alice123")
        bob.login("bob", "bob123")
        yield alice, bob


@contextmanager
def current_span(*, is_sampled=True):
    """Act as an application that is in a span of its own. Provide the id of its trace."""
    trace_id = secrets.token_hex(16)
    context = trace.SpanContext(int(trace_id, 16), int(PARENT, 16), False, trace.TraceFlags(is_sampled))
    with trace.use_span(trace.NonRecordingSpan(context)):
        yield trace_id


def assert_whole(spans, method):
    *children, (service, name, request) = spans
    assert (service, name) == ("gateway", f"interbank.v1.PaymentService/{method}")
    assert [each[:2] for each in children] == PHASES
    assert request.parent_span_id.hex() == PARENT
    assert {span.parent_span_id for *_, span in children} == {request.span_id}
    return attributes(request)


@pytest.mark.ci
def test_a_payment_through_a_follower_is_one_trace_with_its_phases_in_order(clients, receiver):
    with current_span() as trace_id:
        result = clients[0].pay(PAYER, PAYEE, "1.00", "INR", memo="private words")
    spans = receiver.find(trace_id)
    shown = assert_whole(spans, "Pay")
    assert (shown["interbank.payment_id"], shown["interbank.outcome"]) == (result.payment_id, "committed")
    post, prepare, _, _, decide, request = (span for *_, span in spans)
    times = [request.start_time_unix_nano]
    for span in (prepare, decide, post):
        times += [span.start_time_unix_nano, span.end_time_unix_nano]
    assert times == sorted(times)
    assert all(span.start_time_unix_nano < span.end_time_unix_nano for span in (prepare, decide, post))
    for path, tenant, body in receiver.requests:
        assert (path, tenant) == ("/v1/traces", "seven")
        assert not any(secret in body for secret in (b"private words", b"eyJ", b"alice"))


@pytest.mark.ci
def test_every_kind_that_a_customer_orders_is_traced(clients, receiver):
    alice, bob = clients
    paid = alice.pay(PAYER, PAYEE, "1.00", "INR").transaction_id
    first, second = (alice.authorize(PAYER, PAYEE, "1.00", "INR").transaction_id for _ in range(2))
    for method, kind, order in [
        ("Authorize", "authorization", lambda: alice.authorize(PAYER, PAYEE, "1.00", "INR")),
        ("Refund", "refund", lambda: bob.refund(paid)),
        ("Capture", "capture", lambda: bob.capture(first)),
        ("Void", "void", lambda: bob.void(second)),
    ]:
        with current_span() as trace_id:
            order()
        assert assert_whole(receiver.find(trace_id), method)["interbank.kind"] == kind


@pytest.mark.ci
def test_each_payment_of_a_batch_has_its_own_spans_in_the_callers_trace(clients, receiver):
    with current_span() as trace_id:
        results = clients[0].pay_many([PaymentOrder.create(PAYER, PAYEE, "1.00", "INR") for _ in range(3)])
    assert len(receiver.find(trace_id, 18)) == 18
    assert [len(receiver.requests_of(each.payment_id)) for each in results] == [1, 1, 1]


@pytest.mark.ci
async def test_concurrent_payments_of_the_async_client_stay_in_their_own_traces(cluster, follower, receiver):
    async def pay():
        with current_span() as trace_id:
            return trace_id, (await client.pay(PAYER, PAYEE, "1.00", "INR")).payment_id

    async with AsyncClient(follower, cluster.folder / "certs", "shell") as client:
        await client.login("alice", "alice123")
        for trace_id, payment_id in await asyncio.gather(pay(), pay()):
            assert assert_whole(receiver.find(trace_id), "Pay")["interbank.payment_id"] == payment_id


@pytest.mark.ci
def test_a_decline_has_no_posting_and_a_replay_has_no_phases(clients, receiver):
    with current_span() as declined:
        result = clients[0].pay(PAYER, "nobody@HDFC", "1.00", "INR")
    with current_span() as replayed:
        clients[0].pay(PAYER, "nobody@HDFC", "1.00", "INR", idempotency_key=result.payment_id)
    with current_span() as later:
        clients[0].pay(PAYER, PAYEE, "1.00", "INR")
    receiver.find(later)
    *phases, (_, _, request) = receiver.find(declined, 2)
    assert [each[:2] for each in phases] == [("gateway", "decide")]
    assert attributes(request)["interbank.reason"] == "payee_account_not_found"
    [(_, _, request)] = receiver.find(replayed, 1)
    assert attributes(request)["interbank.replayed"]


@pytest.mark.ci
def test_a_payment_that_the_caller_does_not_sample_is_not_traced(clients, receiver):
    with current_span(is_sampled=False):
        result = clients[0].pay(PAYER, PAYEE, "1.00", "INR")
    with current_span() as later:
        clients[0].pay(PAYER, PAYEE, "1.00", "INR")
    receiver.find(later)
    assert not receiver.requests_of(result.payment_id)


@pytest.mark.ci
def test_the_api_passes_on_a_traceparent_and_ignores_a_malformed_one(cluster, receiver):
    certs, trace_id = cluster.folder / "certs", secrets.token_hex(16)
    context = ssl.create_default_context(cafile=certs / "ca/ca.crt")
    context.load_cert_chain(certs / "client/shell.crt", certs / "client/shell.key")
    with httpx.Client(base_url=cluster.api_url, verify=context, trust_env=False, timeout=30) as http:
        token = http.post("/v1/sessions", json={"user": "alice", "password": "alice123"}).json()["token"]

        def pay(traceparent):
            key = str(uuid.uuid4())
            headers = {"authorization": f"Bearer {token}", "idempotency-key": key, "traceparent": traceparent}
            body = {"payer_account": PAYER, "payee_account": PAYEE, "amount_minor": "100", "currency": "INR"}
            assert http.post("/v1/payments", json=body, headers=headers).status_code == 201
            wait_until(lambda: receiver.requests_of(key), "the request's span")
            return receiver.requests_of(key)[0]

        pay(f"00-{trace_id}-{PARENT}-01")
        assert_whole(receiver.find(trace_id), "Pay")
        for malformed in (b"\xff" * 55, "-" * 55, f"00-{'0' * 32}-{PARENT}-01", "0" * 9000):
            assert not pay(malformed).parent_span_id
    assert {path for path, *_ in receiver.requests} == {"/v1/traces"}
    assert {service for service, *_ in receiver.spans} == {"gateway", "HDFC", "ICICI"}


def test_a_bank_that_hangs_has_an_error_and_then_aborts(receiver, tmp_path):
    with RunningCluster(tmp_path, has_sbi=False, payment_timeout_s=2) as cluster:
        with (tmp_path / "cluster.yaml").open("a") as config:
            config.write("\nliveness: {hung_after: 1m}\n")
        endpoint = f"http://127.0.0.1:{receiver.server_port}/v1/traces"
        cluster.run("up", OTEL_EXPORTER_OTLP_TRACES_ENDPOINT=endpoint, OTEL_BSP_SCHEDULE_DELAY="20")
        bank = psutil.Process(cluster.nodes()["ICICI"].pid)
        with (
            Client(f"localhost:{cluster.gateway_port}", tmp_path / "certs", "shell") as client,
            current_span() as trace_id,
        ):
            client.login("alice", "alice123")
            bank.suspend()
            try:
                assert client.pay(PAYER, PAYEE, "1.00", "INR").reason == "bank_unavailable"
            finally:
                bank.resume()
        statuses = {(service, name): span.status.code for service, name, span in receiver.find(trace_id)}
    assert {key for key, code in statuses.items() if code == Status.STATUS_CODE_ERROR} == {("ICICI", "prepare")}
    assert {("HDFC", "abort"), ("ICICI", "abort")} <= statuses.keys()


def test_a_shutdown_exports_the_spans_that_are_still_queued(receiver, tmp_path):
    with RunningCluster(tmp_path, has_sbi=False) as cluster:
        endpoint = f"http://127.0.0.1:{receiver.server_port}"
        cluster.run("up", OTEL_EXPORTER_OTLP_ENDPOINT=endpoint, OTEL_BSP_SCHEDULE_DELAY="1000000")
        with (
            Client(f"localhost:{cluster.gateway_port}", tmp_path / "certs", "shell") as client,
            current_span() as trace_id,
        ):
            client.login("alice", "alice123")
            client.pay(PAYER, PAYEE, "1.00", "INR")
    # The shutdown does not wait for a slow bank, so only the gateway's own spans are certain.
    assert ("gateway", "decide") in [each[:2] for each in receiver.find(trace_id, count=2)]


def test_a_collector_that_never_answers_harms_neither_payments_nor_the_shutdown(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as silent, RunningCluster(tmp_path, has_sbi=False) as cluster:
        endpoint = f"http://127.0.0.1:{silent.getsockname()[1]}"
        cluster.run("up", OTEL_EXPORTER_OTLP_ENDPOINT=endpoint, OTEL_EXPORTER_OTLP_TIMEOUT="1000")
        with Client(f"localhost:{cluster.gateway_port}", tmp_path / "certs", "shell") as client:
            client.login("alice", "alice123")
            results = client.pay_many([PaymentOrder.create(PAYER, PAYEE, "0.01", "INR") for _ in range(3000)])
        assert {each.outcome for each in results} == {"committed"}
        silent.settimeout(30)
        with silent.accept()[0]:
            cluster.run("down")
    events = read_lines(tmp_path / "logs/supervisor.log")
    assert {each["reason_code"] for each in events if each["event"] == "terminated"} == {"exited"}


@pytest.mark.ci
def test_nodes_and_clients_do_not_import_opentelemetry():
    modules = "nodes.gateway.main, nodes.bank.main, interbank.client, interbank.async_client"
    program = f"import sys, {modules}; assert 'opentelemetry' not in sys.modules"
    subprocess.run([sys.executable, "-c", program], env=environment(), check=True)
