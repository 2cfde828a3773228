"""The leader's periodic task, which completes the leavers' claims, and erases what payouts no longer need.

`nodes.core.closed_loop.payout_retention` says when. A user's name goes with her last payout if all of her accounts
are closed. The task also erases the texts of old debits, which can name somebody who was paid by hand.
"""

import asyncio
import secrets
from collections.abc import Collection, Container
from functools import partial

from msgspec.structs import replace

from interbank.v1.payment_pb2 import ACCOUNT_STATUS_CLOSED
from nodes.common.clock import clock
from nodes.core.closed_loop.payout_destinations import erase, is_void
from nodes.core.closed_loop.payout_plans import PLAN_LIFETIME_US
from nodes.core.closed_loop.payout_retention import RETENTION_US, is_erasable, need_their_owner
from nodes.core.closed_loop.payouts import (
    DestinationSource,
    LeftOut,
    Payout,
    PayoutDestination,
    PayoutState,
    state_of,
)
from nodes.core.users.registry import User
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.services.bank_statements.erasure import erase_debit_texts
from nodes.gateway.services.users.claims import list_unrecorded, load_payouts, record_claims
from nodes.gateway.services.users.offboarding import PAGE, erase_people
from nodes.gateway.services.users.task_progress import read_balances
from nodes.rpc.errors import RpcError
from nodes.storage.gateway_tables import delete_payouts, save_payouts

_INTERVAL_US = 600 * 1_000_000
_TICK_S = 1.0
_USERS_PER_QUERY = 250


async def keep_payouts(engine: PaymentEngine) -> None:
    """Run until cancelled. A recovery or a step back begins a new term, so it runs `adopt_claims` again."""
    await adopt_claims(engine)
    last_us = 0
    while True:
        # The interval is measured on the clock, so that a clock that has been set forward takes effect at once.
        if clock.is_trusted and abs(clock.now_us() - last_us) >= _INTERVAL_US:
            now_us = clock.now_us()
            if await erase_due(engine, now_us):
                last_us = now_us
            else:
                await asyncio.sleep(10 * _TICK_S)
        await asyncio.sleep(_TICK_S)


async def adopt_claims(engine: PaymentEngine) -> None:
    """Store the claims of the leavers whom release 3.1 still owes, and of interrupted departures."""

    async def adopt(after: str, state: GatewayState) -> str:
        users = await state.store.registry.read_users(after, _USERS_PER_QUERY, "~")
        if leavers := [*filter(list_unrecorded, users)]:
            await record_claims(state, leavers)
        return users[-1].name if len(users) == _USERS_PER_QUERY else ""

    after = ""
    while after := await engine.query(partial(adopt, after)):
        pass


async def erase_due(engine: PaymentEngine, now_us: int) -> bool:
    """Erase everything that is due. Return False if something has to wait for a bank that is unavailable."""
    await erase_debit_texts(engine, now_us)
    expired, is_complete, after = await engine.query(partial(_expire_plans, now_us)), True, ""
    while page := await engine.query(partial(_read_unerased, after)):
        after = page[-1].id
        due = {it.user for it in page if _age(it, now_us, expired) != it or not (it.run_id or it.withdrawal_id)}
        if due:
            is_complete &= await _erase_payouts(engine, due, now_us, expired)
    if expired and is_complete:
        await engine.query(lambda state: state.store.commit(delete_payouts(runs=expired)))
    after = ""
    while after := await engine.query(partial(_erase_destinations, now_us, after)):
        pass
    return is_complete


async def _read_unerased(after: str, state: GatewayState) -> list[Payout]:
    return await state.store.tables.payouts.unerased(after, PAGE)


async def _expire_plans(now_us: int, state: GatewayState) -> list[str]:
    """Make it impossible to start the plans that are too old, and return their IDs."""
    runs = await state.store.tables.payouts.unsealed_runs()
    old = [run for run in runs if not run.started_at_us and now_us >= run.planned_at_us + PLAN_LIFETIME_US]
    if startable := [replace(run, payout_count=0) for run in old if run.payout_count]:
        await state.store.commit(save_payouts(runs=startable))
    return [run.id for run in old]


def _age(payout: Payout, now_us: int, expired: Container[str]) -> Payout | None:
    """Return what is left of a payout, or None if it is deleted with its plan."""
    if payout.run_id in expired:
        return None
    if is_erasable(payout, now_us):
        return replace(payout, iban="", holder="", is_erased=True)
    is_unordered = not payout.run_id and state_of(payout) is PayoutState.PLANNED
    if is_unordered and now_us >= payout.created_at_us + PLAN_LIFETIME_US:
        return replace(payout, left_out=LeftOut.REQUEST_ENDED)
    return payout


async def _erase_payouts(engine: PaymentEngine, names: Collection[str], now_us: int, expired: list[str]) -> bool:
    users = await engine.query(lambda state: state.store.registry.load_users(names))
    answers = await asyncio.gather(*(_has_left(engine, user) for user in users.values()))
    has_left = {name: answer for name, answer in zip(users, answers, strict=True) if answer is not None}

    async def erase(state: GatewayState) -> None:
        changed, deleted, forgotten = [], [], []
        for name, payouts in (await record_claims(state, [users[name] for name in has_left])).items():
            aged = {old: _age(old, now_us, expired) for old in payouts}
            changed += [new for old, new in aged.items() if new and new != old]
            deleted += [old.id for old, new in aged.items() if not new]
            if has_left[name] and not need_their_owner(filter(None, aged.values())):
                forgotten.append(name)
        # The names go first, because only a payout that has not been erased leads to its owner.
        await erase_people(state, forgotten)
        for changes in (save_payouts(changed), delete_payouts(deleted)):
            if changes.rows:
                await state.store.commit(changes)

    await engine.query(erase)
    return len(has_left) == len(users)


async def _has_left(engine: PaymentEngine, user: User) -> bool | None:
    """Return whether all of a user's accounts are closed, or None if a bank is unavailable."""
    try:
        for account in user.accounts:
            if engine.banks.is_allowed(account.bank):
                balances = (await read_balances(engine, user.name, account.bank)).balances
                if not balances or balances[0].status != ACCOUNT_STATUS_CLOSED:
                    return False
    except RpcError:
        return None
    return True


def _is_wanted(destination: PayoutDestination, user: User) -> bool:
    """Return whether a destination is a stall's, or belongs to an open request."""
    if destination.source is DestinationSource.STAFF:
        return user.merchant is not None
    return bool(destination.requested_at_us)


async def _erase_destinations(now_us: int, after: str, state: GatewayState) -> str:
    """Erase the unneeded destinations of one page, and return the next page's ``after``, or an empty string."""
    page = await state.store.tables.payouts.destinations(after, PAGE)
    users = await state.store.registry.load_users([it.user for it in page])
    deleted, voided, unwanted = [], [], []
    for destination in page:
        if (user := users.get(destination.user)) is None:
            deleted.append(destination.user)
        elif not destination.iban:
            if now_us >= destination.set_at_us + RETENTION_US:
                deleted.append(user.name)
        elif destination.requested_at_us and is_void(destination, user):  # No payout will ever end this request.
            voided.append(erase(destination, now_us, secrets.token_hex()))
        elif not _is_wanted(destination, user):
            unwanted.append(user)
    payouts = await load_payouts(state.store, unwanted)
    deleted += [name for name, own in payouts.items() if not need_their_owner(own)]
    for changes in save_payouts(destinations=voided), delete_payouts(destinations=deleted):
        if changes.rows:
            await state.store.commit(changes)
    return page[-1].user if len(page) == PAGE else ""
