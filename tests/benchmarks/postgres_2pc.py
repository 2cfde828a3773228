"""Two-phase commit over two PostgreSQL servers, as a careful programmer would write it for speed.

There are three strategies, each with its forced writes:

- `TwoPhase`: both banks PREPARE TRANSACTION in parallel; the decision goes into the coordinator's log; the caller
  is answered; both banks COMMIT PREPARED.
- `LastAgent`: the payee's bank prepares; the payer's bank then commits, which is also the decision; the caller is
  answered; the payee's bank does COMMIT PREPARED.
- `Batch`: like `TwoPhase`, with arrays of many payments in each transaction.

Single statements are sent together in one round trip. A lane is a pair of connections, and no two lanes share an
account. So nobody ever waits for a lock, and there are no deadlocks across servers, as payments in both directions
would cause.
"""

import asyncio
import random
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import NamedTuple, Protocol

import asyncpg
import uuid_utils

from orchestrator.chaos.harness.generator import Samples
from orchestrator.chaos.harness.workload import COMMITTED
from tests.benchmarks.decision_log import DecisionLog
from tests.benchmarks.postgres_servers import ACCOUNTS, OPENING, Server
from tests.benchmarks.table import Figures


class Pair(NamedTuple):
    """A connection to each bank."""

    first: asyncpg.Connection
    second: asyncpg.Connection


class Strategy(Protocol):
    """A commit protocol on one lane. Each `pay` makes ``payments`` payments."""

    payments: int

    async def pay(self) -> None:
        """Pay; return when the outcome is durable, which is when the caller is answered."""

    async def finish(self) -> None:
        """Send the banks what they still have to know."""


class Accounts:
    """The accounts of one lane: every ``lanes``-th one."""

    def __init__(self, lane: int, lanes: int) -> None:
        self._own = range(1 + lane, ACCOUNTS + 1, lanes)
        self._random = random.Random(lane)

    def draw(self) -> int:
        """Return a random one of them."""
        return self._random.choice(self._own)

    def draw_direction(self, pair: Pair) -> tuple[asyncpg.Connection, asyncpg.Connection]:
        """Return (the payer's bank, the payee's bank)."""
        return (pair.first, pair.second) if self._random.random() < 0.5 else (pair.second, pair.first)


class TwoPhase:
    """Both banks prepare, and the coordinator decides."""

    payments = 1

    def __init__(self, pair: Pair, accounts: Accounts, log: DecisionLog) -> None:
        self._pair = pair
        self._accounts = accounts
        self._log = log
        self._id = ""

    async def pay(self) -> None:
        """Prepare at both banks, then decide."""
        self._id = str(uuid_utils.uuid7())
        payer, payee = self._accounts.draw(), self._accounts.draw()
        payers_bank, payees_bank = self._accounts.draw_direction(self._pair)
        await asyncio.gather(
            payers_bank.execute(_prepare_one(self._id, payer, payee, -1)),
            payees_bank.execute(_prepare_one(self._id, payee, payer, 1)),
        )
        await self._log.record(self._id)

    async def finish(self) -> None:
        """Commit at both banks."""
        await asyncio.gather(*(bank.execute(f"COMMIT PREPARED '{self._id}'") for bank in self._pair))


class LastAgent:
    """The payer's bank, asked last, decides by committing."""

    payments = 1

    def __init__(self, pair: Pair, accounts: Accounts, _: DecisionLog) -> None:
        self._pair = pair
        self._accounts = accounts
        self._id = ""
        self._prepared = pair.first

    async def pay(self) -> None:
        """Prepare at the payee's bank, commit at the payer's."""
        self._id = str(uuid_utils.uuid7())
        payer, payee = self._accounts.draw(), self._accounts.draw()
        payers_bank, self._prepared = self._accounts.draw_direction(self._pair)
        await self._prepared.execute(_prepare_one(self._id, payee, payer, 1))
        await payers_bank.fetchval("SELECT post($1, $2, $3, $4)", self._id, payer, payee, -1)

    async def finish(self) -> None:
        """Commit at the payee's bank."""
        await self._prepared.execute(f"COMMIT PREPARED '{self._id}'")


class Batch:
    """Many payments, half of them in each direction, in one transaction over both banks."""

    def __init__(self, pair: Pair, accounts: Accounts, log: DecisionLog, payments: int) -> None:
        self.payments = payments
        self._pair = pair
        self._accounts = accounts
        self._log = log
        self._id = ""

    async def pay(self) -> None:
        """Prepare at both banks, then decide."""
        self._id = str(uuid_utils.uuid7())
        ids = [uuid_utils.uuid7() for _ in range(self.payments)]
        own = [self._accounts.draw() for _ in ids]
        others = [self._accounts.draw() for _ in ids]
        moved = [1 if number % 2 else -1 for number in range(self.payments)]
        await asyncio.gather(
            _prepare_many(self._pair.first, self._id, (ids, own, others, moved)),
            _prepare_many(self._pair.second, self._id, (ids, others, own, [-amount for amount in moved])),
        )
        await self._log.record(self._id)

    async def finish(self) -> None:
        """Commit at both banks."""
        await asyncio.gather(*(bank.execute(f"COMMIT PREPARED '{self._id}'") for bank in self._pair))


def _prepare_one(payment_id: str, customer: int, counterparty: int, amount: int) -> str:
    """Return a bank's whole part as a single message."""
    posting = f"SELECT post('{payment_id}', {customer}, {counterparty}, {amount})"
    return f"BEGIN; {posting}; PREPARE TRANSACTION '{payment_id}'"


async def _prepare_many(bank: asyncpg.Connection, transaction: str, columns: tuple[Sequence[object], ...]) -> None:
    await bank.execute("BEGIN")
    await bank.fetchval("SELECT post_many($1, $2, $3, $4)", *columns)
    await bank.execute(f"PREPARE TRANSACTION '{transaction}'")


# -- the load -------------------------------------------------------------------------

_LANES_MAX = 32
"""The maximum of connection pairs. Further callers wait for one, since more backends are slower."""

StrategyFactory = Callable[[Pair, Accounts, DecisionLog], Strategy]


class LedgerMismatch(Exception):
    """The peer lost or created money. The message says what."""


async def measure_peer(
    servers: tuple[Server, Server], make_strategy: StrategyFactory, callers: int, for_s: float, log: Path
) -> Figures:
    """Let ``callers`` callers pay for ``for_s`` seconds; raises `LedgerMismatch`."""
    before = await _count_entries(servers)
    for server in servers:
        await _query(server, "CHECKPOINT")
    samples, stopping = Samples(), asyncio.Event()
    async with AsyncExitStack() as stack:
        decisions = stack.enter_context(DecisionLog(log))
        idle: asyncio.Queue[Strategy] = asyncio.Queue()
        lanes = min(2 * callers, _LANES_MAX)
        for lane in range(lanes):
            pair = Pair(*[await server.connect() for server in servers])
            for connection in pair:
                stack.push_async_callback(connection.close)
            idle.put_nowait(make_strategy(pair, Accounts(lane, lanes), decisions))
        # Ends when all tasks have finished. An error in one ends the others.
        group = await stack.enter_async_context(asyncio.TaskGroup())
        for _ in range(callers):
            group.create_task(_run_caller(idle, samples, stopping, group))
        await asyncio.sleep(max(0.5, for_s / 10))
        from_s, spent_s = time.monotonic(), -_cpu_s(servers)
        await asyncio.sleep(for_s)
        to_s, spent_s = time.monotonic(), spent_s + _cpu_s(servers)
        stopping.set()
    await _check_ledgers(servers, before + samples.outcomes[COMMITTED])
    return Figures.from_window(samples.window(from_s, to_s), spent_s)


async def _run_caller(
    idle: "asyncio.Queue[Strategy]", samples: Samples, stopping: asyncio.Event, group: asyncio.TaskGroup
) -> None:
    """Act as one caller: take a lane, pay, and leave it to another task to finish there."""
    while not stopping.is_set():
        sent_s = time.monotonic()
        strategy = await idle.get()
        await strategy.pay()
        samples.record(COMMITTED, sent_s, strategy.payments)
        group.create_task(_finish(strategy, idle))


async def _finish(strategy: Strategy, idle: "asyncio.Queue[Strategy]") -> None:
    await strategy.finish()
    idle.put_nowait(strategy)


def _cpu_s(servers: tuple[Server, Server]) -> float:
    """Return the CPU time used by servers and coordinator."""
    return time.process_time() + sum(server.cpu_s() for server in servers)


async def _count_entries(servers: tuple[Server, Server]) -> int:
    return (await _query(servers[0], "SELECT count(*) FROM entry"))[0]


async def _check_ledgers(servers: tuple[Server, Server], paid: int) -> None:
    """Check that nothing is left prepared, each payment is in both ledgers, and no money is missing."""
    query = (
        "SELECT (SELECT count(*) FROM pg_prepared_xacts), (SELECT count(*) FROM entry), sum(posted) FROM account"
    )
    (first_open, first_entries, first_sum), (second_open, second_entries, second_sum) = [
        await _query(server, query) for server in servers
    ]
    if first_open or second_open:
        raise LedgerMismatch(f"{first_open + second_open} transactions are prepared and not decided")
    if (first_entries, second_entries) != (paid, paid):
        raise LedgerMismatch(f"{paid} were paid; the ledgers have {first_entries} and {second_entries} entries")
    if first_sum + second_sum != 2 * ACCOUNTS * OPENING:
        raise LedgerMismatch(f"customers own {first_sum + second_sum} of {2 * ACCOUNTS * OPENING}")


async def _query(server: Server, query: str) -> tuple[int, ...]:
    connection = await server.connect()
    try:
        row = await connection.fetchrow(query)
        return tuple(map(int, row or ()))
    finally:
        await connection.close()
