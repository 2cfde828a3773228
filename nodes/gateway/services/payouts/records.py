"""Reads runs and their payouts, a page at a time, so that payments continue in between."""

import re
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial

from interbank.names import fold_user, is_user_name
from interbank.v1 import payout_pb2 as pb
from nodes.common.clock import clock
from nodes.core.closed_loop.payout_destinations import held_until_us, is_void
from nodes.core.closed_loop.payout_plans import Payee
from nodes.core.closed_loop.payouts import LeftOut, Payout, PayoutRun, PayoutState, state_of
from nodes.gateway.batch import ReadState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import PAGE_TOKEN_RULE, check_field
from nodes.gateway.registry.people import read_owner_names
from nodes.gateway.services.payouts.codec import destination_to_proto, payout_to_proto, run_to_proto
from nodes.rpc.errors import NotFound
from nodes.storage.copy import pages
from nodes.storage.interface import GatewayStore
from nodes.storage.payout_tables import PayoutReader

PAGE = 200
"""How many payouts one query checks or writes, while payments wait."""
_ROWS_PER_READ = 500
_RUNS_PER_RESPONSE = 50
_ID = re.compile("[0-9a-f]{24}")
_RUNS_TOKEN = re.compile(f"([0-9]{{1,18}})/({_ID.pattern})")


async def read_pages[Row](
    engine: PaymentEngine,
    method_of: Callable[[PayoutReader], Callable[[str, int], Awaitable[list[Row]]]],
    key_of: Callable[[Row], str],
) -> list[Row]:
    """Return all rows of a reader's method that accepts ``after`` and ``limit``."""

    async def read(after: str, state: ReadState) -> list[Row]:
        return await method_of(state.store.tables.payouts)(after, _ROWS_PER_READ)

    rows = page = await engine.read(partial(read, ""))
    while len(page) == _ROWS_PER_READ:
        rows = rows + (page := await engine.read(partial(read, key_of(page[-1]))))
    return rows


async def read_payouts(engine: PaymentEngine, run_id: str) -> list[Payout]:
    """Return the payouts of a run, in the order of their IDs."""
    return await read_pages(engine, lambda reader: partial(reader.of_run, run_id), lambda payout: payout.id)


async def require_run(run_id: str, state: ReadState) -> PayoutRun:
    """Return a run that has been planned completely. Raises `NotFound`."""
    run = await state.store.tables.payouts.load_run(run_id) if _ID.fullmatch(run_id) else None
    if not (run and run.payout_count):
        raise NotFound("there is no such payout run: a plan lapses after two days, or when a later one is started")
    return run


async def load_started_runs(store: GatewayStore) -> set[str]:
    """Return the IDs of the runs that are started and not sealed."""
    return {run.id for run in await store.tables.payouts.unsealed_runs() if run.started_at_us}


async def load_payees(store: GatewayStore, payouts: Iterable[Payout]) -> dict[str, Payee]:
    """Return the records about the owners of a page of payouts, by user name."""
    reader, users = store.tables.payouts, await store.registry.load_users({payout.user for payout in payouts})
    destinations, histories = await reader.load_destinations(users), {name: list[Payout]() for name in users}
    for payout in await reader.of_users(users):
        histories[payout.user].append(payout)
    return {name: Payee(user, destinations.get(name), histories[name]) for name, user in users.items()}


async def describe_run(run_id: str, state: ReadState) -> pb.PayoutRun:
    """Return a run with its totals. Raises `NotFound`."""
    return await _describe(await require_run(run_id, state), state)


async def _describe(run: PayoutRun, state: ReadState) -> pb.PayoutRun:
    described = run_to_proto(run, await state.store.tables.payouts.totals(run.id))
    described.is_executed = await state.store.tables.payouts.is_executed(run)
    return described


async def list_runs(engine: PaymentEngine, request: pb.ListPayoutRunsRequest) -> pb.ListPayoutRunsResponse:
    """Return a page of the runs, newest first."""
    token = _RUNS_TOKEN.fullmatch(request.page_token)
    check_field("page_token", bool(token or not request.page_token), PAGE_TOKEN_RULE)
    before = (int(token[1]), token[2]) if token else (2**62, "")
    runs = await engine.read(lambda state: state.store.tables.payouts.runs(before, _RUNS_PER_RESPONSE))
    return pb.ListPayoutRunsResponse(
        runs=[await engine.read(partial(_describe, run)) for run in runs if run.payout_count],
        next_page_token=f"{runs[-1].planned_at_us}/{runs[-1].id}" if len(runs) == _RUNS_PER_RESPONSE else "",
    )


async def list_payouts(engine: PaymentEngine, request: pb.ListPayoutsRequest) -> pb.ListPayoutsResponse:
    """Return a page of the payouts that match a request's filters."""
    run_id, user, after = request.run_id, fold_user(request.user), request.page_token
    check_field("run_id", bool(run_id or user or request.states), "is required, unless another filter is given")
    check_field("run_id", not run_id or bool(_ID.fullmatch(run_id)), "must be the ID of a payout run")
    check_field("user", not user or is_user_name(user), "must be the name of a user")
    check_field("states", {*request.states} <= {*map(int, PayoutState)}, "must be states of a payout")
    check_field("page_token", not after or bool(_ID.fullmatch(after)), PAGE_TOKEN_RULE)
    states = {*map(PayoutState, request.states)}

    async def read(state: ReadState) -> list[Payout]:
        reader = state.store.tables.payouts
        if user:
            found = sorted(await reader.of_users([user]), key=lambda payout: payout.id)
            return [payout for payout in found if payout.id > after][:_ROWS_PER_READ]
        if run_id:
            return await reader.of_run(run_id, after, _ROWS_PER_READ)
        return await reader.in_states(states, after, _ROWS_PER_READ)

    page = await engine.read(read)
    found = [it for it in page if run_id in ("", it.run_id) and (not states or state_of(it) in states)]
    next_page_token = page[-1].id if len(page) == _ROWS_PER_READ else ""
    return pb.ListPayoutsResponse(payouts=await describe_payouts(engine, found), next_page_token=next_page_token)


async def describe_payouts(engine: PaymentEngine, payouts: Sequence[Payout]) -> list[pb.Payout]:
    """Return some payouts with their owners' names, and say where and from when a waiting one can be paid."""
    names = await read_owner_names(engine, {payout.account for payout in payouts})
    described = [payout_to_proto(payout, names[payout.account]) for payout in payouts]
    waiting = [
        (payout, message)
        for payout, message in zip(payouts, described, strict=True)
        if state_of(payout) is PayoutState.OWED or payout.left_out is LeftOut.MAIL_RESET
    ]

    async def complete(page: Sequence[tuple[Payout, pb.Payout]], state: ReadState) -> None:
        payees = await load_payees(state.store, [payout for payout, _ in page])
        for payout, message in page:
            if payout.user not in payees:
                continue
            user, destination, _ = payees[payout.user]
            if destination and not is_void(destination, user) and not payout.left_out:
                message.destination.CopyFrom(destination_to_proto(destination))
            if until_us := held_until_us(destination, user, clock.now_us()):
                message.held_until.FromMicroseconds(until_us)

    for page in pages(waiting, PAGE):
        await engine.read(partial(complete, page))
    return described
