"""A25 and A26: one client floods the gateway. Another keeps paying, and the gateway's memory stays small."""

import json
import socket
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

import grpc
import psutil
import pytest

from interbank.names import PeerKind
from interbank.tls import TlsFiles
from interbank.v1 import payment_pb2, payment_pb2_grpc
from tests.integration.security.floods import FLOODS, Target, single_payments
from tests.integration.security.raw_http2 import TAKE_NOTHING, RawConnection, call_headers, make_calls
from tests.integration.security.site import CODE, Site, run_site
from tests.support.running_nodes import Caller, read_lines
from tests.support.watching import wait_until

pytestmark = pytest.mark.cluster
GROWTH_MAX = 120 * 1024 * 1024
PAYMENTS_AT_LEAST = 5


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """Run a cluster for these tests only, so that no others suffer from the floods."""
    with run_site(tmp_path_factory.mktemp("flooded")) as site:
        # In batches of the usual size, the floods of payments would take minutes.
        site.nodes.kill("gateway")
        site.nodes.spawn("gateway", "--crowd-batch=32")
        for name in site.nodes.processes:
            site.nodes.wait_ready(name)
        yield site


def target_of(site: Site, flooder: str) -> Target:
    """Return the gateway as the target of a flooder with a certificate of its own."""
    host, port = site.host_and_port("gateway")
    files = site.leaf(PeerKind.CLIENT, flooder)
    names = map(str, (files.ca, files.certificate, files.key))
    return Target(host, port, site.peer("gateway").tls_name, *names)


@contextmanager
def paying(site: Site) -> Iterator[None]:
    """Let a well-behaved client pay meanwhile: every payment must commit, and there must be several."""
    ends, paid, failures = threading.Event(), [], []

    def pay_on(caller: Caller) -> None:
        try:
            while not ends.is_set() or len(paid) < PAYMENTS_AT_LEAST:
                paid.append(caller.pay("bob@HDFC", 1, timeout=10).outcome)
        except Exception as error:
            failures.append(error)

    with site.nodes.client("alice") as caller:
        thread = threading.Thread(target=pay_on, args=[caller])
        thread.start()
        try:
            yield
        finally:
            ends.set()
            thread.join(60)
    assert not failures
    assert set(paid) == {payment_pb2.OUTCOME_COMMITTED}


def size_of(site: Site) -> int:
    size: int = psutil.Process(site.nodes.processes["gateway"].pid).memory_info().rss
    return size


def ask_unread(site: Site, files: TlsFiles, user: str, count: int) -> RawConnection:
    """Request this many pages of history on a connection that accepts no byte of the responses."""
    request = payment_pb2.ListPaymentsRequest(page_size=500).SerializeToString()
    headers = call_headers("PaymentService/ListPayments", *site.as_user(user, files))
    host, port = site.host_and_port("gateway")
    plain = socket.create_connection((host, port), timeout=10)
    line = site.tls_context(files).wrap_socket(plain, server_hostname=site.peer("gateway").tls_name)
    connection = RawConnection(line)
    connection.send(TAKE_NOTHING + make_calls(headers, [request] * count))
    return connection


def test_a_client_that_reads_none_of_its_pages_is_refused_more_while_others_get_theirs(site):
    hoarder, other = site.leaf(PeerKind.CLIENT, "hoarder"), site.leaf(PeerKind.CLIENT, "reader")
    as_hoarder, as_other = site.as_user("alice", hoarder), site.as_user("bob", other)

    with site.nodes.client("alice") as alice:
        payments = [alice.request("bob@HDFC", 1) for _ in range(500)]
        requests = iter([payment_pb2.PayManyRequest(payments=payments)])
        assert sum(len(each.results) for each in alice.stub.PayMany(requests, timeout=60, metadata=alice.metadata))

    def heard_of(who: str) -> int:
        lines = (site.nodes.folder / "gateway.log").read_text().splitlines()
        return sum(who in line and "ListPayments" in line and '"event":"request"' in line for line in lines)

    def ask(channel: grpc.Channel, metadata: Any, pages: int) -> set[grpc.StatusCode]:
        stub = payment_pb2_grpc.PaymentServiceStub(channel)
        request = payment_pb2.ListPaymentsRequest(page_size=500)
        asked = [stub.ListPayments.future(request, timeout=60, metadata=metadata) for _ in range(pages)]
        return {each.code() for each in asked}

    with (
        site.nodes.channel("gateway", hoarder, PeerKind.CLIENT) as hoarders,
        site.nodes.channel("gateway", other, PeerKind.CLIENT) as others,
    ):
        assert ask(hoarders, as_hoarder, 1) == ask(others, as_other, 1) == {CODE.OK}
        with closing(ask_unread(site, hoarder, "alice", 75)) as connection:
            wait_until(lambda: heard_of("client/hoarder") > 75, "all of them being heard")
            assert CODE.RESOURCE_EXHAUSTED in ask(hoarders, as_hoarder, 60)
            assert connection.attend()
            assert ask(others, as_other, 1) == {CODE.OK}
        wait_until(lambda: ask(hoarders, as_hoarder, 1) == {CODE.OK}, "room")


def test_sixty_four_pages_requested_at_once_by_one_program_are_all_delivered(site):
    metadata = site.as_user("alice", site.leaf(PeerKind.CLIENT, "busy"))
    with target_of(site, "busy").channel() as channel:
        stub = payment_pb2_grpc.PaymentServiceStub(channel)
        request = payment_pb2.ListPaymentsRequest(page_size=500)
        calls = [stub.ListPayments.future(request, timeout=60, metadata=metadata) for _ in range(64)]
        assert {call.code() for call in calls} == {CODE.OK}


@pytest.mark.parametrize("name", FLOODS)
def test_a_flood_stops_nobody_else(site, name):
    flood, count, must_be_sent_away = FLOODS[name]
    before = size_of(site)
    with paying(site):
        is_sent_away = flood(target_of(site, f"flooder-{list(FLOODS).index(name)}"), count)
        with site.nodes.client("charlie") as late:  # a client that arrives only now is admitted, too
            late.balance("SBI")
    assert is_sent_away or not must_be_sent_away
    if name == "endless requests":  # found by the memory it takes, which is freed a moment later
        wait_until(lambda: size_of(site) - before < GROWTH_MAX, "the gateway being as small as it was")
    assert size_of(site) - before < GROWTH_MAX
    assert site.nodes.processes["gateway"].poll() is None


def test_a_client_that_is_cut_off_is_in_the_audit_log_and_refused_on_other_connections(site):
    flood, count, _ = FLOODS["rapid reset"]
    assert flood(target_of(site, "resetter"), count)
    audited = (site.nodes.folder / "audit.log").read_text().splitlines()
    [line] = [line for line in map(json.loads, audited) if line["certificate"].endswith("/client/resetter")]
    assert (line["did"], line["code"]) == ("denied", "RESOURCE_EXHAUSTED")
    again = site.call("PaymentService/Login", files=site.leaf(PeerKind.CLIENT, "resetter"))
    assert again.code is CODE.RESOURCE_EXHAUSTED
    assert "cut off" in again.details


def test_a_client_that_gives_way_is_named_in_the_log(site):
    with paying(site):
        single_payments(target_of(site, "flooder-again"), 100)
    [line, *_] = [line for line in read_lines(site.nodes.folder / "gateway.log") if line["event"] == "giving_way"]
    assert "/client/" in line["holder"]


def test_after_all_floods_the_books_add_up_and_nothing_is_in_doubt(site):
    for bank in site.books()[0].banks:
        assert not bank.faults
        assert bank.in_doubt == 0
