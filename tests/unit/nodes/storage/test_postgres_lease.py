"""The lease and the fence of the PostgreSQL stores, with real servers that stall, warn and lose their standby."""

import asyncio
from contextlib import AsyncExitStack
from dataclasses import replace

import psycopg
import pytest

from nodes.core.history.hash_chain import ChainPage
from nodes.core.ledger import Account, LedgerChanges
from nodes.core.process_names import GATEWAY
from nodes.core.replication.lease import Offer
from nodes.core.users.registry import StoredPassword
from nodes.storage import database_at
from nodes.storage.errors import DatabaseError, DatabaseInUse, DatabaseUnavailable, LeaseLost
from nodes.storage.gateway_changes import GatewayChanges, Session, SessionChanges
from nodes.storage.postgres import lease, store
from nodes.storage.registry_tables import RegistryWrites
from tests.support.postgres import PASSWORD, Postgres
from tests.support.stored_records import (
    DECLINED,
    HOLD,
    RESOLVED,
    commit_gateway,
    commit_ledger,
    decision,
    open_accounts,
)
from tests.support.timing import until

pytestmark = pytest.mark.slow

WAITS = "SELECT pid FROM pg_stat_activity WHERE application_name = 'lease:gateway' AND wait_event = '{}'"


@pytest.fixture
def location(postgres):
    return postgres.create_database("lease")


@pytest.fixture
async def replicas():
    """Provide ``follow`` and ``lead``, which takes the lease whether or not it has expired."""

    class Replicas:
        async def follow(self, location, node=GATEWAY):
            return await stack.enter_async_context(await database_at(location).follow(node))

        async def lead(self, location, node=GATEWAY):
            follower = await self.follow(location, node)
            while (taken := await follower.take_lease(await follower.read_lease(), "here:1")) is None:
                pass
            return await stack.enter_async_context(taken)

    async with AsyncExitStack() as stack:
        yield Replicas()


@pytest.fixture
def no_renewals(monkeypatch):
    monkeypatch.setattr(store, "_RENEWAL_S", 600)


def commit(leader, sequence):
    return asyncio.create_task(leader.commit(GatewayChanges([decision(sequence)])))


def dump(server, location):
    tables = server.sql("SELECT tablename FROM pg_tables WHERE schemaname = 'interbank'", location)
    return {name: server.sql(f"TABLE {name}", location) for (name,) in tables}


async def test_of_replicas_that_start_together_on_an_empty_database_one_takes_the_lease(location, replicas):
    followers = await asyncio.gather(*(replicas.follow(location) for _ in range(5)))
    free = await followers[0].read_lease()
    taken = await asyncio.gather(*(each.take_lease(free, f"host:{n}") for n, each in enumerate(followers)))
    [winner] = filter(None, taken)
    assert (await followers[0].read_lease()).address == f"host:{taken.index(winner)}"
    await winner.close()
    assert (await followers[0].read_lease()).holder == ""


async def test_an_idle_leader_renews_its_lease_and_publishes_its_decisions(postgres, location, replicas):
    leader, follower = await replicas.lead(location), await replicas.follow(location)
    await commit(leader, 1)
    seen = await follower.read_lease()
    renewed = f"renewals > {seen.renewals}"
    await until(lambda: postgres.sql(f"SELECT 1 FROM lease WHERE told = 1 AND {renewed}", location))
    assert await follower.take_lease(seen, "there:1") is None
    assert await follower.read_decisions(0, 9) == [decision(1)]
    assert await follower.decisions_of(decision(1).transaction.payment_id) == [decision(1)]


async def test_an_idle_leader_notices_that_it_was_deposed_and_does_not_free_the_lease(location, replicas):
    old, new = await replicas.lead(location), await replicas.lead(location)
    with pytest.raises(LeaseLost, match="another process has taken the lease"):
        await old.keep_lease()
    await old.close()
    await new.fence()


SESSION = Session("a", "alice", "d", "client/shell", "t", 1, 2)
CHOSEN = StoredPassword("new")
WRITES = {
    "fence": lambda old: old.fence(),
    "epoch": lambda old: old.begin_epoch(),
    "batch": lambda old: commit_gateway(old, [decision(1)], resolutions=[RESOLVED]),
    "logout": lambda old: old.commit(GatewayChanges(sessions=SessionChanges(["a"]))),
    "password": lambda old: old.commit(GatewayChanges(registry=RegistryWrites(passwords={"bob": CHOSEN}))),
    "register": lambda old: old.save_bank("SBI", "a:2"),
    "forget": lambda old: old.forget_banks([]),
}


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
async def test_a_deposed_gateway_writes_nothing(postgres, location, replicas, no_renewals, write):
    old = await replicas.lead(location)
    await old.save_bank("SBI", "a:1")
    await old.commit(GatewayChanges(sessions=SessionChanges(created=[SESSION])))
    await replicas.lead(location)
    before = dump(postgres, location)
    with pytest.raises(LeaseLost):
        await write(old)
    assert dump(postgres, location) == before


async def test_a_deposed_bank_writes_nothing(postgres, location, replicas, no_renewals):
    old = await replicas.lead(location, "HDFC")
    await open_accounts(old, alice=1000)
    reserved = [Account("alice", "INR", 1000, 400), Account("@ICICI/INR", "INR")]
    await old.commit(LedgerChanges(reserved, [HOLD]), ChainPage())
    await replicas.lead(location, "HDFC")
    before = dump(postgres, location)
    with pytest.raises(LeaseLost):
        await commit_ledger(old, accounts=[Account("alice", "INR")], released=[HOLD.key], entries=[DECLINED])
    assert dump(postgres, location) == before
    assert postgres.sql("SELECT payment_id, amount_minor FROM hold", location) == [(HOLD.payment_id, 400)]


async def test_a_write_that_began_during_a_takeover_writes_nothing(postgres, location, replicas, no_renewals):
    old = await replicas.lead(location)
    with postgres.connect(location) as successor, successor.transaction():
        successor.execute("UPDATE lease SET holder = 'successor'")
        writing = commit(old, 1)
        await until(lambda: writing.done() or postgres.sql(WAITS.format("transactionid")))
    with pytest.raises(LeaseLost):
        await writing
    assert postgres.sql("TABLE decision", location) == []


def on_decision(server, location, statement):
    server.sql(
        f"CREATE FUNCTION fault() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {statement}; RETURN NEW; END $$;"
        " CREATE TRIGGER fault BEFORE INSERT ON decision FOR EACH ROW EXECUTE FUNCTION fault()",
        location,
    )


async def test_the_lease_cannot_be_taken_during_a_write(postgres, location, replicas, no_renewals):
    old, follower = await replicas.lead(location), await replicas.follow(location)
    on_decision(postgres, location, "WHILE NOT EXISTS (SELECT FROM bank) LOOP PERFORM pg_sleep(0.01); END LOOP")
    seen, writing = await follower.read_lease(), commit(old, 1)
    await until(lambda: postgres.sql(WAITS.format("PgSleep")))
    assert await follower.take_lease(seen, "there:1") is None
    postgres.sql("INSERT INTO bank VALUES ('go', 'on')", location)
    await writing


async def test_a_leader_that_froze_with_the_lease_locked_is_evicted(location, replicas):
    await replicas.follow(location)
    with psycopg.connect(location.url, password=PASSWORD, application_name="lease:gateway") as frozen:
        frozen.execute("UPDATE interbank.lease SET renewals = renewals + 1")
        await replicas.lead(location)
        with pytest.raises(psycopg.OperationalError):
            frozen.commit()


@pytest.mark.parametrize("level", ["WARNING", "EXCEPTION"])
async def test_a_warning_or_an_error_ends_the_store(postgres, location, replicas, level):
    leader = await replicas.lead(location)
    on_decision(postgres, location, f"RAISE {level} 'beware'")
    for call in (lambda: commit(leader, 1), leader.chain_head, leader.fence, leader.keep_lease):
        with pytest.raises(LeaseLost, match="beware"):
            await call()


async def test_nothing_hangs_on_a_frozen_server(postgres, location, replicas, monkeypatch):
    monkeypatch.setattr(lease, "_HOLDER_TIMEOUT_S", 2)
    leader, follower = await replicas.lead(location), await replicas.follow(location)
    with postgres.frozen():
        calls = leader.keep_lease(), leader.close(), follower.read_lease(), replicas.follow(location)
        errors = await asyncio.gather(*calls, return_exceptions=True)
    assert list(map(type, errors)) == [LeaseLost, type(None), DatabaseUnavailable, DatabaseUnavailable]


async def test_commands_refuse_a_running_node_and_wait_for_a_dead_ones_lease(postgres, location, replicas):
    database = database_at(location)
    leader = await replicas.lead(location)
    with database.staging() as staged:
        await (await staged.open_gateway()).close()
        with pytest.raises(DatabaseInUse, match="another command"), database.staging():
            pass
        for command in (lambda: database.replace_with(staged), database.read_gateway().__enter__):
            with pytest.raises(DatabaseInUse, match="stop all of its replicas"):
                await asyncio.to_thread(command)
        await leader.save_bank("SBI", "a:1")
        await leader.close()
        postgres.sql("UPDATE lease SET holder = 'dead'", location)
        kept = database.replace_with(staged).split()[2]
    assert postgres.sql(f"SELECT name FROM {kept}.bank", location) == [("SBI",)]
    assert await (await replicas.lead(location)).banks() == {}


# -- a synchronous standby ------------------------------------------------------


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    with (
        Postgres(tmp_path_factory.mktemp("primary")) as primary,
        Postgres(tmp_path_factory.mktemp("standby"), primary) as standby,
    ):
        yield primary, standby


@pytest.fixture
def replicated(pair):
    primary, _ = pair
    primary.configure("synchronous_standby_names", "standby")
    return replace(primary.create_database("replicated"), require_standby=True)


@pytest.mark.parametrize("ending", ["deadline", "task cancelled", "statement cancelled", "setting emptied"])
async def test_a_commit_that_the_standby_lacks_is_neither_acknowledged_nor_published(
    pair, replicated, replicas, no_renewals, monkeypatch, ending
):
    primary, standby = pair
    monkeypatch.setattr(lease, "_HOLDER_TIMEOUT_S", 2)
    leader, follower = await replicas.lead(replicated), await replicas.follow(replicated)
    await commit_gateway(leader, [decision(1)])
    await leader.fence()
    with standby.frozen():
        writing = asyncio.create_task(commit_gateway(leader, [decision(2)]))
        await until(lambda: primary.sql(WAITS.format("SyncRep")))
        if ending == "task cancelled":
            writing.cancel()
        elif ending == "statement cancelled":
            primary.sql(WAITS.format("SyncRep").replace("pid", "pg_cancel_backend(pid)"))
        elif ending == "setting emptied":
            primary.configure("synchronous_standby_names", "")
        with pytest.raises(asyncio.CancelledError if ending == "task cancelled" else LeaseLost):
            await writing
        with pytest.raises(LeaseLost):
            await leader.fence()
        visible = 1 if ending in ("deadline", "task cancelled") else 2  # The store itself never cancels.
        assert primary.sql("SELECT count(*) FROM decision", replicated) == [(visible,)]
        assert await follower.read_decisions(0, 9) == [decision(1)]
        assert await follower.decisions_of(decision(2).transaction.payment_id) == []
    primary.configure("synchronous_standby_names", "standby")
    primary.sql("UPDATE epoch SET number = 1", replicated)
    await (await replicas.lead(replicated)).fence()
    assert await follower.read_decisions(0, 9) == [decision(1), decision(2)]


async def test_a_leader_writes_nothing_once_no_standby_is_required(pair, replicated, replicas, no_renewals):
    leader = await replicas.lead(replicated)
    pair[0].configure("synchronous_standby_names", "")
    with pytest.raises(LeaseLost, match="synchronous_standby_names is empty"):
        await commit(leader, 1)
    assert pair[0].sql("TABLE decision", replicated) == []
    with pytest.raises(DatabaseError, match="synchronous_standby_names is empty"):
        await replicas.follow(replicated)


async def test_of_several_hosts_only_the_primary_is_used(pair, replicated, replicas):
    primary, standby = (f"localhost:{server.port}" for server in pair)
    await replicas.lead(
        replace(replicated, url=replicated.url.replace(primary, f"localhost:1,{standby},{primary}"))
    )
    for option in ("", "&target_session_attrs=any"):
        with pytest.raises(DatabaseUnavailable, match=r"read-only|in recovery"):
            await replicas.follow(replace(replicated, url=replicated.url.replace(primary, standby) + option))


async def test_a_follower_receives_an_offer_and_takes_the_lease_although_it_is_being_renewed(replicas, location):
    leader, follower = await replicas.lead(location), await replicas.follow(location)
    seen = await follower.read_lease()
    assert await follower.read_offer(seen) is None
    await leader.offer_lease(Offer("its clock is wrong"))
    await leader.fence()
    while (offer := await follower.read_offer(await follower.read_lease())) is None:
        pass
    assert offer == Offer("its clock is wrong")
    assert await follower.read_offer(seen) is None
    assert await follower.take_lease(seen, "there:1") is None
    async with await follower.take_lease(seen, "there:1", is_offered=True):
        with pytest.raises(LeaseLost):
            await leader.fence()
        assert await follower.take_lease(seen, "elsewhere:1", is_offered=True) is None
