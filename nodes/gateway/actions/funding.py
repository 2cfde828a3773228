"""Orders many deposits or withdrawals, so that a repeat moves only the money that has not moved yet.

The decisions under the rows' payment IDs (`nodes.gateway.queries.funding`) are the only record of a run. A run may
therefore be interrupted at any point, and several runs may order the same rows at once.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from msgspec.structs import replace

from nodes.core.coordinator import Decided, IdempotencyConflict, RecordConflict
from nodes.core.funding import Row
from nodes.core.models import BY_OPERATOR, Decision, Kind, Transaction
from nodes.gateway.actions.submitter import Submitter
from nodes.gateway.batch import GatewayState, ReadState
from nodes.gateway.codecs.funding import parse_row
from nodes.gateway.codecs.payments import rejection_error
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.queries.funding import Series, load_series, read_series
from nodes.rpc.errors import RETRY_AFTER_S, RpcError, Unavailable

_IN_FLIGHT_MAX = 100
"""How many rows a run orders at once. They share a group commit, and other payments wait for no more than that."""
_RIVAL_POLL_S = 0.05


class Funder:
    """Orders rows in the name of the operator. Use it only in an RPC that is restricted to operators."""

    def __init__(self, engine: PaymentEngine, submitter: Submitter, currency: str) -> None:
        self._engine = engine
        self._submitter = submitter
        self._currency = currency

    async def order(self, kind: Kind, rows: Sequence[Row], actor: str) -> list[Decision]:
        """Order each row whose row ID has not been committed, and return one decision for each row.

        If a row ID was committed earlier, its decision is returned, even if it has another kind, account or
        amount. A declined row is attempted again by the next call.

        Raises `InvalidArgument` before any money moves if a row is malformed. If a row cannot be started, the
        other rows are completed, and then its `RpcError` is raised, such as `Unavailable` if its bank is down.
        """
        assert all(row.row_id for row in rows)
        orders = {row.row_id: parse_row(kind, row, self._currency, actor) for row in reversed(rows)}
        series = {row.row_id: Series.of_row_id(row.row_id) for row in rows}
        decided: dict[str, Decision] = {}

        async def complete(row_id: str) -> None:
            while row_id not in decided:
                earlier = series[row_id].outcome()
                if earlier and earlier.is_committed:
                    decided[row_id] = earlier
                elif decision := await self._attempt(series[row_id], orders[row_id]):
                    decided[row_id] = decision

        await self._load(list(series.values()))
        await _run_all([partial(complete, row_id) for row_id in series])
        return [decided[row.row_id] for row in rows]

    async def _load(self, series: Sequence[Series]) -> None:
        """Load the series. Raises `RpcError` if one of them may have a commit that is not on record."""
        if await self._engine.read(_may_lack_records):
            raise Unavailable("the gateway's records may be incomplete", retry_after_s=RETRY_AFTER_S)
        await read_series(self._engine, series)

    async def _attempt(self, series: Series, order: Transaction) -> Decision | None:
        """Order a row under the next ID. If somebody else has used that ID, reload the series and return None."""
        # An attempt that a recovery has left in doubt may still commit, and may lie beyond a gap.
        for (payment_id, initiator), bank in self._engine.coordinator.contradicted.items():
            if initiator == BY_OPERATOR and payment_id.startswith(series.prefix):
                raise rejection_error(RecordConflict(bank))
        payment_id = series.next_id()
        answer = await self._submitter.order(replace(order, payment_id=payment_id))
        if isinstance(answer, Decided) and not answer.replayed:
            series.decisions[payment_id] = answer.decision
            return answer.decision
        if not isinstance(answer, Decided | IdempotencyConflict):
            raise rejection_error(answer)
        while True:
            if await self._engine.query(partial(_reload, series, payment_id)):
                return None
            await asyncio.sleep(_RIVAL_POLL_S)


async def _may_lack_records(state: ReadState) -> bool:
    return state.may_lack_records


async def _reload(series: Series, payment_id: bytes, state: GatewayState) -> bool:
    """Load a series again, and return True, unless a transaction with ``payment_id`` is still in flight."""
    if (payment_id, BY_OPERATOR) in state.coordinator.in_flight:
        return False
    await load_series(state.store, [series])
    return True


async def _run_all(jobs: Sequence[Callable[[], Awaitable[None]]]) -> None:
    """Run every job, `_IN_FLIGHT_MAX` at a time, and then raise the first `RpcError` among them."""
    waiting, errors = iter(jobs), list[RpcError]()

    async def work() -> None:
        for job in waiting:
            try:
                await job()
            except RpcError as error:
                errors.append(error)

    await asyncio.gather(*(work() for _ in jobs[:_IN_FLIGHT_MAX]))
    if errors:
        raise errors[0]
