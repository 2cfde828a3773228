"""Tells from the gateway's records how far a task (`nodes.gateway.services.users.tasks`) has come."""

import asyncio
from collections.abc import Collection, Mapping
from functools import partial

from interbank.deadlines import deadlines
from interbank.money import format_money
from interbank.v1 import admin_pb2 as pb
from interbank.v1 import payment_pb2
from interbank.v1.bank_pb2 import GetBalancesResponse
from interbank.v1.proposal_pb2 import STEP_STATE_DECLINED, STEP_STATE_DONE, STEP_STATE_LEFT, ProposalStep
from nodes.common.waiting import Deadline
from nodes.core.models import Decision, Kind, Reason
from nodes.core.roles import Role
from nodes.core.users.registry import Fingerprint, Task, User
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import check_field, parse_name
from nodes.gateway.registry.idempotency import KeyedRequest, KeyUse, check_key
from nodes.gateway.services.payments.attempts import Series, load_outcomes, load_series
from nodes.gateway.services.users import codec
from nodes.gateway.services.users.claims import is_cashier, load_withdrawals, withdrawal_row_id
from nodes.presentation.declines import explain_decline
from nodes.rpc.errors import RETRY_AFTER_S, FailedPrecondition, NotFound, Unavailable
from nodes.storage.interface import GatewayStore

_POLL_INTERVAL_S = 0.05
_LINK = "Create an activation link"
_START_AGAIN = "open the user's page, and start again"


def float_row_id(name: str) -> str:
    """Return the row ID of a new cashier's float. A user name is never reused."""
    return f"float {name}"


async def load_closures(account: str, state: GatewayState) -> Series:
    """Return the attempts at closing an account. The owner's later requests continue the same series."""
    series = Series.of_row_id(f"close {account}")
    await load_series(state.store, [series])
    return series


def shows_closure(decision: Decision) -> bool:
    """Return whether a decision has closed its account, or has found it closed."""
    return decision.transaction.kind is Kind.CLOSE and decision.reason in (Reason.NONE, Reason.ACCOUNT_CLOSED)


# -- preconditions --------------------------------------------------------------


def require_resumable(user: User, use: KeyUse) -> None:
    """Raise `FailedPrecondition` unless ``user`` is a customer whom no other request has changed during the task.

    Checking the role before every commit ensures that a task never gives anybody the login of an operator.
    """
    if user.role != Role.CUSTOMER:
        raise FailedPrecondition(f"{user.name} is an {user.role.name.lower()}, and this is only for customers")
    if use.begun and user.fingerprint != use.begun.fingerprint:
        raise FailedPrecondition(f"{user.name} has been changed since this was begun: {_START_AGAIN}")


def require_own_login(user: User) -> None:
    """Raise `FailedPrecondition` if enabling the user would restore a login that the cluster cannot replace."""
    if user.identity:
        raise FailedPrecondition(
            f"{user.name} logs in at {user.identity.provider}: secure the account, and enable the user once that"
            " login is safe again"
        )


async def load_subject(request: KeyedRequest, state: GatewayState) -> tuple[User, KeyUse]:
    """Return the user of a task, and the use of its key. Raises `RpcError` if an unfinished task cannot go on."""
    name, use = parse_name(request.name), await check_key(request, state)
    if (user := (await state.store.registry.load_users([name])).get(name)) is None:
        raise NotFound(f"there is no user {name}")
    if not use.earlier:
        require_resumable(user, use)
    return user, use


async def check_balances(request: pb.OffboardUserRequest, engine: PaymentEngine) -> None:
    """Raise `RpcError` unless the withdrawals that are left would empty all of the user's open accounts.

    A cashier's request must not have an IBAN either.
    """
    amounts = codec.balances_from_proto(request.balances)
    user, use = await engine.query(partial(load_subject, request))
    assert use.fingerprint is not None
    banks = [account.bank for account in user.accounts if engine.banks.is_allowed(account.bank)]
    check_field("balances", amounts.keys() <= {*banks}, f"must be at the banks of {user.name}")
    is_new_float = is_cashier(user) and not (use.begun or use.earlier)
    check_field("iban", not (is_new_float and request.iban), "is not needed, because a float is paid to nobody")
    row_ids = {bank: withdrawal_row_id(use.fingerprint, f"{user.name}@{bank}") for bank in banks}
    # The balances come first, because a withdrawal that is still in flight changes both.
    responses = {bank: await read_final_balances(engine, user, bank) for bank in banks}
    outcomes = await engine.query(lambda state: load_withdrawals(state.store, row_ids.values()))
    for bank, row_id in row_ids.items():
        is_withdrawn = row_id in outcomes and outcomes[row_id].is_committed
        if not is_withdrawn and (
            obstacle := find_obstacle(responses[bank], f"{user.name}@{bank}", amounts.get(bank))
        ):
            raise FailedPrecondition(obstacle)


def is_leaving(user: User) -> bool:
    """Return whether a user's departure has begun, and has not ended."""
    return bool(user.fingerprint and user.fingerprint.task is Task.OFFBOARD and user.fingerprint.is_partial)


def has_left(user: User) -> bool:
    """Return whether the last change to a user has completed her departure."""
    return bool(user.fingerprint and user.fingerprint.task is Task.OFFBOARD and not user.fingerprint.is_partial)


async def read_final_balances(engine: PaymentEngine, user: User, bank: str) -> GetBalancesResponse:
    """Return a leaver's balance, once the steps of an interrupted departure have ended. Raises `Unavailable`.

    A withdrawal outlives the call that has ordered it, and would look like a payment that keeps her from leaving.
    """
    deadline = Deadline(deadlines.attempt_s)
    while True:
        in_flight = engine.coordinator.in_flight.values() if is_leaving(user) else ()
        is_ordered = any(pending.prepare.transaction.payer == user.name for pending in in_flight)
        response = await read_balances(engine, user.name, bank)
        is_held = is_leaving(user) and any(balance.held_minor for balance in response.balances)
        if not (is_ordered or is_held):
            return response
        if deadline.has_expired():
            raise Unavailable(
                f"{bank} has not completed a transaction of {user.name}", retry_after_s=RETRY_AFTER_S
            )
        await asyncio.sleep(_POLL_INTERVAL_S)


async def read_balances(engine: PaymentEngine, name: str, bank: str) -> GetBalancesResponse:
    """Ask a bank for a user's balance. Raises `Unavailable`."""
    try:
        return await engine.banks.connections[bank].get_balances(name)
    except KeyError, ConnectionError:  # a bank has no connection until it has registered
        raise Unavailable(f"{bank} is unavailable", retry_after_s=RETRY_AFTER_S) from None


def find_obstacle(response: GetBalancesResponse, account: str, amount_minor: int | None) -> str:
    """Return why withdrawing ``amount_minor`` would not let an account be closed, or an empty string."""
    bank = account.partition("@")[2]
    if response.has_own_ledger:
        return f"{bank} has its own ledger, so only that bank can close {account}: disable the user instead"
    if not response.balances:
        return f"{bank} has not opened {account} yet: wait until it has, or disable the user instead"
    balance = response.balances[0]
    money = partial(format_money, currency=balance.currency)
    is_closed = balance.status == payment_pb2.ACCOUNT_STATUS_CLOSED
    obstacles = (
        (balance.status == payment_pb2.ACCOUNT_STATUS_FROZEN, f"{account} is frozen: unfreeze it first"),
        (amount_minor is None and not is_closed, f"the user also has the account {account}: {_START_AGAIN}"),
        (
            balance.reserved_minor,
            f"{money(balance.reserved_minor)} in {account} is reserved for a merchant: ask the merchant to"
            " complete or cancel that payment first",
        ),
        (balance.held_minor, f"a payment from {account} is in progress: wait a moment, and then {_START_AGAIN}"),
        (
            balance.posted_minor != (amount_minor or 0),
            f"the balance of {account} is now {money(balance.posted_minor)} instead of"
            f" {money(amount_minor or 0)}: {_START_AGAIN}",
        ),
    )
    return next((text for applies, text in obstacles if applies), "")


# -- progress -------------------------------------------------------------------


async def list_task_steps(request: KeyedRequest, state: GatewayState) -> list[ProposalStep]:
    """Return the steps of a request, or none if the request is not a task."""
    try:
        name, use = parse_name(request.name), await check_key(request, state)
    except FailedPrecondition:  # Another request has taken the key, so this one can never run.
        return []
    if not (use.fingerprint and use.fingerprint.task):
        return []
    record = use.earlier or use.begun
    if isinstance(request, pb.AddUserRequest):
        return await _list_addition(state.store, name, request.accounts[0].bank, request.float_minor, record)
    if isinstance(request, pb.OffboardUserRequest):
        user = (await state.store.registry.load_users([name]))[name]
        amounts = codec.balances_from_proto(request.balances)
        return await _list_offboarding(state, user, use.fingerprint, amounts, record)
    return _list_replacement(record)


async def describe_task(user: User, banks: Collection[str], state: GatewayState) -> pb.UserTask | None:
    """Return the task that has last changed the user, if any. ``banks`` are the admitted banks."""
    if not ((fingerprint := user.fingerprint) and fingerprint.task):
        return None
    if fingerprint.task is Task.ADD_CASHIER:
        steps = await _list_addition(state.store, user.name, user.accounts[0].bank, 0, user)
    elif fingerprint.task is Task.OFFBOARD:
        amounts = {account.bank: None for account in user.accounts if account.bank in banks}
        steps = await _list_offboarding(state, user, fingerprint, amounts, user)
    else:
        steps = _list_replacement(user)
    kind = pb.UserTaskKind.Value(f"USER_TASK_KIND_{fingerprint.task.name}")
    return pb.UserTask(kind=kind, is_finished=not fingerprint.is_partial, steps=steps)


# In the following functions, ``record`` is the newest user record that the task has written, if any.


def _list_replacement(record: User | None) -> list[ProposalStep]:
    return [
        _step("Lock the user out", is_done=record is not None),
        _step("Erase the old password and passkeys", is_done=record is not None and not record.locked_at_us),
        _step("Revoke mandates and payment requests", is_done=_is_finished(record)),
        _step(_LINK, is_done=_is_finished(record)),
    ]


async def _list_addition(
    store: GatewayStore, name: str, bank: str, float_minor: int, record: User | None
) -> list[ProposalStep]:
    account, row_id = f"{name}@{bank}", float_row_id(name)
    outcome = (await load_outcomes(store, [row_id])).get(row_id) if record else None
    deposit = _transfer_step("Deposit the float", account, float_minor, outcome)
    if deposit.state == STEP_STATE_DECLINED:
        deposit.note += " Deposit the float on the account's page."
    is_open = record is not None and not await store.registry.load_pending([name])
    return [
        _step("Add the cashier", is_done=record is not None),
        _step("Open the account", account, is_done=is_open),
        deposit,
        _step(_LINK, is_done=_is_finished(record)),
    ]


async def _list_offboarding(
    state: GatewayState,
    user: User,
    fingerprint: Fingerprint,
    amounts: Mapping[str, int | None],
    record: User | None,
) -> list[ProposalStep]:
    """``amounts`` has the amount to withdraw at each bank, or None if the request is not at hand."""
    withdrawals, closures = [], []
    for bank, amount_minor in amounts.items():
        account = f"{user.name}@{bank}"
        attempts = (await load_closures(account, state)).decisions.values()
        is_closed = _is_finished(record) or any(map(shows_closure, attempts))
        closures.append(_step("Close the account", account, is_done=is_closed))
        row_id = withdrawal_row_id(fingerprint, account)
        outcome = (await load_withdrawals(state.store, [row_id])).get(row_id)
        if outcome or amount_minor or (amount_minor is None and not is_closed):
            withdrawals.append(_transfer_step("Withdraw the balance", account, amount_minor or 0, outcome))
        if outcome and outcome.is_committed and is_cashier(user):
            withdrawals[-1].note = "This was a float, so do not pay it to the cashier."
    return [
        _step("Disable the login", is_done=record is not None),
        *withdrawals,
        *closures,
        _step("Erase the name, unless a payout needs it", is_done=_is_finished(record)),
    ]


def _is_finished(record: User | None) -> bool:
    return bool(record and record.fingerprint and not record.fingerprint.is_partial)


def _step(action: str, account: str = "", *, is_done: bool) -> ProposalStep:
    return ProposalStep(action=action, account=account, state=STEP_STATE_DONE if is_done else STEP_STATE_LEFT)


def _transfer_step(action: str, account: str, amount_minor: int, outcome: Decision | None) -> ProposalStep:
    step = _step(action, account, is_done=outcome is not None)
    step.amount_minor = outcome.transaction.amount_minor if outcome else amount_minor
    if outcome and not outcome.is_committed:
        step.state, step.note = STEP_STATE_DECLINED, f"No money has moved: {explain_decline(outcome.reason)}."
    return step
