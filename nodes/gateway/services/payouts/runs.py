"""Starts a planned run, withdraws its money a page at a time, and seals it.

The decisions under a payout's payment IDs say whether its money has moved, and its record follows them. A run can
therefore be interrupted between any two commits. A repeat then does what is left, or the rest is abandoned.
"""

import asyncio
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from functools import partial

from msgspec.structs import replace

from nodes.common.clock import clock
from nodes.core.closed_loop.payout_evidence import day_of
from nodes.core.closed_loop.payout_plans import Payee, find_obstacle, is_expired, void_earlier_plans
from nodes.core.closed_loop.payouts import LeftOut, Payout, PayoutDestination, PayoutRun, PayoutState, state_of
from nodes.core.funding.batches import account_of, is_final_decline
from nodes.core.funding.payout_ids import payout_id_of
from nodes.core.models import BY_OPERATOR, Decision, IdempotencyKey, Kind
from nodes.core.validation import format_payment_id
from nodes.gateway.batch import GatewayState, ReadState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.services.bulk_funding.funder import Funder
from nodes.gateway.services.payments.attempts import Series, load_series
from nodes.gateway.services.payout_evidence.stops import require_not_gone_back, require_startable
from nodes.gateway.services.payouts.pain import digest_file, write_file
from nodes.gateway.services.payouts.records import PAGE, load_payees, load_started_runs, read_payouts, require_run
from nodes.gateway.services.payouts.takings import find_owed, payout_lock
from nodes.gateway.services.proposals.action import after_first_commit
from nodes.rpc.errors import RETRY_AFTER_S, FailedPrecondition, RpcError, Unavailable
from nodes.storage.copy import pages
from nodes.storage.gateway_tables import save_payouts

_STALL_REASON = "Payout for window {}"
_MEMBER_REASON = "Payout to your bank account"
_IN_FLIGHT_POLL_S = 0.05

_FindObstacle = Callable[[Payout, Payee, Container[str]], LeftOut]
"""Says why a payout is not withdrawn. The last argument is the result of `load_started_runs`."""


async def check_plan(run_id: str, state: ReadState) -> PayoutRun:
    """Return a run that has been started, or that may be. Raises `RpcError`."""
    run = await require_run(run_id, state)
    if is_expired(run, clock.now_us()):
        raise FailedPrecondition("this payout run was planned over two days ago: plan a new one")
    settings = await state.store.registry.newest_banks()
    ibans = {bank.name: bank.iban for bank in (settings and settings.banks) or ()}
    if not run.started_at_us and ibans.get(run.bank) != run.debtor_iban:
        raise FailedPrecondition(
            f"the real account of {run.bank} has changed since this run was planned: plan a new one"
        )
    return run


async def start_run(
    engine: PaymentEngine, funder: Funder, run_id: str, actor: str, confirmation: str = ""
) -> None:
    """Do whatever is left of a run. Raises `RpcError`, which is `Unavailable` if a repeat can do more.

    ``confirmation`` is the request's ``recovery_confirmation``.
    """

    async def mark_started(state: GatewayState) -> PayoutRun:
        _require_records(state)
        require_not_gone_back(state)
        if not (run := await check_plan(run_id, state)).started_at_us:
            await require_startable(run, confirmation, state)
            run = replace(run, started_at_us=clock.now_us(), started_by=actor)
            outdated = void_earlier_plans(run, await state.store.tables.payouts.unsealed_runs())
            await state.store.commit(save_payouts(runs=[run, *outdated]))
        return run

    async with payout_lock(engine):
        if (run := await engine.query(mark_started)).sealed_at_us:
            return
        with after_first_commit():
            owed_minor = await find_owed(engine, run.window) if run.window else {}
            reason = _STALL_REASON.format(run.window) if run.window else _MEMBER_REASON
            for page in pages(await _list_planned(engine, run), PAGE):
                advance = partial(_advance, page, partial(_find_obstacle, run, owed_minor))
                try:
                    await funder.order_payouts(Kind.WITHDRAWAL, await engine.query(advance), reason, actor)
                except RpcError:  # A cancelled call must not wait for the engine, which may have stopped.
                    await engine.query(advance)
                    raise
                if await engine.query(advance):
                    raise Unavailable(f"{run.bank} is unavailable", retry_after_s=RETRY_AFTER_S)
            await _seal(engine, run)


async def require_started(run_id: str, state: ReadState) -> PayoutRun:
    """Return a run that has been started, and may be sealed. Raises `RpcError`."""
    if not (run := await require_run(run_id, state)).started_at_us:
        raise FailedPrecondition(
            "this payout run has not been started, so there is nothing to abandon: its plan lapses after two days"
        )
    return run


async def abandon_run(engine: PaymentEngine, run_id: str) -> None:
    """Leave out the payouts of a started run that have not been withdrawn, and seal it. It needs no bank.

    Raises `RpcError`, which is `Unavailable` if a repeat can do more.
    """
    async with payout_lock(engine):
        if (run := await engine.query(partial(require_started, run_id))).sealed_at_us:
            if not any(payout.left_out is LeftOut.ABANDONED for payout in await read_payouts(engine, run.id)):
                raise FailedPrecondition("this payout run is finished, so there is nothing to abandon")
            return
        for page in pages(await _list_planned(engine, run), PAGE):
            while undecided := await engine.query(partial(_advance, page, lambda *_: LeftOut.ABANDONED)):
                # An attempt in flight ends by its deadline, but a contradicted one only with a recovery.
                if _payouts_among(engine.coordinator.contradicted) & {payout.id for payout in undecided}:
                    raise Unavailable(
                        f"{run.bank} has recorded a withdrawal of this run that the gateway has lost",
                        advice="ask the administrator to run `cluster status`",
                    )
                await asyncio.sleep(_IN_FLIGHT_POLL_S)
        await _seal(engine, run)


async def may_be_withdrawn(engine: PaymentEngine, request: PayoutDestination, state: GatewayState) -> bool:
    """Return whether a run has withdrawn the money for an open request without recording that, or still may."""
    store, coordinator = state.store, state.coordinator
    started_runs = await load_started_runs(store)
    undecided = _payouts_among([*coordinator.in_flight, *coordinator.contradicted])
    for payout in await store.tables.payouts.of_users([request.user]):
        is_answer = payout.run_id in started_runs and payout.requested_at_us == request.requested_at_us
        if is_answer and state_of(payout) is PayoutState.PLANNED:
            await load_series(store, [series := Series.of_payout(payout.id)])
            is_committed = (outcome := series.outcome()) and outcome.is_committed
            # A run that holds the lock may have checked the request, and be about to order the withdrawal.
            if is_committed or payout.id in undecided or payout_lock(engine).locked():
                return True
    return False


async def _list_planned(engine: PaymentEngine, run: PayoutRun) -> list[str]:
    return [payout.id for payout in await read_payouts(engine, run.id) if state_of(payout) is PayoutState.PLANNED]


def _payouts_among(attempts: Iterable[IdempotencyKey]) -> set[str]:
    return {payout_id_of(payment_id) for payment_id, initiator in attempts if initiator == BY_OPERATOR}


def _find_obstacle(
    run: PayoutRun, owed_minor: Mapping[str, int], payout: Payout, payee: Payee, started_runs: Container[str]
) -> LeftOut:
    if reason := find_obstacle(run, payout, payee, started_runs):
        return reason
    if run.window and payout.amount_minor > owed_minor.get(payout.account, 0):
        return LeftOut.OWED_LESS
    return LeftOut.NONE


def _require_records(state: GatewayState) -> None:
    if state.may_lack_records:
        raise Unavailable("the gateway's records may be incomplete", retry_after_s=RETRY_AFTER_S)


async def _advance(payout_ids: Sequence[str], judge: _FindObstacle, state: GatewayState) -> list[Payout]:
    """Record what has become of some planned payouts, in one commit. Return those whose withdrawal is due."""
    _require_records(state)
    store, coordinator = state.store, state.coordinator
    stored = await store.tables.payouts.load_many(payout_ids)
    planned = [payout for payout in stored.values() if state_of(payout) is PayoutState.PLANNED]
    series = {payout.id: Series.of_payout(payout.id) for payout in planned}
    await load_series(store, series.values())
    # An interrupted call or a recovery can leave an attempt that may still commit, so it must not be left out.
    undecided = _payouts_among([*coordinator.in_flight, *coordinator.contradicted])
    payees, started_runs = await load_payees(store, planned), await load_started_runs(store)
    due, changed, destinations = [], [], []
    for payout in planned:
        outcome, payee = series[payout.id].outcome(), payees[payout.user]
        if outcome and outcome.is_committed:
            changed.append(_with_withdrawal(payout, outcome))
            if payee.destination and 0 < payout.requested_at_us == payee.destination.requested_at_us:
                destinations.append(replace(payee.destination, requested_at_us=0))
        elif payout.id in undecided:
            due.append(payout)
        elif outcome and is_final_decline(outcome, 0):
            changed.append(replace(payout, left_out=LeftOut.DECLINED))
        elif reason := judge(payout, payee, started_runs):
            changed.append(replace(payout, left_out=reason))
        elif payout.replaces:
            changed += _take_over(payout, next(other for other in payee.payouts if other.id == payout.replaces))
        else:
            due.append(payout)
    if changed:
        await store.commit(save_payouts(changed, destinations=destinations))
    return due


def _with_withdrawal(payout: Payout, decision: Decision) -> Payout:
    transaction = decision.transaction
    effect = transaction.kind, account_of(transaction), transaction.amount_minor
    if effect != (Kind.WITHDRAWAL, payout.account, payout.amount_minor):  # The bank must pay only what has left.
        return replace(payout, left_out=LeftOut.DECLINED)
    return replace(
        payout,
        withdrawal_id=format_payment_id(transaction.payment_id),
        withdrawn_sequence=decision.sequence,
        withdrawn_at_us=decision.decided_at_us,
    )


def _take_over(payout: Payout, owed: Payout) -> tuple[Payout, Payout]:
    withdrawal = {name: getattr(owed, name) for name in ("withdrawal_id", "withdrawn_sequence", "withdrawn_at_us")}
    return replace(payout, **withdrawal), replace(owed, replaced_by=payout.id)


async def _seal(engine: PaymentEngine, run: PayoutRun) -> None:
    payouts, run = await read_payouts(engine, run.id), replace(run, sealed_at_us=clock.now_us())
    # Some banks reject a file whose day has passed, as the planner's may have while the run waited for approval.
    today = day_of(run.sealed_at_us, engine.coordinator.time_zone)
    run = replace(run, execution_date=max(run.execution_date, today))
    if all(payout.left_out for payout in payouts):
        run = replace(run, pain_version="")
    if run.pain_version:
        run = replace(run, file_digest=digest_file(await asyncio.to_thread(write_file, run, payouts)))

    async def save(state: GatewayState) -> None:
        _require_records(state)
        position = await state.store.tables.position()
        sealed = replace(run, sealed_timeline=position.timeline, sealed_serial=position.serial + 1)
        await state.store.commit(save_payouts(runs=[sealed]))

    await engine.query(save)
