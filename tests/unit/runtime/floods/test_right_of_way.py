"""Crowds give way to clients that are much smaller and at work, and to nobody else."""

import asyncio
from unittest.mock import patch

import pytest

from nodes.rpc.floods.pace import Pace
from nodes.rpc.floods.right_of_way import Requester, RightOfWay

ALICE, BOB = Requester("laptop", "alice"), Requester("laptop", "bob")
SHOP, CUSTOMER = Requester("shop"), Requester("shop", "carol")


class Node:
    """A `RightOfWay` whose clock stands still until the test moves it."""

    def __init__(self, batch=2):
        self.now_s = 0.0
        self.way = RightOfWay(batch, clock=lambda: self.now_s)

    def work(self, client, requests=1):
        self.way.count(client, requests)
        self.way.claim(client)

    def gives_way(self, client, requests=1000):
        self.work(client, requests)
        return self.way.must_give_way(client)


@pytest.fixture
def node():
    return Node()


@pytest.mark.parametrize(
    ("other", "requests", "gives_way"),
    [(1, 8, False), (1, 9, True), (8, 9, True), (9, 71, False), (9, 72, True), (1000, 1000, False)],
)
@pytest.mark.parametrize("crowd", [SHOP, BOB], ids=["another certificate", "the same certificate"])
def test_a_crowd_gives_way_to_a_client_with_few_requests_or_an_eighth_of_its_own(
    node, crowd, other, requests, gives_way
):
    node.work(ALICE, other)
    assert node.gives_way(crowd, requests) is gives_way


@pytest.mark.parametrize(
    ("all_users", "requests", "gives_way"),
    [(9, 8, False), (18, 9, True), (19, 9, False), (1000, 63, False), (1000, 64, True)],
)
def test_a_user_gives_way_within_its_certificate_only_with_half_its_calls_or_64(
    node, all_users, requests, gives_way
):
    node.way.count(SHOP, all_users)
    node.work(CUSTOMER)
    assert node.gives_way(Requester("shop", "mallory"), requests) is gives_way
    assert not node.way.must_give_way(CUSTOMER)


def test_a_flood_shared_out_among_the_users_of_a_certificate_gives_way_to_another(node):
    node.work(ALICE)
    node.way.count(SHOP, 9)
    assert node.gives_way(CUSTOMER, 1)


@pytest.mark.parametrize("crowd", [CUSTOMER, SHOP])
def test_nobody_gives_way_to_itself(node, crowd):
    node.work(CUSTOMER)
    assert not node.gives_way(crowd)
    node.work(CUSTOMER)
    assert not node.way.must_give_way(crowd)


def test_bulk_does_not_give_way_to_the_reads_of_its_own_user(node):
    node.way.count(SHOP, 16)
    node.way.claim(CUSTOMER)
    assert not node.gives_way(CUSTOMER)


def test_the_users_of_a_crowd_have_no_right_of_way(node):
    node.way.count(SHOP, 1000)
    node.work(CUSTOMER)
    assert not node.gives_way(BOB)


@pytest.mark.parametrize(("calls_s", "expected_s", "forgotten_s"), [([0], 0.9, 1), ([0, 4, 8], 12.9, 13)])
def test_a_client_is_expected_for_a_second_or_for_five_if_it_keeps_coming(node, calls_s, expected_s, forgotten_s):
    for node.now_s in calls_s:
        node.work(ALICE)
    node.now_s = expected_s
    assert node.gives_way(SHOP)
    node.now_s = forgotten_s
    assert not node.gives_way(SHOP)


def test_a_user_who_keeps_coming_is_expected_as_long_if_the_flooder_has_the_same_certificate(node):
    for node.now_s in (0, 4, 8):
        node.way.count(Requester(ALICE.holder), 1000)
        node.work(ALICE)
    node.now_s = 12.9
    assert node.gives_way(BOB)


def test_a_client_that_comes_back_after_a_minute_is_new(node):
    for node.now_s in (0, 60):
        node.work(ALICE)
    node.now_s = 61
    assert not node.gives_way(SHOP)


def test_a_crowd_that_has_ended_slows_the_next_for_a_second_only(node):
    for node.now_s in range(10):
        node.work(ALICE, 64)
    assert node.gives_way(SHOP)
    node.now_s += 1
    assert not node.gives_way(SHOP)


def test_a_crowd_stays_one_between_its_bursts_and_a_small_one_is_soon_forgiven(node):
    node.work(SHOP, 1024)
    node.work(ALICE, 16)
    node.now_s = 0.5
    assert not node.way.is_crowd(ALICE)
    node.now_s = 3.4
    node.work(SHOP, 1)
    assert node.way.is_crowd(SHOP)
    node.now_s = 3.5
    assert not node.way.is_crowd(SHOP)


def test_many_crowds_do_not_push_out_the_client_that_they_give_way_to(node):
    node.work(ALICE)
    assert all(node.gives_way(Requester("shop", str(number))) for number in range(2000))
    assert (len(node.way._claims), len(node.way._crowds)) == (8, 1000)


def test_clients_that_have_left_do_not_push_out_one_that_is_at_work(node):
    for number in range(20):
        node.work(Requester("shop", str(number)))
    node.now_s = 60
    node.work(ALICE, 10)
    assert node.gives_way(BOB)


@pytest.mark.parametrize("batch", [1, 4, 50])
async def test_a_batch_has_so_many_calls_or_six_times_as_many_payments_of_streams(monkeypatch, batch):
    monkeypatch.setattr(Pace, "_go_on", lambda _: None)  # the rest after it never ends
    way = Node(batch).way
    calls = [asyncio.create_task(way.give_way(SHOP)) for _ in range(60)]
    await asyncio.sleep(0)
    assert sum(call.done() for call in calls) == batch == way.payments_at_once / 6
    for call in calls:
        call.cancel()


@pytest.mark.parametrize(
    ("batch", "waiting", "rests"), [(2, 200, 8), (2, 201, 32), (8, 800, 2), (8, 801, 8), (10, 1000, 2)]
)
async def test_a_crowd_rests_four_times_as_long_while_more_than_a_hundred_batches_wait(batch, waiting, rests):
    way = Node(batch).way
    calls = [asyncio.create_task(way.give_way(SHOP)) for _ in range(batch + waiting)]
    await asyncio.sleep(0)
    loop = asyncio.get_running_loop()
    with patch.object(loop, "time", return_value=0.01), patch.object(loop, "call_later") as call_later:
        way._paces["shop"]._rest(began_s=0)
    assert call_later.call_args.args[0] == pytest.approx(rests * 0.01)
    for call in calls:
        call.cancel()


async def test_a_flood_takes_nothing_from_the_batches_of_another_certificate(node, monkeypatch):
    monkeypatch.setattr(Pace, "_go_on", lambda _: None)
    await node.way.give_way(BOB, 24)
    calls = [asyncio.create_task(node.way.give_way(each, 1)) for each in (ALICE, *[SHOP] * 3)]
    await asyncio.sleep(0)
    assert [call.done() for call in calls] == [False, True, True, False]
    for call in calls:
        call.cancel()


async def test_the_operator_is_told_once_a_minute_who_gives_way(node):
    told = []
    node.way.on_giving_way = told.append
    for node.now_s, crowd in ((0, SHOP), (59, ALICE), (60, BOB)):
        await node.way.give_way(crowd)
    assert told == [SHOP, BOB]


async def test_it_is_in_force_only_while_somebody_gives_way(node):
    node.work(ALICE)
    assert not node.way.is_in_force()
    await node.way.give_way(SHOP)
    assert node.way.is_in_force()
    node.now_s += 0.25
    assert not node.way.is_in_force()
