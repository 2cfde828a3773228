"""A flooded lane waits while a client in another lane is served, but never so that it harms those behind it."""

import asyncio

import grpc
import pytest

from nodes.runtime.floods import intake
from nodes.runtime.floods.intake import Intake, start_paced
from nodes.runtime.floods.right_of_way import Requester, RightOfWay

ALICE, BOB = Requester("laptop", "alice"), Requester("shop", "bob")
CALM, FLOODED = 0, 1


class Node:
    """Alice has a call in one lane, and somebody has ``calls`` in the other. The test moves the clock."""

    def __init__(self, calls=100, batch=2):
        self.now_s = 0.0
        self.way = RightOfWay(batch, clock=lambda: self.now_s)
        self.intake = Intake(2, self.way, lambda: self.now_s)
        self.call(CALM, ALICE)
        for _ in range(calls):
            self.intake.opened(FLOODED)

    def call(self, lane, client):
        self.intake.opened(lane)
        self.intake.served(lane, client)

    def is_held(self):
        assert not self.intake.must_wait(CALM)
        return self.intake.must_wait(FLOODED)


@pytest.mark.parametrize(
    ("calls", "hers", "is_held"), [(8, 1, False), (9, 1, True), (23, 3, False), (24, 3, True)]
)
def test_a_lane_waits_only_with_many_calls_and_eight_times_as_many_as_the_other(calls, hers, is_held):
    node = Node(calls)
    for _ in range(hers - 1):
        node.call(CALM, ALICE)
    assert node.is_held() is is_held


def test_a_lane_waits_from_the_arrival_of_the_others_call_to_its_end():
    node = Node()
    node.intake.ended(CALM)
    assert not node.is_held()
    node.intake.opened(CALM)
    assert node.is_held()


def test_no_lane_waits_for_a_call_that_is_itself_waiting():
    node = Node()
    node.now_s = 0.05
    assert not node.is_held()


def test_no_lane_waits_for_a_crowd():
    node = Node()
    node.way.count(ALICE, 50)
    assert not node.is_held()


def test_a_lane_that_a_small_client_uses_does_not_wait_until_that_client_has_left():
    node = Node()
    node.call(FLOODED, BOB)
    assert not node.is_held()
    node.now_s = 10
    node.call(CALM, ALICE)
    assert node.is_held()


def test_a_flooder_is_not_taken_for_a_small_client_because_of_its_first_calls():
    node = Node()
    node.call(FLOODED, BOB)
    node.way.count(BOB, 50)
    assert node.is_held()


@pytest.mark.parametrize(("batch", "share"), [(2, 0.75), (18, 0.25)])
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
        node.intake.ended(CALM)
        node.call(CALM, ALICE)
        await node.intake.take_turn(FLOODED)
        node.now_s += 0.0003
    assert held_s / node.now_s == pytest.approx(share, abs=0.1)


async def test_a_paced_server_leaves_no_trace_in_its_event_loop():
    loop, before = asyncio.get_running_loop(), asyncio.all_tasks()
    server = grpc.aio.server()
    server.add_insecure_port("localhost:0")
    await start_paced(server, lambda: asyncio.sleep(0))
    assert loop.get_task_factory() is None
    await server.stop(0)
    assert asyncio.all_tasks() == before
