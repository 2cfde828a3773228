"""The totals of a user's sales, outgoing payments and refunds in a period, and the takings of each till.

A refund belongs to the period in which it was made, so the totals of a period that has ended never change. It
counts against the till of the sale that it refunds.

The search index finds the period's transactions without reading other periods. The database adds them up in
steps, between which other users take their turns. The totals are then cached in memory, together with the sequence
number up to which they are complete, so a later call reads only newer decisions. Nothing is written to the
database, so the totals add no cost to a payment.

The stored daily turnover cannot be used instead, because it counts UTC days and does not distinguish between kinds
of transaction.
"""

import asyncio
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import datetime, tzinfo
from functools import partial

from cachetools import LRUCache
from google.protobuf.timestamp_pb2 import Timestamp
from msgspec.structs import replace

from interbank.v1 import feed_pb2 as pb
from nodes.common.clock import clock
from nodes.core.kinds import REFUNDABLE
from nodes.core.models import Kind
from nodes.core.users.api_keys import ApiKey
from nodes.gateway.batch import ReadState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.services.account_statements.statements import period_of_days
from nodes.rpc.errors import invalid_fields
from nodes.storage.books import Takings
from nodes.storage.origins import load_origins
from nodes.storage.search import terms
from nodes.storage.search.reader import find_candidates
from nodes.wire.codec import timestamp_to_proto

_STEP_ROWS = 4000
_CACHED_ROWS_MAX = 30_000
"""The size of the cache. A period counts as one row, and so does each of its tills."""
_YEAR_9000_S = 221_845_392_000
_KINDS = REFUNDABLE | {Kind.REFUND}


@dataclass(slots=True)
class _Total:
    count: int = 0
    amount_minor: int = 0

    def add(self, takings: Takings) -> None:
        self.count += takings.transactions
        self.amount_minor += takings.amount_minor

    def to_proto(self) -> pb.GetDailySalesResponse.Total:
        return pb.GetDailySalesResponse.Total(count=self.count, amount_minor=str(self.amount_minor))


@dataclass(slots=True)
class _Takings:
    sales: _Total = field(default_factory=_Total)
    refunds: _Total = field(default_factory=_Total)


@dataclass(slots=True)
class _Tally:
    """One user's totals of one period, over the decisions before ``next_sequence``."""

    next_sequence: int = 1
    takings: dict[str, _Takings] = field(default_factory=lambda: defaultdict(_Takings))
    """The sales and refunds by till ID."""
    tills: dict[str, ApiKey | None] = field(default_factory=dict)
    """The keys of the tills that have been looked up."""
    paid_out: _Total = field(default_factory=_Total)
    returned: _Total = field(default_factory=_Total)
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    def add(self, counted: Iterable[Takings]) -> None:
        for row in counted:
            if row.is_credit:
                (self.returned if row.is_refund else self.takings[row.till_id].sales).add(row)
            else:
                (self.takings[row.till_id].refunds if row.is_refund else self.paid_out).add(row)

    def to_proto(self) -> pb.GetDailySalesResponse:
        rows = []
        for till_id, takings in self.takings.items():
            row = pb.GetDailySalesResponse.Takings(
                till_id=till_id, sales=takings.sales.to_proto(), refunds=takings.refunds.to_proto()
            )
            if till := self.tills.get(till_id):
                row.till_name = till.name
                row.paired_at.CopyFrom(timestamp_to_proto(till.created_at_us))
            rows.append(row)
        return pb.GetDailySalesResponse(
            sales=_sum([takings.sales for takings in self.takings.values()]).to_proto(),
            refunds=_sum([takings.refunds for takings in self.takings.values()]).to_proto(),
            paid_out=self.paid_out.to_proto(),
            returned=self.returned.to_proto(),
            takings=sorted(
                rows, key=lambda row: (not row.till_id, row.till_name.casefold(), row.paired_at.seconds)
            ),
        )


class DailySales:
    """Computes the totals of a period, and caches those that were requested recently.

    The cache is valid for only one epoch, so an instance must not outlive the engine's epoch.
    """

    def __init__(self, engine: PaymentEngine, time_zone: tzinfo) -> None:
        self._engine = engine
        self._time_zone = time_zone
        self._tallies = LRUCache[tuple[str, int, int], _Tally](
            _CACHED_ROWS_MAX, lambda tally: min(1 + len(tally.takings), _CACHED_ROWS_MAX)
        )

    async def read(self, user: str, request: pb.GetDailySalesRequest) -> pb.GetDailySalesResponse:
        """Return the totals, which include every transaction that was acknowledged before the call.

        Raises `RpcError` if the request's period is invalid.
        """
        start_us, end_us = self._parse_period(request)
        tally = await self._count(user, start_us, end_us)
        # Another call can add a till while this call waits for a name.
        while till_id := next((key for key in tally.takings if key and key not in tally.tills), ""):
            tally.tills[till_id] = await self._engine.read(partial(_find_till, user, till_id))
        response = tally.to_proto()
        response.date = datetime.fromtimestamp(start_us // 1_000_000, self._time_zone).date().isoformat()
        return response

    async def read_shift(self, user: str, till_id: str, start_us: int) -> pb.GetDailySalesResponse.Total:
        """Return one till's sales since ``start_us``, in Unix microseconds. The amount is net of refunds."""
        takings = (await self._count(user, start_us, terms.TIME_MAX_US)).takings.get(till_id, _Takings())
        return _Total(takings.sales.count, takings.sales.amount_minor - takings.refunds.amount_minor).to_proto()

    def _parse_period(self, request: pb.GetDailySalesRequest) -> tuple[int, int]:
        has_end = request.HasField("end_time")
        if not request.HasField("start_time"):
            if has_end:
                raise invalid_fields(("start_time", "is required if end_time is set"))
            today = datetime.fromtimestamp(clock.now_s(), self._time_zone).date()
            period = period_of_days(today, today, self._time_zone)
            return period.start_us, period.end_us
        start_us = _parse_time("start_time", request.start_time)
        end_us = _parse_time("end_time", request.end_time) if has_end else terms.TIME_MAX_US
        if end_us <= start_us:
            raise invalid_fields(("end_time", "must be later than start_time"))
        return start_us, end_us

    async def _count(self, user: str, start_us: int, end_us: int) -> _Tally:
        query = replace(
            terms.user_query(user, terms.by_user(user), lambda it: it.is_committed and it.kind in _KINDS),
            decided_from_us=start_us,
            decided_before_us=end_us,
        )
        tally = self._tallies.setdefault(key := (user, start_us, end_us), _Tally())
        async with tally.lock:
            is_complete = False
            while not is_complete:
                step = partial(_read_step, query, tally.next_sequence)
                counted, tally.next_sequence, is_complete = await self._engine.read(step)
                tally.add(counted)
                self._tallies[key] = tally  # The cache measures a value only when it is stored.
        return tally


def _sum(totals: list[_Total]) -> _Total:
    return _Total(sum(total.count for total in totals), sum(total.amount_minor for total in totals))


def _parse_time(name: str, time: Timestamp) -> int:
    if not (0 <= time.seconds < _YEAR_9000_S and 0 <= time.nanos < 1_000_000_000):
        raise invalid_fields((name, "must be a time in the years 1970 to 8999"))
    return time.ToMicroseconds()


async def _find_till(user: str, till_id: str, state: ReadState) -> ApiKey | None:
    return await state.store.registry.find_api_key(user, till_id)


async def _read_step(query: terms.Query, start: int, state: ReadState) -> tuple[list[Takings], int, bool]:
    """Return the next sums from ``start`` on, the sequence at which to continue, and whether none are left."""
    end = max(start, state.last_sequence + 1)
    store, times_us = state.store, range(query.decided_from_us, query.decided_before_us)
    sequences, rest = await find_candidates(store.search_tables, query, range(start, end), _STEP_ROWS)
    sums = await store.books.sum_takings(query.user, _KINDS, sequences, times_us) if sequences else []
    refunds = await store.search_tables.read_decisions(row.refund_sequence for row in sums if row.refund_sequence)
    sales = await load_origins(store, [refund.transaction for refund in refunds])
    tills = {it.sequence: sales.get(it.transaction.key, it.transaction).till_id for it in refunds}
    counted = [row._replace(till_id=tills.get(row.refund_sequence, row.till_id)) for row in sums]
    return counted, rest.start if rest else end, not rest
