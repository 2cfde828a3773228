"""The engine's reads on PostgreSQL, where they run on separate connections while batches are committed."""

import asyncio

import pytest

from nodes.common.scheduling.read_scheduler import Reader, current_reader
from nodes.common.tasks import cancel_all
from nodes.core.process_names import GATEWAY
from nodes.gateway.batch import begin_epoch
from nodes.rpc.errors import NotFound, Unavailable
from nodes.storage import database_at
from nodes.storage.errors import DatabaseError, LeaseLost
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.postgres import store as postgres_store
from nodes.storage.postgres.read_pool import CONNECTIONS_MAX
from tests.support.gateway.engine import make_engine, store_decisions
from tests.support.stored_records import decision
from tests.support.timing import run_ready_tasks, until

pytestmark = pytest.mark.slow

READERS = "SELECT {} FROM pg_stat_activity WHERE application_name = 'read:gateway' AND datname = 'reads' {}"


class Gateway:
    def __init__(self, postgres, location, store, engine):
        self.postgres, self.location, self.store, self.engine = postgres, location, store, engine
        self.running = asyncio.create_task(engine.run())

    def decide(self, sequence):
        return self.engine.query_at_once(lambda state: store_decisions(state.store, [decision(sequence)]))

    def read(self, function, user="alice"):
        async def call():
            current_reader.set(Reader(self.engine.reads, user))
            return await self.engine.read(function)

        return asyncio.create_task(call())

    def connections(self, condition=""):
        return {pid for (pid,) in self.postgres.sql(READERS.format("pid", condition))}

    def end_connections(self):
        self.postgres.sql(READERS.format("pg_terminate_backend(pid, 10000)", ""))

    async def wait_until_blocked(self, count=1):
        await until(lambda: len(self.connections("AND wait_event_type = 'Lock'")) == count)


@pytest.fixture
async def gateway(postgres, monkeypatch):
    monkeypatch.setattr(postgres_store, "_RENEWAL_S", 600)  # so that only a read's own fence can notice a takeover
    location = postgres.create_database("reads")
    async with await database_at(location).open_gateway() as store:
        gateway = Gateway(postgres, location, store, await make_engine(await begin_epoch(store, timeout_ms=1000)))
        yield gateway
        gateway.running.cancel()
        await asyncio.gather(gateway.running, return_exceptions=True)
    await until(lambda: not gateway.connections())


@pytest.fixture
def lock(gateway):
    """Provide a connection whose open database transaction blocks `slowly`."""
    with gateway.postgres.connect(gateway.location) as connection:
        connection.execute("BEGIN; LOCK TABLE recovery")
        yield connection


async def sequences(state):
    return [found.sequence for found in await state.store.read_decisions(0, 100)]


async def slowly(state):
    await state.store.recoveries()
    return state.last_sequence, await sequences(state)


async def test_a_read_sees_every_acknowledged_commit(gateway):
    for sequence in (1, 2, 3):
        await gateway.decide(sequence)
        key = decision(sequence).transaction.key
        assert key in await gateway.read(lambda state, key=key: state.store.load_decisions([key]))


async def test_a_slow_read_holds_up_no_commit_and_sees_one_state_throughout(gateway, lock):
    await gateway.decide(1)
    read = gateway.read(slowly)
    await gateway.wait_until_blocked()
    await gateway.decide(2)
    lock.execute("COMMIT")
    assert await read == (1, [1])


async def test_the_slow_reads_of_one_user_leave_connections_for_others_even_if_cancelled(gateway, lock):
    reads = [gateway.read(slowly) for _ in range(2 * CONNECTIONS_MAX)]
    await gateway.wait_until_blocked(2)
    blocked = gateway.connections()
    await cancel_all(*reads[:2])
    assert await gateway.read(sequences, "bob") == []
    assert gateway.connections("AND wait_event_type = 'Lock'") == blocked
    lock.execute("COMMIT")
    await asyncio.gather(*reads[2:])
    assert blocked <= gateway.connections(), "a cancelled read keeps its connection open"


async def test_no_more_connections_are_opened_than_the_pool_has(gateway, lock):
    reads = [gateway.read(slowly, f"user-{number}") for number in range(2 * CONNECTIONS_MAX)]
    await gateway.wait_until_blocked(CONNECTIONS_MAX)
    lock.execute("COMMIT")
    await asyncio.gather(*reads)
    assert len(gateway.connections()) == CONNECTIONS_MAX


async def test_a_commit_is_not_shown_before_it_is_in_the_commit_log(gateway):
    is_written, is_logged, has_seen = asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def log_slowly(store, changes):
        await store.write(changes)
        is_written.set()
        await is_logged.wait()

    async def look(state):
        found = await sequences(state)
        has_seen.set()
        return found

    gateway.store.around_commit = log_slowly
    gateway.decide(1)
    await is_written.wait()
    read = gateway.read(look)
    await has_seen.wait()
    await until(lambda: gateway.connections("AND state = 'idle'"))
    await asyncio.wait([read], timeout=0.2)
    assert not read.done()
    is_logged.set()
    assert await read == [1]


@pytest.mark.parametrize("fails", [False, True])
async def test_a_deposed_leader_returns_neither_a_result_nor_an_error(gateway, fails):
    async def look(state):
        if fails:
            raise NotFound("there is no such payment")
        return await sequences(state)

    follower = await database_at(gateway.location).follow(GATEWAY)
    async with follower, await follower.take_lease(await follower.read_lease(), "there:1"):
        read = gateway.read(look)
        await asyncio.wait([read, gateway.running], return_when=asyncio.FIRST_COMPLETED)
    await run_ready_tasks()
    assert not read.done()
    assert isinstance(gateway.running.exception(), LeaseLost)
    await cancel_all(read)


async def test_a_connection_that_has_ended_while_idle_is_replaced_unnoticed(gateway):
    await gateway.read(sequences)
    gateway.end_connections()
    assert await gateway.read(sequences) == []


async def test_a_connection_that_ends_during_a_read_fails_that_read_alone(gateway, lock):
    read = gateway.read(slowly)
    await gateway.wait_until_blocked()
    gateway.end_connections()
    with pytest.raises(Unavailable) as caught:
        await read
    assert caught.value.retry_after_s
    await gateway.decide(1)
    assert await gateway.read(sequences) == [1]


async def test_a_server_that_refuses_another_connection_fails_reads_and_no_commit(gateway):
    gateway.postgres.sql("ALTER DATABASE reads CONNECTION LIMIT 0")
    try:
        with pytest.raises(Unavailable):
            await gateway.read(sequences)
        await gateway.decide(1)
    finally:
        gateway.postgres.sql("ALTER DATABASE reads CONNECTION LIMIT -1")
    assert await gateway.read(sequences) == [1]


async def test_a_server_that_lacks_acknowledged_commits_is_not_read(gateway):
    with pytest.raises(DatabaseError, match="lacks acknowledged commits"):
        async with gateway.store.read_pool.snapshot(at_least=1):
            pass


async def test_a_read_cannot_write(gateway):
    with pytest.raises(Unavailable):
        await gateway.read(lambda state: state.store.commit(GatewayChanges([decision(1)])))
    assert await gateway.read(sequences) == []
