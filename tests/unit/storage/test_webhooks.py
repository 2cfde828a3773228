"""The contract of the API's store, on both databases."""

import asyncio
from contextlib import aclosing, closing
from dataclasses import replace as replace_location

import apsw
import pytest
from msgspec.structs import replace

from nodes.common.tasks import cancel_all
from nodes.storage import database_at, webhooks
from nodes.storage.errors import DatabaseError, DatabaseInUse, DatabaseUnavailable, LeaseLost, SchemaVersionError
from nodes.storage.webhooks import Endpoint, WebhookStore, copy_webhooks
from tests.support.webhook_records import OTHER, SHOP, attempt, delivery

BOBS = Endpoint("we_3", "bob", "https://bob.example/", "whsec_c", "start", 3.0)


@pytest.fixture(params=["sqlite", "postgres"])
def location(request, tmp_path):
    if request.param == "sqlite":
        return tmp_path / "api.db"
    return request.getfixturevalue("postgres").create_database("api")


@pytest.fixture
async def store(location):
    async with aclosing(WebhookStore(location)) as store:
        await asyncio.gather(*map(store.add_endpoint, (SHOP, OTHER, BOBS)))
        yield store


async def test_a_suspension_does_not_overwrite_a_later_confirmation(store):
    await store.add_endpoint(read := Endpoint("we_confirmed", "bob", "", "", "", 0))
    confirmed = await store.update_endpoint(read.id, if_grant_of=read, grant=b"new")
    assert await store.update_endpoint(read.id, if_grant_of=read, disabled_reason="suspended") is None
    assert await store.update_endpoint(read.id, if_grant_of=confirmed) == confirmed is not None


async def test_the_sender_does_not_overwrite_the_cursor_of_a_replay(store):
    await store.enqueue(SHOP.id, [], "c1", after="start")
    await store.update_endpoint(SHOP.id, cursor="replay")
    await store.enqueue(SHOP.id, [], "c2", after="c1")
    assert (await store.endpoint(SHOP.id)).cursor == "replay"


async def test_two_replicas_do_not_both_give_away_the_last_place(store, location):
    async with aclosing(WebhookStore(location)) as other:
        await other.connect()
        for limit in range(2, 12):
            adding = (each.add_endpoint(replace(BOBS, id=f"{limit}{id(each)}"), limit) for each in (store, other))
            assert sorted(await asyncio.gather(*adding)) == [False, True]


async def test_a_sender_whose_lease_was_taken_can_write_nothing(postgres):
    database = database_at(postgres.create_database("api"))
    async with await database.follow("api") as follower:
        first, second = [await follower.take_api_lease(await follower.read_lease(), "a:1") for _ in range(2)]
        async with aclosing(WebhookStore(first)) as old, aclosing(WebhookStore(second)) as new:
            await new.add_endpoint(SHOP)
            for refused in (old.enqueue(SHOP.id, [], "c1"), old.endpoint(SHOP.id), first.resign()):
                with pytest.raises(LeaseLost):
                    await refused
            renewing = asyncio.create_task(second.keep_lease())
            with pytest.raises(DatabaseInUse):
                await asyncio.to_thread(database.require_free_lease)
            await cancel_all(renewing)
            await second.resign()
        assert not (await follower.read_lease()).holder


async def test_an_update_changes_only_the_given_fields_of_one_endpoint(store):
    changes = {"event_types": (), "disabled_reason": "gone", "previous_secret_expires_at": 1798347895.123456}
    assert await store.update_endpoint(SHOP.id, **changes) == replace(SHOP, **changes)
    assert await store.update_endpoint(OTHER.id) == OTHER
    assert await store.update_endpoint("we_9", url="x") is await store.endpoint("we_9") is None
    assert await store.endpoints("alice") == [OTHER, replace(SHOP, **changes)]
    assert len(await store.endpoints()) == 3
    assert "whsec" not in repr(SHOP)


async def test_deliveries_and_the_cursor_are_committed_together_or_not_at_all(store, location):
    await store.enqueue(SHOP.id, [delivery(1, 20.0), delivery(2)], "c2")
    with pytest.raises(DatabaseError):
        await store.enqueue(SHOP.id, [delivery(3), replace(delivery(4), payload=None)], "c4")
    await store.enqueue(SHOP.id, [])
    async with aclosing(WebhookStore(location)) as reopened:
        assert (await reopened.endpoint(SHOP.id)).cursor == "c2"
        assert await reopened.pending(SHOP.id, 9) == [delivery(2), delivery(1, 20.0)]


async def test_a_cancelled_write_is_not_half_committed_by_the_next(store):
    write = asyncio.create_task(store.enqueue(SHOP.id, map(delivery, range(500)), "c500"))
    await asyncio.sleep(0.01)
    write.cancel()
    await asyncio.wait([write])
    await store.enqueue(OTHER.id, [delivery(1, endpoint=OTHER)])
    found = len(await store.pending(SHOP.id, 999)), (await store.endpoint(SHOP.id)).cursor
    assert found in [(0, "start"), (500, "c500")]


async def test_an_attempt_reschedules_or_finishes_its_delivery_which_can_be_retried_or_replayed(store):
    await store.enqueue(SHOP.id, [delivery(1), delivery(2)])
    await store.record([attempt(1, 11.0, 16.0), attempt(2), attempt(1, 17.0, 300.0)])
    assert await store.pending(SHOP.id, 9) == [replace(delivery(1, 300.0), attempts=2, first_attempt_at=11.0)]
    retried = await store.retry(SHOP.id, "evt_2", 20.0)
    assert await store.pending(SHOP.id, 1) == [retried]
    assert retried == replace(delivery(2, 20.0), attempts=1, first_attempt_at=11.0)
    assert await store.retry(OTHER.id, "evt_2", 20.0) is None
    await store.enqueue(SHOP.id, [delivery(1)])
    assert await store.pending(SHOP.id, 1) == [delivery(1)]


@pytest.mark.slow
async def test_the_delivery_of_an_event_to_one_endpoint_leaves_the_other_endpoints_alone(store):
    await store.enqueue(OTHER.id, [waiting := delivery(1, endpoint=OTHER)])
    await store.enqueue(SHOP.id, [delivery(1)], "c1", after="start")
    await store.record([attempt(1)])
    assert (await store.endpoint(SHOP.id)).cursor == "c1"
    assert await store.pending(SHOP.id, 9) == []
    await store.delete_endpoint(SHOP.id)
    assert (await store.endpoint(OTHER.id), await store.pending(OTHER.id, 9)) == (OTHER, [waiting])


@pytest.mark.slow
async def test_a_notice_that_arrives_while_the_sender_acts_on_others_is_kept(store):
    seen = await store.notices()
    await store.enqueue(SHOP.id, [delivery(1)])
    await store.delete_notices(seen)
    assert list((await store.notices()).values()) == [SHOP.id]


async def test_the_log_is_paged_and_filtered_and_shows_only_the_users_own_attempts(store):
    log = [attempt(1), attempt(1, endpoint=OTHER), attempt(2), attempt(1, endpoint=BOBS)]
    await store.record(log)
    assert await store.attempts("alice", 2) == [log[2], log[1]]
    assert await store.attempts("alice", 2, before=log[1].id) == [log[0]]
    assert await store.attempts("alice", 9, payment_id="pay1") == [log[1], log[0]]
    assert await store.attempts("alice", 9, endpoint_id=OTHER.id) == [log[1]]
    assert await store.attempts("alice", 9, endpoint_id=BOBS.id) == []


async def test_pruning_keeps_what_is_recent_or_unfinished(store, monkeypatch):
    monkeypatch.setattr(webhooks, "_BATCH_ROWS", 1)
    await store.enqueue(SHOP.id, map(delivery, (1, 2, 3)))
    await store.record([attempt(1), attempt(2, next_at=30.0), recent := attempt(3, at=21.0)])
    await store.prune(20.0)
    assert await store.attempts("alice", 9) == [recent]
    assert [bool(await store.retry(SHOP.id, f"evt_{number}", 0.0)) for number in (1, 2, 3)] == [False, True, True]


async def test_nothing_remains_of_a_deleted_endpoint_even_after_late_writes(store):
    for _ in range(2):
        await store.enqueue(SHOP.id, [delivery(1)], "c1")
        await store.record([attempt(1, next_at=30.0)])
        await store.delete_endpoint(SHOP.id)
    await store.add_endpoint(SHOP)
    assert await store.pending(SHOP.id, 9) == await store.attempts("alice", 9) == []


async def test_a_copy_of_a_store_in_use_has_every_event_up_to_its_cursor(store, location, tmp_path, monkeypatch):
    async def write():
        for number in range(6, 999):
            await store.enqueue(SHOP.id, [delivery(number)], str(number))

    monkeypatch.setattr(webhooks, "_BATCH_ROWS", 2)
    await store.enqueue(SHOP.id, map(delivery, range(6)), "5")
    await store.record(log := [attempt(number, next_at=30.0) for number in range(3)])
    writer = asyncio.create_task(write())
    await copy_webhooks(database_at(location), database_at(tmp_path / "copy.db"))
    writer.cancel()
    await asyncio.wait([writer])
    async with aclosing(WebhookStore(tmp_path / "copy.db")) as copy:
        assert {file.stat().st_mode & 0o777 for file in tmp_path.glob("*.db*")} == {0o600}
        expected = {f"evt_{number}" for number in range(int((await copy.endpoint(SHOP.id)).cursor) + 1)}
        assert {each.event_id for each in await copy.pending(SHOP.id, 999)} >= expected
        assert await copy.attempts("alice", 9) == log[::-1]
        assert await copy.endpoints("bob") == [BOBS]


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
            await foreign.endpoints()


@pytest.mark.parametrize("location", ["postgres"], indirect=True)
@pytest.mark.slow
async def test_the_store_is_unavailable_while_postgres_is_down_and_then_reconnects(store, postgres):
    postgres.stop()
    try:
        for _ in ("the lost connection", "a new one"):
            with pytest.raises(DatabaseUnavailable):
                await store.endpoints()
    finally:
        postgres.start()
    assert await store.endpoint(SHOP.id) == SHOP
