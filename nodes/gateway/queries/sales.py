"""The totals of a user's sales, outgoing payments and refunds on the current day.

The search index finds the day's transactions without reading other days. The totals are then cached in memory,
together with the sequence number up to which they are complete, so a later call reads only newer decisions.
Nothing is written to the database, so the totals add no cost to a payment.

The stored daily turnover cannot be used instead, because it counts UTC days and does not distinguish between kinds
of transaction.
"""

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import datetime, tzinfo
from functools import partial

from cachetools import LRUCache
from msgspec.structs import replace

from interbank.v1 import feed_pb2 as pb
from nodes.common.clock import clock
from nodes.core.kinds import REFUNDABLE
from nodes.core.models import Decision, Kind
from nodes.gateway.batch import ReadState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.queries.statements import period_of_days
from nodes.storage.search import terms
from nodes.storage.search.reader import search

_STEP_ROWS = 500
_USERS_MAX = 10_000
_KINDS = REFUNDABLE | {Kind.REFUND}


@dataclass(slots=True)
class _Total:
    count: int = 0
    amount_minor: int = 0

    def add(self, amount_minor: int) -> None:
        self.count += 1
        self.amount_minor += amount_minor

    def to_proto(self) -> pb.GetDailySalesResponse.Total:
        return pb.GetDailySalesResponse.Total(count=self.count, amount_minor=str(self.amount_minor))


@dataclass(slots=True)
class _Tally:
    """One user's totals of one day or shift, over the decisions before ``next_sequence``."""

    next_sequence: int = 1
    sales: _Total = field(default_factory=_Total)
    refunds: _Total = field(default_factory=_Total)
    paid_out: _Total = field(default_factory=_Total)
    returned: _Total = field(default_factory=_Total)
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    def add(self, user: str, decisions: Iterable[Decision]) -> None:
        for decision in decisions:
            transaction = decision.transaction
            if not decision.is_committed or transaction.payer == transaction.payee:
                continue
            is_refund = transaction.kind is Kind.REFUND
            if transaction.kind in _KINDS and transaction.payee == user:
                (self.returned if is_refund else self.sales).add(transaction.amount_minor)
            elif transaction.kind in _KINDS and transaction.payer == user:
                (self.refunds if is_refund else self.paid_out).add(transaction.amount_minor)


class DailySales:
    """Computes daily sales totals, and caches them for the users who have requested them recently.

    The cache is valid for only one epoch, so an instance must not outlive the engine's epoch.
    """

    def __init__(self, engine: PaymentEngine, time_zone: tzinfo) -> None:
        self._engine = engine
        self._time_zone = time_zone
        self._tallies = LRUCache[tuple[str, int, int], _Tally](_USERS_MAX)

    async def read(self, user: str) -> pb.GetDailySalesResponse:
        """Return today's totals, which include every transaction that was acknowledged before the call."""
        today = datetime.fromtimestamp(clock.now_s(), self._time_zone).date()
        period = period_of_days(today, today, self._time_zone)
        tally = await self._count(user, period.start_us, period.end_us)
        return pb.GetDailySalesResponse(
            date=today.isoformat(),
            sales=tally.sales.to_proto(),
            refunds=tally.refunds.to_proto(),
            paid_out=tally.paid_out.to_proto(),
            returned=tally.returned.to_proto(),
        )

    async def read_since(self, user: str, start_us: int) -> pb.GetDailySalesResponse.Total:
        """Return the total of the sales in a shift that began at ``start_us``, in Unix microseconds."""
        return (await self._count(user, start_us, terms.TIME_MAX_US)).sales.to_proto()

    async def _count(self, user: str, start_us: int, end_us: int) -> _Tally:
        query = replace(
            terms.user_query(user, terms.by_user(user), lambda it: it.is_committed and it.kind in _KINDS),
            decided_from_us=start_us,
            decided_before_us=end_us,
        )
        tally = self._tallies.setdefault((user, start_us, end_us), _Tally())
        async with tally.lock:
            is_complete = False
            while not is_complete:
                step = partial(_read_step, query, tally.next_sequence)
                decisions, tally.next_sequence, is_complete = await self._engine.read(step)
                tally.add(user, decisions)
        return tally


async def _read_step(query: terms.Query, start: int, state: ReadState) -> tuple[list[Decision], int, bool]:
    """Return the next matches from ``start`` on, the sequence at which to continue, and whether none are left."""
    end = max(start, state.last_sequence + 1)
    decisions, rest = await search(state.store, query, range(start, end), _STEP_ROWS)
    return decisions, rest.start if rest else end, not rest
