"""Paced work: only so much starts at once, in order, and everything else runs in between."""

import asyncio
import time

import pytest

from nodes.rpc.floods import pace
from nodes.rpc.floods.pace import Pace, Places


class Workers:
    """Work for a millisecond each, as the pace allows; ``done`` has (who, in which event-loop iteration)."""

    def __init__(self, pace):
        self.done = []
        self._pace = pace
        self._round = 0

    async def run(self, *pieces):
        """Run one worker for each number of pieces, while the event loop has other work, too."""
        other = asyncio.create_task(self._count_rounds())
        async with asyncio.timeout(20):
            await asyncio.gather(*map(self.work, range(len(pieces)), pieces))
        other.cancel()

    async def work(self, who, pieces):
        await self._pace.begin(pieces, "alice")
        time.sleep(0.001)  # noqa: ASYNC251 - work that blocks the event loop
        self.done.append((who, self._round))

    async def _count_rounds(self):
        while True:
            self._round += 1
            await asyncio.sleep(0)

    @property
    def rounds(self):
        return [number for _, number in self.done]


@pytest.fixture
def workers():
    return Workers(Pace(2))


async def test_other_work_runs_whenever_as_much_as_is_allowed_has_started(workers):
    await workers.run(1, 1, 1, 1, 1, 1)
    assert [who for who, _ in workers.done] == list(range(6))
    assert workers.rounds[0::2] == workers.rounds[1::2]
    assert len(set(workers.rounds)) == 3


async def test_work_of_more_pieces_than_may_start_at_once_starts_alone(workers):
    await workers.run(5, 1, 5)
    assert len(set(workers.rounds)) >= 2
    assert workers.rounds[0] < workers.rounds[1]


async def test_each_rest_is_as_long_as_the_work_before_it(workers):
    begins_s = time.perf_counter()
    await workers.run(2, 2, 2, 2)
    assert time.perf_counter() - begins_s >= (4 + 3) * 0.001


async def test_the_length_of_a_rest_depends_on_how_many_still_wait():
    waiting = []
    await Workers(Pace(2, rests=lambda count: waiting.append(count) or 0)).run(*[1] * 7)
    assert waiting[:3] == [5, 3, 1]


async def test_a_process_that_was_frozen_during_its_work_does_not_rest_as_long_again(monkeypatch):
    monkeypatch.setattr(pace, "_REST_MAX_S", 0.01)
    paced = Pace(1)
    await paced.begin(1, "alice")
    time.sleep(1)  # noqa: ASYNC251 - as if frozen
    thawed_s = time.perf_counter()
    await paced.begin(1, "alice")
    assert time.perf_counter() - thawed_s < 1


async def test_work_waits_for_a_gap_of_two_looks(monkeypatch):
    monkeypatch.setattr(pace, "_GAP_WITHIN_S", 600)
    looks = [True, False, True, False, False]
    paced = Pace(1, is_busy=lambda: looks.pop(0))
    await paced.begin(1, "alice")
    await paced.begin(1, "alice")
    assert looks == []


async def test_there_is_no_gap_just_after_more_work_has_come(monkeypatch):
    monkeypatch.setattr(pace, "_GAP_WITHIN_S", 600)
    looks = [False, False]
    paced = Pace(1, is_busy=looks.pop)
    await paced.begin(1, "alice")
    await paced.begin(1, "alice")
    assert looks == []


@pytest.mark.parametrize(("waiting", "more", "is_held"), [(1, 1, False), (1, 2, True), (50, 0, False)])
async def test_a_busy_node_begins_work_later_only_while_its_queue_grows(monkeypatch, waiting, more, is_held):
    for name, value in {"_GAP_WITHIN_S": 0, "_LATER_EACH_S": 600, "_LATER_MAX_S": 600}.items():
        monkeypatch.setattr(pace, name, value)
    monkeypatch.setattr(Pace, "_rest", lambda *_: None)  # the test ends each rest
    paced = Pace(1, is_busy=lambda: True)
    work = [asyncio.create_task(paced.begin(1, "alice")) for _ in range(1 + waiting)]
    await asyncio.sleep(0)
    paced._go_on()
    work += [asyncio.create_task(paced.begin(1, "alice")) for _ in range(more)]
    await asyncio.sleep(0)
    paced._seek_gap(asyncio.get_running_loop().time())
    await asyncio.sleep(0)
    assert work[2].done() is not is_held
    for each in work:
        each.cancel()


async def test_a_gap_is_awaited_longer_only_after_there_was_one(monkeypatch):
    monkeypatch.setattr(pace, "_GAP_WITHIN_S", 0)
    monkeypatch.setattr(pace, "_LATER_EACH_S", 0)
    monkeypatch.setattr(pace, "_NEXT_GAP_WITHIN_S", 600)
    looks = [True, True, False, False, True, True, False, False]
    paced = Pace(1, is_busy=lambda: looks.pop(0))
    left = []

    async def work():
        await paced.begin(1, "alice")
        left.append(len(looks))

    await asyncio.gather(*(work() for _ in range(6)))
    assert left == [8, 7, 6, 5, 4, 0]


async def test_work_that_comes_after_a_batch_has_begun_waits_for_the_next_gap(monkeypatch):
    monkeypatch.setattr(pace, "_GAP_WITHIN_S", 600)
    is_busy = True
    paced = Pace(2, is_busy=lambda: is_busy)
    await paced.begin(1, "alice")
    for _ in range(3):
        await asyncio.sleep(0)
    late = asyncio.create_task(paced.begin(1, "alice"))
    await asyncio.sleep(0)
    assert not late.done()
    is_busy = False
    await late


async def test_work_goes_on_in_a_node_that_is_always_busy(monkeypatch):
    monkeypatch.setattr(pace, "_LATER_EACH_S", 600)
    workers = Workers(Pace(1, is_busy=lambda: True))
    await workers.run(1, 1, 1)
    assert len(workers.done) == 3


async def test_a_worker_that_left_while_waiting_delays_nobody(workers):
    leaving = [asyncio.create_task(workers.work(who, 2)) for who in range(8)]
    await asyncio.sleep(0)
    for task in leaving[1:]:
        task.cancel()
    await workers.run(2)
    assert len(workers.done) == 2


async def test_a_client_with_much_work_delays_others_by_one_turn_only():
    paced, begun = Pace(1), []

    async def work(name):
        await paced.begin(1, name)
        begun.append(name)

    names = [*["mallory"] * 20, "alice", "bob", "alice"]
    async with asyncio.timeout(20):
        await asyncio.gather(*map(work, names))
    # The first did not wait, and the next turn was due when the others arrived.
    assert begun[:6] == ["mallory", "mallory", "alice", "bob", "mallory", "alice"]
    assert sorted(begun) == sorted(names)


async def test_a_single_caller_does_not_wait():
    with pytest.raises(StopIteration):
        Pace(2).begin(5, "alice").send(None)


async def test_places_are_limited_and_waiting_clients_take_turns():
    places, begun, under_way = Places(2), [], []

    async def work(name):
        async with places.hold(name):
            under_way.append(name)
            begun.append(name)
            assert len(under_way) <= 2
            await asyncio.sleep(0)
            under_way.remove(name)

    async with asyncio.timeout(20):
        await asyncio.gather(*map(work, [*["mallory"] * 20, "alice", "bob", "alice"]))
    assert begun[:6] == ["mallory", "mallory", "mallory", "alice", "bob", "mallory"]
    assert len(begun) == 23


async def test_a_caller_that_leaves_while_waiting_or_just_when_called_frees_its_place():
    places = Places(1)
    ended = asyncio.Event()

    async def work():
        async with places.hold("alice"):
            await ended.wait()

    tasks = [asyncio.create_task(work()) for _ in range(4)]
    await asyncio.sleep(0)
    tasks[1].cancel()
    await asyncio.sleep(0)
    tasks[0].cancel()  # gives its place to the next, which leaves before it knows
    await asyncio.sleep(0)
    tasks[2].cancel()
    ended.set()
    async with asyncio.timeout(20):
        await tasks[3]
        async with places.hold("bob"):
            pass
