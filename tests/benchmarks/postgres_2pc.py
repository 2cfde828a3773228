"""Two-phase commit over two PostgreSQL servers, as an expert would write it for speed.

There are two protocols. Each answers its caller once the decision is durable, and tells the banks afterwards.

- Decision log: both banks PREPARE TRANSACTION in parallel, and the coordinator's log records the decision.
- Last agent: the payee's bank prepares, then the payer's bank commits, which is also the decision. This saves two
  forced writes, but only a single payment has a payer's bank, and the caller waits for two round trips.

A batch uses the decision log, after one more round trip in which the payers' banks decide each of its payments.

A lane is a connection to each bank. Every account is split into one row for each lane, the usual remedy for hot
accounts. So nobody waits for a lock, and payments in both directions cannot deadlock across the servers.
"""

import asyncio
from collections.abc import Collection, Coroutine, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple, Self
from uuid import uuid7

import asyncpg
import msgspec

from tests.benchmarks.decision_log import DecisionLog
from tests.benchmarks.postgres_servers import Server

BATCH_LANES = 12
"""The lanes that are reserved for batches. They begin their next transaction early, which saves a round trip."""
_OPENING_MINOR = 10_000_000_000
_SCHEMA = Path(__file__).with_name("schema.sql")
_TOTALS = f"""
    SELECT count(*) AS entries, coalesce(sum(amount::numeric * uuid_hash(payment_id)), 0) AS checksum,
        (SELECT count(*) FROM declined) AS declines,
        (SELECT count(*) FROM pg_prepared_xacts WHERE database = current_database()) AS in_doubt,
        (SELECT count(*)
         FROM (SELECT id, sum(posted - {_OPENING_MINOR}) AS gained FROM account GROUP BY id) AS balances
         FULL JOIN (SELECT customer AS id, sum(amount) AS moved FROM entry GROUP BY 1) AS journal USING (id)
         WHERE gained IS DISTINCT FROM coalesce(moved, 0)) AS wrong_balances
    FROM entry
"""
"""A payment's debit and credit cancel out in the sum of the two banks' checksums."""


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

    async def check(self, committed: int, declined: int) -> list[str]:
        """Return the ways in which the ledgers differ from each other, or from the acknowledged outcomes."""
        findings, checksum, declines = [], 0, 0
        for name, server in self.servers.items():
            connection = await server.connect()
            totals = await connection.fetchrow(_TOTALS)
            await connection.close()
            if totals["entries"] != committed:
                findings.append(f"{name} has {totals['entries']} entries for {committed} payments")
            if totals["in_doubt"]:
                findings.append(f"{name} has {totals['in_doubt']} transactions in doubt")
            if totals["wrong_balances"]:
                findings.append(f"{name} has {totals['wrong_balances']} balances that do not match its journal")
            checksum += totals["checksum"]
            declines += totals["declines"]
        if checksum:
            findings.append("the debits do not match the credits")
        if declines != declined:
            findings.append(f"{declines} declines are recorded instead of {declined}")
        return findings


class Aborted(Exception):
    """A bank has refused a single payment, which is rolled back at both."""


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
        self._idle_for_batches = asyncio.LifoQueue[_Lane]()

    @classmethod
    async def connect(cls, banks: Banks, log: DecisionLog, last_agent: bool) -> Self:
        """Open all lanes."""

        async def open_lane(number: int) -> _Lane:
            return _Lane(number, [await server.connect() for server in banks.servers.values()])

        coordinator = cls(await asyncio.gather(*map(open_lane, range(banks.lanes))), log, last_agent)
        await asyncio.gather(*map(coordinator._release, coordinator._lanes))
        return coordinator

    async def close(self) -> None:
        """Wait until the banks know every decision, and close all lanes."""
        await asyncio.gather(*self._finishing)
        await asyncio.gather(*(bank.close() for lane in self._lanes for bank in lane.banks))

    async def pay(self, transfer: Transfer) -> None:
        """Commit a single payment, and return when that is durable. Raises `Aborted`."""
        lane, gid = await self._idle.get(), str(uuid7())
        try:
            prepared = await self._commit_one(lane, gid, transfer)
        except asyncpg.PostgresError as error:
            await self._abort(lane, gid)
            raise Aborted(str(error)) from error
        self._finish_later(lane, gid, prepared)

    async def pay_many(self, transfers: Collection[Transfer]) -> dict[str, str]:
        """Decide each of these payments, whose IDs differ, and return when that is durable.

        The result has the outcome of ``debit_many`` for each payment that was not newly committed, by its ID.
        """
        first, second = ([transfer for transfer in transfers if transfer[1].bank == bank] for bank in (0, 1))
        while True:
            lane, gid = await self._idle_for_batches.get(), str(uuid7())
            try:
                at_first, at_second = await _both(_debit_many(lane, 0, first), _debit_many(lane, 1, second))
                await _both(
                    _prepare_many(lane, 0, gid, [transfer for transfer in second if transfer[0] not in at_second]),
                    _prepare_many(lane, 1, gid, [transfer for transfer in first if transfer[0] not in at_first]),
                )
            except asyncpg.UniqueViolationError:  # The original of a repeat was still committing on another lane.
                await self._abort(lane, gid)
            else:
                await self._log.record(gid)
                self._finish_later(lane, gid, lane.banks)
                return at_first | at_second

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

    def _finish_later(self, lane: _Lane, gid: str, prepared: Sequence[asyncpg.Connection]) -> None:
        task = asyncio.create_task(self._finish(lane, gid, prepared))
        self._finishing.add(task)
        task.add_done_callback(self._finishing.discard)

    async def _finish(self, lane: _Lane, gid: str, prepared: Sequence[asyncpg.Connection]) -> None:
        statement = f"COMMIT PREPARED '{gid}'"
        if len(prepared) == 1:
            await prepared[0].execute(statement)
        else:
            await _both(*(bank.execute(statement) for bank in prepared))
        await self._release(lane)

    async def _abort(self, lane: _Lane, gid: str) -> None:
        await _both(*(_roll_back(bank, gid) for bank in lane.banks))
        await self._release(lane)

    async def _release(self, lane: _Lane) -> None:
        if lane.number < BATCH_LANES:
            await _both(*(bank.execute("BEGIN") for bank in lane.banks))
            self._idle_for_batches.put_nowait(lane)
        else:
            self._idle.put_nowait(lane)


async def _both[Result](
    first: Coroutine[Any, Any, Result], second: Coroutine[Any, Any, Result]
) -> tuple[Result, Result]:
    """Run two statements in parallel. Unlike `asyncio.gather`, wait for both also if one fails."""
    task = asyncio.create_task(second)
    try:
        return await first, await task
    finally:
        await task


async def _prepare_one(bank: asyncpg.Connection, gid: str, posting: tuple[str, int, int, int, int]) -> None:
    """Prepare in one round trip, which is cheaper than three prepared statements; `post` caches its plans."""
    await bank.execute("BEGIN; SELECT post('{}', {}, {}, {}, {}); PREPARE TRANSACTION '{}'".format(*posting, gid))


async def _debit_many(lane: _Lane, bank: int, transfers: Sequence[Transfer]) -> dict[str, str]:
    query = "SELECT * FROM debit_many($2::text::uuid[], $1, $3::text::int[], $4::text::int[], $5::text::bigint[])"
    return dict(await lane.banks[bank].fetch(query, lane.number, *_format_columns(transfers)))


async def _prepare_many(lane: _Lane, bank: int, gid: str, transfers: Sequence[Transfer]) -> None:
    """Credit the payees and prepare, in one round trip. A message with several statements has no parameters."""
    keys, payers, payees, amounts = _format_columns(transfers)
    await lane.banks[bank].execute(
        f"SELECT credit_many('{keys}', {lane.number}, '{payees}', '{payers}', '{amounts}');"
        f" PREPARE TRANSACTION '{gid}'"
    )


def _format_columns(transfers: Sequence[Transfer]) -> list[str]:
    """Return the IDs, the payers, the payees and the amounts as array literals."""
    keys, payers, payees, amounts = list(zip(*transfers, strict=True)) or [()] * 4
    columns = keys, [payer.customer for payer in payers], [payee.customer for payee in payees], amounts
    return ["{" + msgspec.json.encode(column)[1:-1].decode() + "}" for column in columns]


async def _roll_back(bank: asyncpg.Connection, gid: str) -> None:
    await bank.execute("ROLLBACK")
    with suppress(asyncpg.UndefinedObjectError):  # this bank has not prepared
        await bank.execute(f"ROLLBACK PREPARED '{gid}'")
