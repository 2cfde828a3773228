"""What a shop receives after a database is lost, after the history goes back, and after an upgrade from 2.0."""

import asyncio
from contextlib import aclosing, asynccontextmanager, closing
from pathlib import Path
from unittest.mock import AsyncMock, Mock, patch

import apsw
import pytest
from msgspec.structs import astuple, replace
from standardwebhooks import Webhook

from interbank.errors import InvalidArgument
from interbank.v1 import feed_pb2
from nodes.common.clock import clock
from nodes.http_api import webhook_sender
from nodes.http_api.schemas import event_to_json
from nodes.http_api.webhook_client import Reply
from nodes.http_api.webhook_sender import Sender, Webhooks, new_delivery, new_secret
from nodes.recovery.truncation import record_truncation
from nodes.storage import database_at, sqlite, webhooks
from nodes.storage.copy import clone_node
from nodes.storage.errors import CorruptDatabase
from nodes.storage.gateway_changes import GatewayChanges, RowChange
from nodes.storage.gateway_tables import WEBHOOK_ENDPOINT, save_endpoints
from nodes.storage.interface import Executor
from nodes.storage.sqlite.database import configure
from nodes.storage.webhooks import WebhookStore, has_unimported_endpoints, import_endpoints
from tests.support.gateway.administered import Administered
from tests.support.gateway.webhooks import WebhookGateway
from tests.support.timing import Deadline, until

pytestmark = pytest.mark.slow

SECRET = new_secret()


class Site(WebhookGateway):
    """A gateway, and a shop that rejects the events whose memos, or ends of the history, are in ``failing``."""

    async def open(self, location):
        self.database = database_at(location)
        self.node = Administered(await self.database.open_gateway())
        await self.start()

    async def close(self):
        await self.node.close()
        await self.node.store.close()

    async def commit(self, changes):
        await self.node.engine.query(lambda state: state.store.commit(changes))

    async def post(self, _url, headers, body, _user):
        data = Webhook(SECRET).verify(body, headers)["data"]
        memo = data.get("history_ends_at") or data["memo"]
        self.requests.append(memo)
        self.received[memo] = headers["webhook-id"]
        return Reply(503 if memo in self.failing else 204)

    @asynccontextmanager
    async def sending(self, file, failing=()):
        self.received, self.requests, self.failing = {}, [], failing
        async with aclosing(WebhookStore(file)) as store:
            for delivery in await store.pending("we_1", 99):
                await store.retry("we_1", delivery.event_id, 0)
            async with aclosing(Sender(store, self, self, Mock())):
                yield store

    async def reach(self, cursor, store=None):
        """Wait until the checkpoint is at ``cursor``, and nothing is pending in ``store``."""
        deadline = Deadline()
        while getattr(await self.stored(), "cursor", None) != cursor or (store and await store.pending("we_1", 1)):
            assert not deadline.has_expired()
            await asyncio.sleep(0.005)

    async def truncate(self, ends_at_s):
        """Record a recovery that ends the history in the first minute of 1970, and return that time."""
        times_us = clock.now_us(), ends_at_s * 1_000_000
        await self.node.engine.query(lambda state: record_truncation(state.store, state.store, *times_us))
        return f"1970-01-01T00:00:{ends_at_s:02}Z"

    async def listed(self, file):
        async with aclosing(WebhookStore(file)) as store:
            return sorted(each.id for each in await Webhooks(store, self, None).endpoints("alice"))


@pytest.fixture(params=["sqlite", "postgres"])
def location(request, tmp_path):
    if request.param == "sqlite":
        return tmp_path / "gateway.db"
    return request.getfixturevalue("postgres").create_database("gateway")


@pytest.fixture
async def site(location, monkeypatch):
    monkeypatch.setattr("nodes.gateway.services.users.codec.validate_password_hash", lambda _: None)
    monkeypatch.setattr(webhook_sender, "_SYNCHRONIZE_S", 0.01)
    await (site := Site(None)).open(location)
    await site.change("create", cursor=await site.pay("before"), secret=SECRET)
    yield site
    await site.close()


@pytest.mark.parametrize("left", ["empty.db", "old.db"])
async def test_an_api_that_has_lost_its_database_resumes_at_the_first_unfinished_event(site, tmp_path, left):
    async with site.sending(tmp_path / "old.db"):
        await site.reach(await site.pay("first"))
    async with site.sending(tmp_path / "api.db", failing=["pending"]):
        await site.reach(await site.pay("delivered"))
        for memo in "pending", "overtaking":
            await site.pay(memo)
        await until(lambda: "overtaking" in site.received)
        await two_polls(site)
    async with site.sending(tmp_path / left):
        await site.reach(await site.pay("new"))
    assert site.received.keys() == {"pending", "overtaking", "new"}


async def two_polls(site):
    with patch.object(site, "ListEndpoints", AsyncMock(side_effect=site.ListEndpoints)) as poll:
        await until(lambda: poll.call_count > 2)


async def test_the_sender_finds_changes_without_a_notice_and_causes_no_commit_while_idle(site, tmp_path):
    await site.change("disable")
    missed = await site.pay("missed")
    async with site.sending(tmp_path / "api.db"):
        await two_polls(site)
        assert not site.received
        await site.change("enable")
        await site.reach(missed)
        await site.change("replay", cursor="")
        await site.reach(missed)
        assert site.received.keys() == {"before", "missed"}
    with patch.object(site.node.store, "commit") as commit:
        async with site.sending(tmp_path / "api.db"):
            await two_polls(site)
    assert not commit.called


@pytest.mark.parametrize("keeps_newest_row", [False, True], ids=["lost minute", "going back"])
async def test_a_surviving_api_sends_all_of_the_new_history_and_none_of_the_dropped(
    site, location, tmp_path, keeps_newest_row
):
    async with site.sending(tmp_path / "api.db"):
        await site.reach(await site.pay("kept"))
    await site.close()
    await clone_node(site.database, database_at(tmp_path / "backup.db"), "gateway")
    await site.open(location)
    async with site.sending(tmp_path / "api.db", failing=["dropped and pending"]):
        await site.reach(lost := await site.pay("dropped"))
        await site.pay("dropped and pending")
        await until(lambda: len(site.received) == 2)
    newest, old_ids = await site.stored(), set(site.received.values())
    await site.close()

    await site.open(tmp_path / "backup.db")
    if keeps_newest_row:
        await site.commit(save_endpoints([newest]))
    cursors = [await site.pay(memo) for memo in "abc"]
    async with site.sending(tmp_path / "api.db") as store:
        for event_id in old_ids:
            await store.retry("we_1", event_id, 0)
        await site.reach(cursors[-1], store)
    assert site.received.keys() == set("abc")
    assert old_ids.isdisjoint(site.received.values())
    with pytest.raises(InvalidArgument):
        await site.ListEvents(feed_pb2.ListEventsRequest(after=lost))


@pytest.mark.parametrize("then", ["api.db", "empty.db"], ids=["a crash", "a lost database"])
async def test_each_truncation_is_sent_until_it_is_acknowledged_and_then_never_again(site, tmp_path, then):
    await site.change("event_types", event_types=["refund.committed"])
    first, second = await site.truncate(20), await site.truncate(10)
    async with site.sending(tmp_path / "api.db", failing=[first]):
        await until(lambda: len(site.received) == 2)
        await two_polls(site)
    ids = site.received
    async with site.sending(tmp_path / then):
        await until(lambda: first in site.received)
        await two_polls(site), await two_polls(site)
    assert sorted(site.requests) == ([first] if then == "api.db" else [second, first])
    assert site.received.items() <= ids.items()
    assert ids[first] != ids[second]
    async with site.sending(tmp_path / "another.db"):
        await site.reach(await site.pay("of another type"))
    assert not site.requests


async def test_a_truncation_waits_for_a_disabled_endpoint_and_skips_a_later_one(site, tmp_path):
    await site.change("disable")
    end = await site.truncate(10)
    await site.change("create", "we_2", cursor=await site.pay("missed"), secret=SECRET)
    async with site.sending(tmp_path / "api.db"):
        await site.pay("new")
        await until(lambda: site.requests)
        await two_polls(site)
        assert site.requests == ["new"]
        await site.change("enable")
        await until(lambda: len(site.requests) == 4)
    assert site.received.keys() == {end, "missed", "new"}


async def test_a_backup_keeps_the_truncations_and_which_of_them_an_endpoint_knows(site, tmp_path):
    await site.truncate(20)
    async with site.sending(tmp_path / "api.db"):
        await until(lambda: site.requests)
        await two_polls(site), await two_polls(site)
    pending = await site.truncate(10)
    await site.close()
    await clone_node(site.database, database_at(tmp_path / "backup.db"), "gateway")
    await site.open(tmp_path / "backup.db")
    async with site.sending(tmp_path / "empty.db"):
        await until(lambda: site.requests)
        await two_polls(site)
    assert site.requests == [pending]


@pytest.fixture
async def old_api(site, tmp_path):
    """Return a function that writes an API database of 2.0, in which each endpoint has one pending event."""
    after, cursor = await site.pay("delivered"), await site.pay("pending")
    [event] = (await site.ListEvents(feed_pb2.ListEventsRequest(after=after))).events
    endpoint = replace(await site.stored(), cursor=cursor)
    await site.commit(GatewayChanges(rows=[RowChange(WEBHOOK_ENDPOINT, is_cleared=True)]))

    def write(name, *endpoint_ids):
        with closing(apsw.Connection(str(tmp_path / name))) as database:
            configure(database)
            database.execute((Path(sqlite.__file__).parent / "migrations/api/0004_baseline.sql").read_text())
            database.execute("PRAGMA user_version = 4; UPDATE registration SET total = 9")
            database.pragma("application_id", int.from_bytes(b"iBap"))
            for each in endpoint_ids:
                database.execute(f"INSERT INTO endpoint VALUES (?{', ?' * 11})", (each, *astuple(endpoint)[1:12]))
                delivery = new_delivery(each, event_to_json(event))
                database.execute(f"INSERT INTO delivery VALUES (?{', ?' * 7})", astuple(delivery))
        return tmp_path / name

    return write


async def recover_from(site, file):
    await site.node.engine.query(lambda state: import_endpoints(file, state.store))


@pytest.mark.parametrize("source", ["api.db", "backup.db"])
async def test_an_endpoint_of_release_2_0_keeps_its_secret_and_its_pending_event(site, old_api, tmp_path, source):
    file = old_api(source, "we_1")
    if source == "backup.db":
        await recover_from(site, file)
    async with site.sending(tmp_path / "api.db") as store:
        await site.reach(await site.pay("new"), store)
    assert site.received.keys() == {"pending", "new"}


@pytest.mark.parametrize("current", [[], ["we_1"]], ids=len)
async def test_no_older_database_of_release_2_0_revives_an_endpoint(site, old_api, current):
    stale = old_api("stale.db", "we_1", "we_2")
    assert await site.listed(old_api("api.db", *current)) == current
    for endpoint_id in current:
        await site.change("delete", endpoint_id)
    await recover_from(site, stale)
    assert await site.listed(stale) == []


async def test_an_interrupted_import_is_repeated_and_replaces_the_endpoints_of_a_backup(site, old_api):
    async def fail_at_the_end(request, call=site.ImportEndpoints, **_):
        if not request.endpoints:
            raise ConnectionError
        await call(request)

    await recover_from(site, old_api("backup.db", "we_1", "we_2"))
    file = old_api("api.db", "we_2", "we_3")
    with patch.object(site, "ImportEndpoints", fail_at_the_end), pytest.raises(ConnectionError):
        await site.listed(file)
    assert has_unimported_endpoints(file)
    assert await site.listed(file) == ["we_2", "we_3"]
    assert not has_unimported_endpoints(file)
    assert not has_unimported_endpoints(file.with_name("missing.db"))


async def test_damage_to_the_database_of_the_api_has_a_remedy_of_its_own():
    store = WebhookStore(Mock(Executor, run=AsyncMock(side_effect=CorruptDatabase("any problem", "any remedy"))))
    with pytest.raises(CorruptDatabase) as raised:
        await store.position("")
    assert store.error == str(raised.value) == f"any problem; {webhooks._REMEDY}"
