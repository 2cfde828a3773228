"""The client library against real nodes, as programs use it: in batches, threads, greenlets and forks."""

import inspect
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from importlib.util import find_spec
from itertools import islice

import pytest

from interbank import AsyncClient, Client, NotStarted, PaymentOrder, Unavailable
from tests.support.running_nodes import connect

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster]


def request(amount="0.01", payee="bob@HDFC", **options):
    return PaymentOrder.create("alice@ICICI", payee, amount, "INR", **options)


async def done(result):
    return await result if inspect.isawaitable(result) else result


@pytest.mark.parametrize("kind", [Client, AsyncClient])
async def test_pay_many_gives_each_payment_its_own_answer_in_order(nodes, kind):
    key = f"salary of {kind.__name__}"
    cases = [
        (request(idempotency_key=key), "committed"),
        (request("9999999"), "declined"),
        (request(payee="bob@NOWHERE"), "NotFound"),
        (request(memo="x" * 200_000), "InvalidArgument"),
        (request(idempotency_key=key), "committed"),
        (request("0.02", idempotency_key=key), "IdempotencyConflict"),
        *((request(memo="₹" * 140), "committed") for _ in range(300)),
    ]
    client = connect(nodes, kind)
    await done(client.login("Alice", "alice123"))
    before = (await done(client.balances("ICICI"))).balances[0].posted
    answers = await done(client.pay_many(each for each, _ in cases))
    assert [(each.payment_id, getattr(each, "outcome", type(each).__name__)) for each in answers] == [
        (each.payment_id, expected) for each, expected in cases
    ]
    assert before - (await done(client.balances("ICICI"))).balances[0].posted == Decimal("3.01")
    assert (await done(client.payment(key))).amount == answers[0].amount == Decimal("0.01")
    history = list(client.history()) if kind is Client else [view async for view in client.history()]
    assert {view.payment_id for view in islice(history, 302)} >= {each.payment_id for each in answers[4:]}
    await done(client.close())


def test_threads_renew_an_ended_session_once(nodes):
    with connect(nodes) as client, connect(nodes) as other, ThreadPoolExecutor(8) as threads:
        client.login("alice", "alice123")
        other.login("alice", "alice123")
        other.logout(everywhere=True)
        answers = threads.map(client.pay_many, [[request() for _ in range(1 + n % 2)] for n in range(8)])
        assert {each.outcome for answer in answers for each in answer} == {"committed"}
        assert len(client.sessions()) == 1


def test_payments_wait_for_a_gateway_that_restarts(nodes):
    with connect(nodes) as client, ThreadPoolExecutor(1) as thread:
        client.login("alice", "alice123")
        nodes.kill("gateway")
        failed = client.pay_many([request(), request()], timeout=0.2)
        assert all(nodes.addresses["gateway"] in str(error) for error in failed)
        paying = thread.submit(client.pay_many, [request(), request()], timeout=60)
        nodes.start("gateway")
        assert [each.outcome for each in paying.result()] == ["committed"] * 2


def test_a_wrong_port_is_named_with_the_cause(nodes):
    with Client("127.0.0.1:1", connect(nodes)._tls, retry=False) as client:
        with pytest.raises(Unavailable, match=r"unavailable at 127\.0\.0\.1:1 \(.*Connection refused"):
            client.login("alice", "alice123")
        answers = client.pay_many([request(), request()])
    assert [(type(each), each.may_have_moved) for each in answers] == [(NotStarted, False)] * 2


PROGRAM = """
import os, sys, interbank
address, ca, certificate, key = sys.argv[1:]
client = interbank.Client(address, ca=ca, certificate=certificate, key=key)
client.login("alice", "alice123")
def pay(count=1):
    requests = [interbank.PaymentOrder.create("alice@ICICI", "bob@HDFC", "0.01", "INR") for _ in range(count)]
    return {getattr(each, "outcome", None) or each.message for each in client.pay_many(requests)}
"""
FORK = """
if os.fork():
    os.wait()
print(pay(2), flush=True)
"""
PATCH = "import gevent.monkey; gevent.monkey.patch_all()\n"
GREENLETS = """
paying = [gevent.spawn(lambda count: set().union(*(pay(count) for _ in range(8))), 1 + n % 2) for n in range(40)]
ticks = 0
while not all(each.dead for each in paying):
    gevent.sleep(0.001)
    ticks += 1
print(set().union(*(each.get() for each in paying)), ticks > 1)
"""


def run(nodes, program, **environment):
    command = [sys.executable, "-c", program, nodes.addresses["gateway"], *nodes.client_files[:3]]
    return subprocess.check_output(command, env=os.environ | environment, text=True, timeout=60).splitlines()


def test_a_client_that_logged_in_before_a_fork_works_in_both_processes(nodes):
    assert run(nodes, PROGRAM + FORK) == ["{'committed'}"] * 2


def test_a_fork_that_grpc_cannot_survive_is_an_error_with_a_remedy(nodes):
    # Like a worker of multiprocessing, the child skips the finalizers, which would enter the broken copy of gRPC.
    child, parent = run(nodes, PROGRAM + FORK + "os._exit(0)", GRPC_ENABLE_FORK_SUPPORT="0")
    assert ("log in separately in each worker" in child, parent) == (True, "{'committed'}")


@pytest.mark.skipif(find_spec("gevent") is None, reason="needs gevent")
def test_greenlets_share_a_client_without_blocking_each_other(nodes):
    assert run(nodes, PATCH + PROGRAM + GREENLETS) == ["{'committed'} True"]


@pytest.mark.skipif(find_spec("gevent") is None, reason="needs gevent")
def test_a_worker_may_patch_with_gevent_after_the_fork_as_under_gunicorn_preload(nodes):
    worker = "if os.fork():\n    sys.exit(os.wait()[1] != 0)\n"
    assert run(nodes, PROGRAM + worker + PATCH + GREENLETS) == ["{'committed'} True"]
