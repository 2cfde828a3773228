"""A flooded lane waits while a client in another lane is served, but never so that it harms those behind it."""

import asyncio

import grpc
import pytest

from nodes.rpc.floods import intake
from nodes.rpc.floods.intake import Intake, start_paced
from nodes.rpc.floods.right_of_way import Requester, RightOfWay

ALICE, BOB = Requester("laptop", "alice"), Requester("shop", "bob")
CALM, FLOODED = 0, 1


class Node:
    """Alice has a call in one lane, and somebody has ``calls`` in the other. The test moves the clock."""

    def __init__(self, calls=100, batch=2):
        self.now_s = 0.0
        self.way = RightOfWay(batch, clock=lambda: self.now_s)
        self.intake = Intake(2, self.way, lambda: self.now_s)
        self.call(CALM, ALICE)
        for call in range(calls):
            self.intake.opened(FLOODED, call)

    def call(self, lane, client, call="first"):
        self.intake.opened(lane, call)
        self.intake.served(lane, client)
        if client.user:
            self.way.claim(client)

    def is_held(self):
        assert not self.intake.must_wait(CALM)
        return self.intake.must_wait(FLOODED)


@pytest.mark.parametrize(
    ("calls", "hers", "is_held"), [(8, 1, False), (9, 1, True), (23, 3, False), (24, 3, True)]
)
def test_a_lane_waits_only_with_many_calls_and_eight_times_as_many_as_the_other(calls, hers, is_held):
    node = Node(calls)
    for call in range(hers - 1):
        node.call(CALM, ALICE, call)
    assert node.is_held() is is_held


def test_a_lane_waits_from_the_arrival_of_the_others_call_to_its_end():
    node = Node()
    node.intake.ended(CALM, "first")
    assert not node.is_held()
    node.intake.opened(CALM, "second")
    assert node.is_held()


def test_an_open_stream_does_not_prolong_the_wait_for_a_call():
    node = Node()
    node.now_s = 1
    node.call(CALM, ALICE, "second")
    assert node.is_held()
    node.intake.ended(CALM, "second")
    assert not node.is_held()


def test_no_lane_waits_for_somebody_who_is_not_logged_in_and_uses_the_lane_of_a_client_that_has_paused():
    node = Node()
    node.now_s = 1
    node.call(CALM, Requester("stranger"), "second")
    assert not node.is_held()


def test_no_lane_waits_for_a_call_that_is_itself_waiting():
    node = Node()
    node.now_s = 0.05
    assert not node.is_held()


def test_no_lane_waits_for_a_crowd():
    node = Node()
    node.way.count(ALICE, 50)
    assert not node.is_held()


@pytest.mark.parametrize("client", [BOB, Requester("supervisor")])
def test_a_lane_that_a_small_client_uses_does_not_wait_until_that_client_has_left(client):
    node = Node()
    node.call(FLOODED, client)
    assert not node.is_held()
    node.now_s = 10
    node.call(CALM, ALICE)
    assert node.is_held()


def test_a_flooder_is_not_taken_for_a_small_client_because_of_its_first_calls():
    node = Node()
    node.call(FLOODED, BOB)
    node.way.count(BOB, 50)
    assert node.is_held()


@pytest.mark.parametrize(("batch", "share"), [(2, 2 / 3), (12, 1 / 4)])
async def test_beside_a_client_that_never_pauses_a_lane_runs_the_more_the_larger_the_batches(
    monkeypatch, batch, share
):
    node, held_s = Node(batch=batch), 0.0

    async def sleep(for_s):
        nonlocal held_s
        held_s += for_s
        node.now_s += for_s

    monkeypatch.setattr(intake.asyncio, "sleep", sleep)
    while node.now_s < 5:
        node.call(CALM, ALICE)
        await node.intake.process_batch(FLOODED)
        node.now_s += 0.0003
    assert held_s / node.now_s == pytest.approx(share, abs=0.1)


def test_a_lane_remembers_only_its_newest_clients():
    node = Node()
    for number in range(1000):
        node.intake.served(CALM, Requester(f"shop-{number}"))
    assert len(node.intake._lanes[CALM].clients) == 8


async def test_a_server_that_stops_while_it_holds_back_a_call_ends_that_call():
    is_held, may_go = asyncio.Event(), asyncio.Event()

    async def process_batch():
        is_held.set()
        await may_go.wait()

    server = grpc.aio.server()
    port = server.add_insecure_port("localhost:0")
    await start_paced(server, process_batch)
    async with grpc.aio.insecure_channel(f"localhost:{port}") as channel, asyncio.timeout(20):
        call = channel.unary_unary("/no/method")(b"")
        await is_held.wait()
        stopping = asyncio.create_task(server.stop(60))
        await asyncio.sleep(0)
        may_go.set()
        await stopping
        assert await call.code() is grpc.StatusCode.UNIMPLEMENTED


async def test_a_paced_server_leaves_no_trace_in_its_event_loop():
    loop, before = asyncio.get_running_loop(), asyncio.all_tasks()
    server = grpc.aio.server()
    server.add_insecure_port("localhost:0")
    await start_paced(server, lambda: asyncio.sleep(0))
    assert loop.get_task_factory() is None
    await server.stop(0)
    assert asyncio.all_tasks() == before
