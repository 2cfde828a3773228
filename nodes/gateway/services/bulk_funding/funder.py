"""Orders many deposits or withdrawals, so that a repeat moves only the money that has not moved yet.

The decisions under the rows' payment IDs (`nodes.gateway.services.payments.attempts`) are the only record of a
run. A run may therefore be interrupted at any point, and several runs may order the same rows at once.

A run for a proposal does only what its approver has accepted, because one operator can finish it alone. It does
not repeat a decline, and when it is finished, it leaves out the rows that have since been made up by hand.
"""

import asyncio
from collections.abc import Awaitable, Callable, Container, Iterable, Mapping, Sequence
from functools import partial
from itertools import chain

from msgspec.structs import replace

from interbank.money import format_money
from nodes.common.scheduling.pacing import paced
from nodes.core.closed_loop.payouts import Payout
from nodes.core.coordinator import Decided, RecordConflict
from nodes.core.funding.batches import Batch, Row, account_of, is_final_decline
from nodes.core.idempotency import IdempotencyConflict
from nodes.core.models import BY_OPERATOR, Decision, Kind, Transaction
from nodes.gateway.batch import GatewayState, ReadState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.rejections import rejection_error
from nodes.gateway.services.bulk_funding.codec import parse_row
from nodes.gateway.services.bulk_funding.preview import match_batch, refuse_contradictions, refuse_lost_row_ids
from nodes.gateway.services.payments.attempts import Series, load_series, prefix_of, read_series
from nodes.gateway.services.payments.committed import scan_committed
from nodes.gateway.services.payments.submitter import Submitter
from nodes.gateway.services.proposals.action import current_approval
from nodes.rpc.errors import RETRY_AFTER_S, FailedPrecondition, RpcError, Unavailable

_IN_FLIGHT_MAX = 100
"""How many rows a run orders at once. They share a group commit, and other payments wait for no more than that."""
_RIVAL_POLL_S = 0.05

_Effect = tuple[str, int]
"""The account and the amount of a deposit or a withdrawal."""


class Funder:
    """Orders rows in the name of the operator. Use it only in an RPC that is restricted to operators."""

    def __init__(self, engine: PaymentEngine, submitter: Submitter, currency: str) -> None:
        self._engine = engine
        self._submitter = submitter
        self._currency = currency

    async def order(
        self, kind: Kind, rows: Sequence[Row], actor: str, others: Iterable[str] = (), mark: str = ""
    ) -> list[Decision]:
        """Order each row whose row ID has not been committed, and return one decision for each row.

        If a row ID was committed earlier, its decision is returned, even if it has another kind, account or
        amount. A declined row is attempted again by the next call, unless that call carries out an older
        proposal. ``others`` are the request's remaining row IDs, whose deposits were not made by hand.
        ``mark`` becomes the metadata of the transactions.

        Raises `InvalidArgument` before any money moves if a row is malformed. If a row cannot be started, the
        other rows are completed, and then its `RpcError` is raised, such as `Unavailable` if its bank is down.
        """
        assert all(row.row_id for row in rows)
        orders = {
            row.row_id: replace(parse_row(kind, row, self._currency, actor), metadata=mark)
            async for row in paced(reversed(rows))
        }
        series = {row.row_id: Series.of_row_id(row.row_id) async for row in paced(rows)}
        by_hand = await find_made_by_hand(self._engine, kind, map(Series.of_row_id, chain(series, others)))
        decided = await self._commit_once(series, orders, by_hand)
        return [decided[row.row_id] for row in rows]

    async def order_payouts(
        self, kind: Kind, payouts: Sequence[Payout], reason: str, actor: str
    ) -> list[Decision]:
        """Like `order`, for the withdrawals of stored payouts, or for the deposits that put them back."""
        orders = {
            it.id: parse_row(kind, Row(it.account, it.amount_minor, reason), self._currency, actor)
            for it in payouts
        }
        decided = await self._commit_once({key: Series.of_payout(key, kind) for key in orders}, orders, ())
        return [decided[payout.id] for payout in payouts]

    async def order_in_series(self, kind: Kind, row: Row, series: Series, actor: str) -> Decision:
        """Like `order`, for one row under the IDs of ``series``, to which the decision is added."""
        decided = await self._commit_once({"": series}, {"": parse_row(kind, row, self._currency, actor)}, ())
        return decided[""]

    async def _commit_once(
        self, series: Mapping[str, Series], orders: Mapping[str, Transaction], by_hand: Container[_Effect]
    ) -> dict[str, Decision]:
        """Attempt each order whose series has no commit, and return the commit or the decline of each."""
        decided: dict[str, Decision] = {}

        async def complete(key: str) -> None:
            while key not in decided:
                earlier = series[key].outcome()
                if earlier and earlier.is_committed:
                    decided[key] = earlier
                elif decision := await self._attempt(series[key], orders[key], by_hand):
                    decided[key] = decision

        await self._require_records()
        await read_series(self._engine, series.values())
        await _run_all([partial(complete, key) for key in series])
        return decided

    async def run(self, batch: Batch, actor: str) -> None:
        """Order the rows of a batch that are left, and record their progress in the batch. Raises as `order` does.

        A row that a concurrent run has contradicted gets an error.
        """
        await self._require_records()
        series = await match_batch(self._engine, batch)
        refuse_contradictions(batch)
        if not ((approval := current_approval.get()) and approval.is_finishing):  # That only leaves such rows out.
            await refuse_lost_row_ids(self._engine, batch)
        orders = {
            progress.row: parse_row(batch.kind, progress.row, self._currency, actor) for progress in batch.rows
        }

        # An account's rows are ordered one at a time, so that concurrent runs use the same IDs.
        async def complete(account: str) -> None:
            rows = batch.by_account[account]
            untried = dict(enumerate(rows))
            while not any(progress.error for progress in rows):
                for index, progress in list(untried.items()):
                    if progress.is_left:
                        if not await self._attempt(series[account], orders[progress.row], by_hand):
                            break
                        del untried[index]
                else:
                    return
                batch.match(account, series[account].attempts(), {})

        if batch.row_ids:
            left = [progress.row for progress in batch.rows if progress.is_left]
            await self.order(batch.kind, left, actor, batch.row_ids, batch.mark)
        else:
            by_hand = await find_made_by_hand(self._engine, batch.kind, series.values())
            await _run_all([partial(complete, account) for account in batch.by_account])
        await match_batch(self._engine, batch)

    async def _require_records(self) -> None:
        if await self._engine.read(_may_lack_records):
            raise Unavailable("the gateway's records may be incomplete", retry_after_s=RETRY_AFTER_S)

    async def _attempt(self, series: Series, order: Transaction, by_hand: Container[_Effect]) -> Decision | None:
        """Order a row under the next ID. If somebody else has used that ID, reload the series and return None.

        If the row's decline is final for the current proposal, return that decline instead.
        """
        if approval := current_approval.get():
            for earlier in series.decisions.values():
                if is_final_decline(earlier, approval.proposed_after) and _effect_of(
                    earlier.transaction
                ) == _effect_of(order):
                    return earlier
        refuse_made_by_hand(order, by_hand)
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


def _effect_of(transaction: Transaction) -> _Effect:
    return account_of(transaction), transaction.amount_minor


async def find_made_by_hand(engine: PaymentEngine, kind: Kind, own: Iterable[Series] = ()) -> set[_Effect]:
    """If the current call finishes a proposal, return what others have deposited or withdrawn since the proposal.

    The transactions in the proposal's ``own`` series are omitted.
    """
    if not ((approval := current_approval.get()) and approval.is_finishing):
        return set()
    own_prefixes = {series.prefix for series in own}
    return {
        _effect_of(decision.transaction)
        async for decision in scan_committed(engine, kind, approval.proposed_after)
        if prefix_of(decision.transaction.payment_id) not in own_prefixes
    }


def refuse_made_by_hand(order: Transaction, by_hand: Container[_Effect]) -> None:
    """Raise `FailedPrecondition` if `find_made_by_hand` has found a transaction with the effect of ``order``."""
    if _effect_of(order) in by_hand:
        raise FailedPrecondition(
            f"{account_of(order)} has had another {order.kind.name.lower()} of"
            f" {format_money(order.amount_minor, order.currency)} since this was proposed, so it is left out:"
            " abandon the rest, and propose again whatever is still needed"
        )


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
