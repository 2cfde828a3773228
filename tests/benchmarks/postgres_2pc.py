"""Two-phase commit over two PostgreSQL servers, as an expert would write it for speed. Both peers use it.

There are two protocols. Each answers its caller once the decision is durable, and tells the banks afterwards.

- Decision log: both banks PREPARE TRANSACTION in parallel, and the coordinator's log records the decision.
- Last agent: the payee's bank prepares, then the payer's bank commits, which is also the decision. This saves two
  forced writes, but only a single payment has a payer's bank, and the caller waits for two round trips.

A lane is a connection to each bank. Every account is split into one row for each lane, the usual remedy for hot
accounts. So nobody waits for a lock, and payments in both directions cannot deadlock across the servers.
"""

import asyncio
import time
from collections.abc import Coroutine, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import cycle, islice
from pathlib import Path
from typing import Any, NamedTuple, Self

import asyncpg
import msgspec
from uuid_utils import uuid7

from nodes.common.errors import CommandError
from orchestrator.lab.bench.generator import GeneratorConfig, Samples, arrive_randomly
from orchestrator.lab.harness.workload import COMMITTED
from tests.benchmarks.decision_log import DecisionLog
from tests.benchmarks.postgres_servers import Server

LANES = 32
"""Further callers wait for a lane. On two cores, 8 to 32 lanes give the same rate."""
DISTANT_LANES = 128
"""A payment keeps its lane for a second round trip after its answer, so 64 callers need this many."""
_OPENING_MINOR = 10_000_000_000
_SCHEMA = Path(__file__).with_name("schema.sql")


class Account(NamedTuple):
    """The index of a bank, and a customer's number there."""

    bank: int
    customer: int


Transfer = tuple[str, Account, Account, int]
"""A valid payment between the two banks: id, payer, payee and amount. A plain tuple is the cheapest to create."""


class Banks(NamedTuple):
    """The servers of the two banks by name, the users who have an account at each, and the number of lanes."""

    servers: dict[str, Server]
    users: Sequence[str]
    lanes: int

    def directory(self) -> dict[str, Account]:
        """Return all accounts by their name, ``user@BANK``."""
        return {
            f"{user}@{name}": Account(bank, customer)
            for bank, name in enumerate(self.servers)
            for customer, user in enumerate(self.users)
        }

    async def open_accounts(self) -> None:
        """Create the ledgers."""
        for server in self.servers.values():
            connection = await server.connect()
            await connection.execute(_SCHEMA.read_text())
            await connection.execute(
                f"INSERT INTO account SELECT lane, id, {_OPENING_MINOR}"
                f" FROM generate_series(0, {self.lanes - 1}) AS lane,"
                f" generate_series(0, {len(self.users) - 1}) AS id"
            )
            await connection.execute("VACUUM ANALYZE account")
            await connection.execute("CHECKPOINT")
            await connection.close()

    async def check(self, committed: int) -> None:
        """Raise `CommandError` unless all is decided, both journals have each payment, and the money adds up."""
        total = 0
        for name, server in self.servers.items():
            connection = await server.connect()
            prepared, entries, moved, posted = await connection.fetchrow(
                "SELECT (SELECT count(*) FROM pg_prepared_xacts), count(*), coalesce(sum(amount), 0),"
                " (SELECT sum(posted) FROM account) FROM entry"
            )
            await connection.close()
            if prepared or entries != committed:
                raise CommandError(f"PostgreSQL {name}: {entries} of {committed} entries, {prepared} in doubt")
            if posted != self.lanes * len(self.users) * _OPENING_MINOR + moved:
                raise CommandError(f"PostgreSQL {name}: the balances do not match the journal")
            total += moved
        if total:
            raise CommandError(f"PostgreSQL: the banks have created {total} minor units")


class Aborted(Exception):
    """A bank has refused, and the transaction is rolled back at both."""


class _Lane(NamedTuple):
    number: int
    banks: Sequence[asyncpg.Connection]


class Coordinator:
    """Commits payments on a pool of lanes. With ``last_agent``, single payments use that protocol."""

    def __init__(self, lanes: Sequence[_Lane], log: DecisionLog, last_agent: bool) -> None:
        self._lanes = lanes
        self._log = log
        self._last_agent = last_agent
        self._finishing: set[asyncio.Task[None]] = set()
        self._idle = asyncio.LifoQueue[_Lane]()  # few callers stay on few lanes, whose caches are warm
        for lane in lanes:
            self._idle.put_nowait(lane)

    @classmethod
    async def connect(cls, banks: Banks, log: DecisionLog, last_agent: bool) -> Self:
        """Open all lanes."""

        async def open_lane(number: int) -> _Lane:
            return _Lane(number, [await server.connect() for server in banks.servers.values()])

        return cls(await asyncio.gather(*map(open_lane, range(banks.lanes))), log, last_agent)

    async def close(self) -> None:
        """Close all lanes."""
        await self.drain()
        await asyncio.gather(*(bank.close() for lane in self._lanes for bank in lane.banks))

    async def drain(self) -> None:
        """Wait until the banks know every decision."""
        await asyncio.gather(*self._finishing)

    async def pay(self, transfers: Sequence[Transfer]) -> None:
        """Commit all transfers in one transaction, and return when that is durable. Raises `Aborted`."""
        lane, gid = await self._idle.get(), str(uuid7())
        try:
            if len(transfers) > 1:
                prepared = await self._commit_many(lane, gid, transfers)
            else:
                prepared = await self._commit_one(lane, gid, transfers[0])
        except asyncpg.PostgresError as error:
            await asyncio.gather(*(_roll_back(bank, gid) for bank in lane.banks))
            self._idle.put_nowait(lane)
            raise Aborted(str(error)) from error
        task = asyncio.create_task(self._finish(lane, gid, prepared))
        self._finishing.add(task)
        task.add_done_callback(self._finishing.discard)

    async def _commit_one(self, lane: _Lane, gid: str, transfer: Transfer) -> Sequence[asyncpg.Connection]:
        """Decide; return the banks that have prepared."""
        payment_id, payer, payee, amount = transfer
        payers_bank, payees_bank = lane.banks[payer.bank], lane.banks[payee.bank]
        debit = payment_id, lane.number, payer.customer, payee.customer, -amount
        credit = payment_id, lane.number, payee.customer, payer.customer, amount
        if self._last_agent:
            await _prepare_one(payees_bank, gid, credit)
            await payers_bank.fetchval("SELECT post($1, $2, $3, $4, $5)", *debit)
            return [payees_bank]
        await _both(_prepare_one(payers_bank, gid, debit), _prepare_one(payees_bank, gid, credit))
        await self._log.record(gid)
        return lane.banks

    async def _commit_many(
        self, lane: _Lane, gid: str, transfers: Sequence[Transfer]
    ) -> Sequence[asyncpg.Connection]:
        """Decide; return the banks that have prepared."""
        # Each payment as the first bank sees it: its customer, the other bank's, and what the former gains.
        rows = [
            (key, payee.customer, payer.customer, amount)
            if payer.bank
            else (key, payer.customer, payee.customer, -amount)
            for key, payer, payee, amount in transfers
        ]
        ids, first, second, moved = zip(*rows, strict=True)
        keys, firsts, seconds = "{" + ",".join(ids) + "}", _format_array(first), _format_array(second)
        gains, losses = _format_array(moved), _format_array([-amount for amount in moved])
        await _both(
            _prepare_many(lane.banks[0], gid, (keys, lane.number, firsts, seconds, gains)),
            _prepare_many(lane.banks[1], gid, (keys, lane.number, seconds, firsts, losses)),
        )
        await self._log.record(gid)
        return lane.banks

    async def _finish(self, lane: _Lane, gid: str, prepared: Sequence[asyncpg.Connection]) -> None:
        statement = f"COMMIT PREPARED '{gid}'"
        if len(prepared) == 1:
            await prepared[0].execute(statement)
        else:
            await _both(*(bank.execute(statement) for bank in prepared))
        self._idle.put_nowait(lane)


async def _both(first: Coroutine[Any, Any, object], second: Coroutine[Any, Any, object]) -> None:
    """Run two statements in parallel. Unlike `asyncio.gather`, wait for both also if one fails."""
    task = asyncio.create_task(second)
    try:
        await first
    finally:
        await task


async def _prepare_one(bank: asyncpg.Connection, gid: str, posting: tuple[str, int, int, int, int]) -> None:
    """Prepare in one round trip, which is cheaper than three prepared statements; `post` caches its plans."""
    await bank.execute("BEGIN; SELECT post('{}', {}, {}, {}, {}); PREPARE TRANSACTION '{}'".format(*posting, gid))


async def _prepare_many(bank: asyncpg.Connection, gid: str, postings: tuple[str, int, str, str, str]) -> None:
    """Prepare in one round trip. A message with several statements has no parameters, so the arrays are text."""
    statements = "BEGIN; SELECT post_many('{}', {}, '{}', '{}', '{}'); PREPARE TRANSACTION '{}'"
    await bank.execute(statements.format(*postings, gid))


def _format_array(numbers: Sequence[int]) -> str:
    return "{" + msgspec.json.encode(numbers)[1:-1].decode() + "}"


async def _roll_back(bank: asyncpg.Connection, gid: str) -> None:
    await bank.execute("ROLLBACK")
    with suppress(asyncpg.UndefinedObjectError):  # this bank has not prepared
        await bank.execute(f"ROLLBACK PREPARED '{gid}'")


class BareCallers:
    """The bare peer: the payments of a load generator's configuration, from callers inside this process."""

    def __init__(self, coordinator: Coordinator, banks: Banks, config: GeneratorConfig) -> None:
        self._coordinator = coordinator
        self._config = config
        accounts = banks.directory()
        self._payers: list[Iterator[Transfer]] = [
            (
                (str(uuid7()), accounts[source], accounts[target], 1)
                for source, target in config.account_pairs(payer)
            )
            for payer in config.payers
        ]

    async def pay(self, for_s: float) -> Samples:
        """Pay for this long, then wait for the payments in flight."""
        samples, until_s, batch = Samples(), time.monotonic() + for_s, self._config.batch

        def is_over() -> bool:
            return time.monotonic() >= until_s

        async def pay_next(transfers: Iterator[Transfer]) -> None:
            sent_s = time.monotonic()
            await self._coordinator.pay(list(islice(transfers, batch)))
            samples.record(COMMITTED, sent_s, batch)

        async def call(transfers: Iterator[Transfer]) -> None:
            if per_s := self._config.arrivals_per_s / self._config.callers:
                await arrive_randomly(per_s, partial(pay_next, transfers), is_over)
            while not is_over():
                await pay_next(transfers)

        await asyncio.gather(*map(call, islice(cycle(self._payers), self._config.callers)))
        await self._coordinator.drain()
        return samples
