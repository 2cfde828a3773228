"""Floods: what one hostile program can send to a node, with or without a client's certificate.

Each flood takes a target and a count, and returns whether the node turned it away: by GOAWAY, a closed connection,
or a refusal. `python -m tests.integration.security.floods NAME COUNT TARGET` runs one in its own process,
again and again
until it is killed. `campaign` does that, because its own process must stay calm.
"""

import json
import os
import socket
import ssl
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc
from uuid_utils import uuid7

from interbank.v1 import payment_pb2, payment_pb2_grpc
from tests.integration.security import raw_http2 as raw
from tests.integration.security.raw_http2 import RawConnection, call_headers, frame


@dataclass(frozen=True)
class Target:
    """The address and TLS name of a node, and the PEM files of the flooder."""

    host: str
    port: int
    tls_name: str
    ca: str
    certificate: str
    key: str

    @contextmanager
    def tcp(self) -> Iterator[socket.socket]:
        """Connect, and say nothing."""
        with socket.create_connection((self.host, self.port), timeout=10) as line:
            yield line

    @contextmanager
    def tls(self) -> Iterator[ssl.SSLSocket]:
        """Connect and shake hands."""
        context = ssl.create_default_context(cafile=self.ca)
        context.set_alpn_protocols(["h2"])
        context.load_cert_chain(self.certificate, self.key)
        with self.tcp() as plain, context.wrap_socket(plain, server_hostname=self.tls_name) as line:
            yield line

    @contextmanager
    def http2(self, *, timeout_s: float = 10.0) -> Iterator[RawConnection]:
        """Connect, shake hands and send the preface."""
        with self.tls() as line:
            yield RawConnection(line, timeout_s=timeout_s)

    def channel(self) -> grpc.Channel:
        """Open a channel as a well-behaved client would."""
        shown = [Path(name).read_bytes() for name in (self.ca, self.key, self.certificate)]
        credentials = grpc.ssl_channel_credentials(*shown)
        options = [("grpc.ssl_target_name_override", self.tls_name), ("grpc.use_local_subchannel_pool", 1)]
        return grpc.secure_channel(f"{self.host}:{self.port}", credentials, options)


Flood = Callable[[Target, int], bool]
_held_s = 0.0
"""How long idle connections are held."""
_BURNT_EACH_S = 0.01
_REQUEST_BYTES = 4 * 1024 * 1024
_EMPTY_MESSAGE_BYTES = 5
"""All of them zeros."""


def idle_connections(target: Target, count: int) -> bool:
    """Connect, and send nothing."""
    with ExitStack() as held:
        for _ in range(count):
            held.enter_context(target.tcp())
        time.sleep(_held_s)
    return False


def idle_tls_connections(target: Target, count: int) -> bool:
    """Shake hands, and then send nothing."""
    with ExitStack() as held:
        for _ in range(count):
            held.enter_context(target.tls())
        time.sleep(_held_s)
    return False


def half_a_preface(target: Target, count: int) -> bool:
    """Stop in the middle of the HTTP/2 preface."""
    with ExitStack() as held:
        for _ in range(count):
            held.enter_context(target.tls()).sendall(raw.PREFACE[:10])
        time.sleep(_held_s)
    return False


def slow_headers(target: Target, count: int) -> bool:
    """Begin the headers of a call, and continue them with one empty frame after another."""
    with target.http2() as line:
        line.send(frame(raw.HEADERS, call_headers("PaymentService/Pay"), stream=1))
        for _ in range(count):
            if not line.send(frame(raw.CONTINUATION, b"", stream=1)):
                return True
    return False


def pings(target: Target, count: int) -> bool:
    """Ping far more often than any gRPC client may (CVE-2019-9512)."""
    with target.http2() as line:
        line.send(frame(raw.PING, bytes(8)) * count)
        return line.is_sent_away()


def rapid_reset(target: Target, count: int) -> bool:
    """Open calls and cancel each at once (CVE-2023-44487); read the responses, to keep the connection open."""
    with target.http2(timeout_s=3) as line:
        for first in range(1, 2 * count, 200):
            if not (line.send(raw.reset_streams(first, 100)) and line.attend()):
                return True
    return False


def rapid_reset_anew(target: Target, count: int) -> bool:
    """Do the same for a moment, then return on a new connection."""
    with target.http2() as line:
        for first in range(1, 2 * count, 200):
            line.send(raw.reset_streams(first, 100))
    return False


def header_bomb(target: Target, count: int) -> bool:
    """Send the headers of one call, 16 KB at a time (CVE-2024-27316), but end them eventually."""
    with target.http2() as line:
        line.send(frame(raw.HEADERS, call_headers("PaymentService/Pay"), stream=1))
        filler = raw.literal("x-filler", "x" * 16_000)
        if not all(line.send(frame(raw.CONTINUATION, filler, stream=1)) for _ in range(count)):
            return True
        line.send(frame(raw.CONTINUATION, flags=raw.END_HEADERS, stream=1))
        line.send(frame(raw.DATA, bytes(5), flags=raw.END_STREAM, stream=1))
        return line.is_answered()


def small_header_bomb(target: Target, count: int) -> bool:
    """Refer to one remembered header field by a byte each: 16 KB on the wire become 16 MB (CVE-2016-6581)."""
    with target.http2() as line:
        headers = call_headers("PaymentService/Pay") + raw.literal("x-filler", "x" * 4000, is_remembered=True)
        line.send(frame(raw.HEADERS, headers, stream=1))
        line.send(frame(raw.CONTINUATION, raw.REMEMBERED * 4, stream=1) * count)
        line.send(frame(raw.CONTINUATION, flags=raw.END_HEADERS, stream=1))
        return line.is_answered()


def settings(target: Target, count: int) -> bool:
    """Request the acknowledgement of settings again and again (CVE-2019-9515)."""
    with target.http2() as line:
        line.send(frame(raw.SETTINGS) * count)
    return False


def noise(target: Target, count: int) -> bool:
    """Send bytes that are not HTTP/2."""
    with target.tls() as line:
        connection = RawConnection(line)
        connection.send(b"\xff" * 1000 * count)
        return connection.is_sent_away()


def data_of_no_call(target: Target, count: int) -> bool:
    """Send data on a stream that was never opened."""
    with target.http2() as line:
        line.send(frame(raw.DATA, b"x" * 100, stream=7) * count)
    return False


def endless_message(target: Target, count: int) -> bool:
    """Announce a message of 4 GiB, and start to send it."""
    with target.http2() as line:
        headers = frame(raw.HEADERS, call_headers("PaymentService/Pay"), flags=raw.END_HEADERS, stream=1)
        line.send(headers + frame(raw.DATA, b"\0\xff\xff\xff\xff" + b"x" * 1000, stream=1))
        return line.is_answered()


def endless_requests(target: Target, count: int) -> bool:
    """Begin calls with requests of the largest allowed size, and withhold the last byte of each."""
    headers = call_headers("PaymentService/Pay")
    request = memoryview(bytes(1) + _REQUEST_BYTES.to_bytes(4) + bytes(_REQUEST_BYTES - 1))
    left = dict.fromkeys(range(1, 2 * count, 2), request)
    with target.http2() as line:
        for stream in left:
            line.send(frame(raw.HEADERS, headers, flags=raw.END_HEADERS, stream=stream))
        while any(left.values()):
            if not line.attend() or line.calls_ended:
                return True
            sent = {stream: line.send_data(stream, rest) for stream, rest in left.items()}
            left = {stream: rest[sent[stream] :] for stream, rest in left.items()}
            time.sleep(0 if any(sent.values()) else 0.001)
        return line.is_sent_away()


def silent_calls(target: Target, count: int) -> bool:
    """Begin calls, and never send their requests."""
    headers = call_headers("PaymentService/Pay")
    with target.http2() as line:
        for stream in range(1, 2 * count, 2):
            line.send(frame(raw.HEADERS, headers, flags=raw.END_HEADERS, stream=stream))
    return False


def silent_calls_everywhere(target: Target, count: int) -> bool:
    """Do the same on many connections, and hold them all."""
    headers = call_headers("PaymentService/Pay")
    calls = (frame(raw.HEADERS, headers, flags=raw.END_HEADERS, stream=stream) for stream in range(1, 161, 2))
    return _send_everywhere(target, count, b"".join(calls))


def untaken_answers(target: Target, count: int) -> bool:
    """Request the node's health on many connections, and read no response."""
    return _send_everywhere(target, count, raw.TAKE_NOTHING + raw.ask_health(80))


def _send_everywhere(target: Target, count: int, sent: bytes) -> bool:
    with ExitStack() as held:
        lines = []
        for _ in range(count):
            try:
                lines.append(held.enter_context(target.http2()))
            except TimeoutError:  # the port is shut to this host
                return True
            lines[-1].send(sent)
        time.sleep(_held_s)
        return not all(line.attend() for line in lines)


def sound_calls(target: Target, count: int) -> bool:
    """Request the node's health on ten connections at once, and read every response."""
    with ExitStack() as held:
        stubs = [health_pb2_grpc.HealthStub(held.enter_context(target.channel())) for _ in range(10)]
        for _ in range(10):
            request = health_pb2.HealthCheckRequest()
            calls = [stubs[number % 10].Check.future(request, timeout=30) for number in range(count)]
            assert {call.code() for call in calls} == {grpc.StatusCode.OK}
    return False


def single_payments(target: Target, count: int) -> bool:
    """Pay with one call each, on ten connections at once."""
    with ExitStack() as held:
        stubs = [payment_pb2_grpc.PaymentServiceStub(held.enter_context(target.channel())) for _ in range(10)]
        login = [_log_in(stubs[0])]
        for _ in range(3):
            calls = [stubs[number % 10].Pay.future(_make_payment(), 60, login) for number in range(count)]
            assert {call.code() for call in calls} == {grpc.StatusCode.OK}
    return False


def raw_payments(target: Target, count: int) -> bool:
    """Do the same with one write for each connection, which leaves the processors to the node and its clients."""
    with target.channel() as channel:
        headers = call_headers("PaymentService/Pay", _log_in(payment_pb2_grpc.PaymentServiceStub(channel)))
    each = count // 10
    with ExitStack() as held:
        lines = [held.enter_context(target.http2()) for _ in range(10)]
        for burst in range(3):
            for line in lines:
                requests = [_make_payment().SerializeToString() for _ in range(each)]
                line.send(raw.make_calls(headers, requests, first=1 + 2 * each * burst))
            while any(line.calls_ended < each * (burst + 1) for line in lines):
                if not all(line.attend() for line in lines):
                    return True
                time.sleep(0.05)
    return False


def logins(target: Target, count: int) -> bool:
    """Log in many times at once, with the right password."""
    with target.channel() as channel:
        stub = payment_pb2_grpc.PaymentServiceStub(channel)
        request = payment_pb2.LoginRequest(user="bob", password="bob123")
        codes = [call.code() for call in [stub.Login.future(request, timeout=30) for _ in range(count)]]
    assert set(codes) <= {grpc.StatusCode.OK, grpc.StatusCode.RESOURCE_EXHAUSTED}, set(codes)
    return grpc.StatusCode.RESOURCE_EXHAUSTED in codes


def empty_messages(target: Target, count: int) -> bool:
    """Send empty messages on as many payment streams as a certificate may have."""
    with target.channel() as channel:
        login = _log_in(payment_pb2_grpc.PaymentServiceStub(channel))
    headers = call_headers("PaymentService/PayMany", login)
    streams = range(1, 2 * 64, 2)
    with target.http2() as line:
        for stream in streams:
            line.send(frame(raw.HEADERS, headers, flags=raw.END_HEADERS, stream=stream))
        for _ in range(count):
            for stream in streams:
                line.send_data(stream, bytes(100 * _EMPTY_MESSAGE_BYTES))
            if not line.attend():
                return True
            time.sleep(0.01)
    return False


def malformed_payments(target: Target, count: int) -> bool:
    """Send full messages of malformed payments on eight streams, and read each refusal."""
    request = payment_pb2.PayManyRequest(payments=[payment_pb2.PayRequest()] * 4096)
    with target.channel() as channel, ThreadPoolExecutor(8) as readers:
        stub = payment_pb2_grpc.PaymentServiceStub(channel)
        login = _log_in(stub)
        streams = [stub.PayMany(iter([request] * count), timeout=60, metadata=[login]) for _ in range(8)]
        list(readers.map(list, streams))
    return False


def bulk_payments(target: Target, count: int) -> bool:
    """Pay as fast as the gateway allows, in full messages."""
    return _stream_payments(target, count, 4096)


def small_messages(target: Target, count: int) -> bool:
    """Pay as fast as the gateway allows, with one payment in each message."""
    return _stream_payments(target, count, 1)


def large_pages(target: Target, count: int) -> bool:
    """Read the largest page of history again and again, with too few calls at once to be noticed for them."""
    request = payment_pb2.ListPaymentsRequest(page_size=500)
    with target.channel() as channel, ThreadPoolExecutor(8) as readers:
        stub = payment_pb2_grpc.PaymentServiceStub(channel)
        login = [_log_in(stub)]
        if not stub.ListPayments(request, 60, login).next_page_token:
            _stream_payments(target, 1, request.page_size)
        list(readers.map(lambda _: stub.ListPayments(request, 60, login), range(count)))
    return False


def _stream_payments(target: Target, count: int, each: int) -> bool:
    messages = (payment_pb2.PayManyRequest(payments=[_make_payment() for _ in range(each)]) for _ in range(count))
    with target.channel() as channel:
        stub = payment_pb2_grpc.PaymentServiceStub(channel)
        list(stub.PayMany(messages, timeout=60, metadata=[_log_in(stub)]))
    return False


def _make_payment() -> payment_pb2.PayRequest:
    between = {"payer_account": "bob@HDFC", "payee_account": "charlie@SBI"}
    return payment_pb2.PayRequest(payment_id=str(uuid7()), amount_minor=1, currency="INR", **between)


def _log_in(stub: payment_pb2_grpc.PaymentServiceStub) -> tuple[str, str]:
    """Return the metadata entry of a login."""
    request = payment_pb2.LoginRequest(user="bob", password="bob123")
    return "authorization", f"Bearer {stub.Login(request, timeout=30).token}"


def strangers_calls(target: Target, count: int) -> bool:
    """Call many times at once, without a login."""
    with target.channel() as channel:
        stub = payment_pb2_grpc.PaymentServiceStub(channel)
        request = payment_pb2.PayRequest()
        codes = [call.code() for call in [stub.Pay.future(request, timeout=30) for _ in range(count)]]
    assert set(codes) <= {grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.RESOURCE_EXHAUSTED}, set(codes)
    return True


FLOODS: dict[str, tuple[Flood, int, bool]] = {
    "idle connections": (idle_connections, 400, False),
    "idle TLS connections": (idle_tls_connections, 100, False),
    "half a preface": (half_a_preface, 50, False),
    "slow headers": (slow_headers, 2000, False),
    "pings": (pings, 1000, True),
    "rapid reset": (rapid_reset, 10_000_000, True),
    "rapid reset, anew": (rapid_reset_anew, 500, False),
    "header bomb": (header_bomb, 500, True),
    "small header bomb": (small_header_bomb, 1000, True),
    "settings": (settings, 2000, False),
    "noise": (noise, 10, True),
    "data of no call": (data_of_no_call, 2000, False),
    "an endless message": (endless_message, 1, True),
    "endless requests": (endless_requests, 80, True),
    "silent calls": (silent_calls, 1000, False),
    "silent calls, more": (silent_calls_everywhere, 40, False),
    "untaken answers": (untaken_answers, 40, False),
    "800 sound calls": (sound_calls, 800, False),
    "800 payments": (single_payments, 800, False),
    "800 payments, raw": (raw_payments, 800, False),
    "a thousand logins": (logins, 1000, True),
    "empty messages": (empty_messages, 200, False),
    "malformed payments": (malformed_payments, 2, False),
    "bulk payments": (bulk_payments, 3, False),
    "small messages": (small_messages, 2000, False),
    "large pages": (large_pages, 50, False),
    "strangers' calls": (strangers_calls, 1000, True),
}
"""By name: the flood, its size in a test, and whether the node must turn it away."""


def burn(share: float) -> None:
    """Use this share of a processor, and contact nobody."""
    while True:
        begins = time.perf_counter()
        while time.perf_counter() - begins < share * _BURNT_EACH_S:
            pass
        time.sleep((1 - share) * _BURNT_EACH_S)


def main() -> None:
    """Flood until killed. The lowest priority stands in for a separate machine: everything else runs first."""
    global _held_s  # noqa: PLW0603 - this process does nothing else
    os.nice(19)
    _held_s = 60.0
    if sys.argv[1] == "burn":
        burn(float(sys.argv[2]))
    name, count, target = sys.argv[1:]
    flood = FLOODS[name][0]
    while True:
        try:
            flood(Target(**json.loads(target)), int(count))
        except (OSError, AssertionError, grpc.RpcError):  # a flooder does not give up
            time.sleep(0.01)


def command(name: str, count: int, target: Target) -> list[str]:
    """Return the command that runs a flood in its own process."""
    return [
        sys.executable,
        "-m",
        "tests.integration.security.floods",
        name,
        str(count),
        json.dumps(asdict(target)),
    ]


def burning(share: float) -> list[str]:
    """Return the command that uses as much processor time as a flooder does, and floods nobody."""
    return [sys.executable, "-m", "tests.integration.security.floods", "burn", f"{min(share, 1.0):.3f}"]


if __name__ == "__main__":
    main()
