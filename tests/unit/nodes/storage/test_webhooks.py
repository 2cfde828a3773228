"""The contract of the API's store, on both databases."""

import asyncio
from contextlib import aclosing, closing
from dataclasses import replace as replace_location

import apsw
import pytest
from msgspec.structs import replace

from nodes.common.tasks import cancel_all
from nodes.core.users.webhooks import Endpoint
from nodes.storage import database_at, webhooks
from nodes.storage.errors import DatabaseError, DatabaseInUse, DatabaseUnavailable, LeaseLost, SchemaVersionError
from nodes.storage.webhooks import Position, WebhookStore
from tests.support.webhook_records import OTHER, SHOP, attempt, delivery

pytestmark = pytest.mark.slow

BOBS = Endpoint("we_3", "bob", "https://bob.example/", "whsec_c", "start", 3.0)
ALICES, START = [SHOP.id, OTHER.id], Position("start")


@pytest.fixture(params=["sqlite", "postgres"])
def location(request, tmp_path):
    if request.param == "sqlite":
        return tmp_path / "api.db"
    return request.getfixturevalue("postgres").create_database("api")


@pytest.fixture
async def store(location):
    async with aclosing(WebhookStore(location)) as store:
        await asyncio.gather(*(store.move(each.id, START) for each in (SHOP, OTHER, BOBS)))
        yield store


async def test_the_finished_position_stays_before_the_oldest_pending_event_of_the_current_replay(store):
    await store.enqueue_test(delivery(0))
    for number in 1, 2, 3:
        await store.enqueue(SHOP.id, [delivery(number)], f"c{number}")
    for number, finished in (2, "start"), (1, "c2"):
        await store.record([attempt(number)])
        assert await store.finished(SHOP.id) == Position(finished)
    await store.move(SHOP.id, replay := Position("c1", "replay"))
    assert await store.finished(SHOP.id) == replay


async def test_discarding_a_dropped_event_spares_the_recovered_event_with_the_same_id(store):
    await store.enqueue(SHOP.id, [recovered := replace(delivery(1), payload=b"new"), delivery(2)], "c1")
    for number in 1, 2:
        await store.discard(delivery(number))
    assert await store.pending(SHOP.id, 9) == [recovered]


async def test_a_sender_whose_lease_was_taken_can_write_nothing(postgres):
    database = database_at(postgres.create_database("api"))
    async with await database.follow("api") as follower:
        first, second = [await follower.take_api_lease(await follower.read_lease(), "a:1") for _ in range(2)]
        async with aclosing(WebhookStore(first)) as old, aclosing(WebhookStore(second)) as new:
            await new.move(SHOP.id, START)
            for refused in (old.enqueue(SHOP.id, [], "c1"), old.position(SHOP.id), first.resign()):
                with pytest.raises(LeaseLost):
                    await refused
            renewing = asyncio.create_task(second.keep_lease())
            with pytest.raises(DatabaseInUse):
                await asyncio.to_thread(database.require_free_lease)
            await cancel_all(renewing)
            await second.resign()
        assert not (await follower.read_lease()).holder


async def test_deliveries_and_the_cursor_are_committed_together_or_not_at_all(store, location):
    await store.enqueue(SHOP.id, [delivery(1, 20.0), delivery(2)], "c2")
    with pytest.raises(DatabaseError):
        await store.enqueue(SHOP.id, [delivery(3), replace(delivery(4), payload=None)], "c4")
    await store.notify(SHOP.id)
    async with aclosing(WebhookStore(location)) as reopened:
        assert (await reopened.position(SHOP.id)).cursor == "c2"
        assert await reopened.pending(SHOP.id, 9) == [delivery(2), delivery(1, 20.0)]


async def test_a_cancelled_write_is_not_half_committed_by_the_next(store):
    write = asyncio.create_task(store.enqueue(SHOP.id, map(delivery, range(500)), "c500"))
    await asyncio.sleep(0.01)
    write.cancel()
    await asyncio.wait([write])
    await store.enqueue(OTHER.id, [delivery(1, endpoint=OTHER)], "c1")
    found = len(await store.pending(SHOP.id, 999)), (await store.position(SHOP.id)).cursor
    assert found in [(0, "start"), (500, "c500")]


async def test_an_attempt_reschedules_or_finishes_its_delivery_which_can_be_retried_or_replayed(store):
    await store.enqueue(SHOP.id, [delivery(1), delivery(2)], "c1")
    await store.record([attempt(1, 11.0, 16.0), attempt(2), attempt(1, 17.0, 300.0)])
    assert await store.pending(SHOP.id, 9) == [replace(delivery(1, 300.0), attempts=2, first_attempt_at=11.0)]
    retried = await store.retry(SHOP.id, "evt_2", 20.0)
    assert await store.pending(SHOP.id, 1) == [retried]
    assert retried == replace(delivery(2, 20.0), attempts=1, first_attempt_at=11.0)
    assert await store.retry(OTHER.id, "evt_2", 20.0) is None
    await store.enqueue(SHOP.id, [delivery(1)], "c1")
    assert await store.pending(SHOP.id, 1) == [delivery(1)]


async def test_the_delivery_of_an_event_to_one_endpoint_leaves_the_other_endpoints_alone(store):
    await store.enqueue(OTHER.id, [waiting := delivery(1, endpoint=OTHER)], "start")
    await store.enqueue(SHOP.id, [delivery(1)], "c1")
    await store.record([attempt(1)])
    assert (await store.position(SHOP.id)).cursor == "c1"
    assert await store.pending(SHOP.id, 9) == []
    await store.forget(SHOP.id)
    assert (await store.position(OTHER.id), await store.pending(OTHER.id, 9)) == (START, [waiting])


async def test_a_notice_that_arrives_while_the_sender_acts_on_others_is_kept(store):
    await store.notify(SHOP.id)
    seen = await store.notices()
    await store.enqueue_test(delivery(1))
    await store.delete_notices(seen)
    assert list((await store.notices()).values()) == [SHOP.id]


async def test_the_log_is_paged_and_filtered_and_shows_only_the_users_own_attempts(store):
    log = [attempt(1), attempt(1, endpoint=OTHER), attempt(2), attempt(1, endpoint=BOBS)]
    await store.record(log)
    assert await store.attempts(ALICES, 2) == [log[2], log[1]]
    assert await store.attempts(ALICES, 2, before=log[1].id) == [log[0]]
    assert await store.attempts(ALICES, 9, payment_id="pay1") == [log[1], log[0]]
    assert await store.attempts([OTHER.id], 9) == [log[1]]


async def test_pruning_keeps_what_is_recent_or_unfinished(store, monkeypatch):
    monkeypatch.setattr(webhooks, "_BATCH_ROWS", 1)
    await store.enqueue(SHOP.id, map(delivery, (1, 2, 3)), "c1")
    await store.record([attempt(1), attempt(2, next_at=30.0), recent := attempt(3, at=21.0)])
    await store.prune(20.0)
    assert await store.attempts(ALICES, 9) == [recent]
    assert [bool(await store.retry(SHOP.id, f"evt_{number}", 0.0)) for number in (1, 2, 3)] == [False, True, True]


async def test_nothing_remains_of_a_deleted_endpoint_even_after_late_writes(store):
    for _ in range(2):
        await store.enqueue(SHOP.id, [delivery(1)], "c1")
        await store.record([attempt(1, next_at=30.0)])
        await store.forget(SHOP.id)
    await store.move(SHOP.id, START)
    assert await store.pending(SHOP.id, 9) == await store.attempts(ALICES, 9) == []


async def test_the_databases_of_the_api_and_of_a_node_are_not_mistaken_for_each_other(location):
    await (await database_at(location).open_gateway()).close()
    async with aclosing(WebhookStore(location)) as store:
        with pytest.raises(DatabaseError, match="not the database of the API"):
            await store.connect()


@pytest.mark.usefixtures("store")
async def test_a_newer_schema_is_refused(location, request):
    if hasattr(location, "url"):
        request.getfixturevalue("postgres").sql("UPDATE node SET schema_version = 99", location)
    else:
        with closing(apsw.Connection(str(location))) as connection:
            connection.pragma("user_version", 99)
    async with aclosing(WebhookStore(location)) as newer:
        with pytest.raises(SchemaVersionError):
            await newer.connect()


@pytest.mark.parametrize("location", ["postgres"], indirect=True)
@pytest.mark.usefixtures("store")
async def test_the_store_of_another_cluster_is_refused(location):
    async with aclosing(WebhookStore(replace_location(location, cluster_id="other"))) as foreign:
        with pytest.raises(DatabaseError, match="another cluster"):
            await foreign.endpoint_ids()


@pytest.mark.parametrize("location", ["postgres"], indirect=True)
async def test_the_store_is_unavailable_while_postgres_is_down_and_then_reconnects(store, postgres):
    postgres.stop()
    try:
        for _ in ("the lost connection", "a new one"):
            with pytest.raises(DatabaseUnavailable):
                await store.endpoint_ids()
    finally:
        postgres.start()
    assert await store.position(SHOP.id) == START
