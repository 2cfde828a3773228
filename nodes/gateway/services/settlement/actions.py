"""The operator's actions on a settlement window (`nodes.gateway.services.proposals.action`)."""

from functools import partial

from interbank.money import format_money
from interbank.v1 import proposal_pb2
from interbank.v1.settlement_pb2 import (
    CloseWindowRequest,
    SettleDebtRequest,
    SettleWindowRequest,
    SettleWindowResponse,
)
from nodes.core.settlement import Debt, Window
from nodes.gateway.access import Access
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.services.payments.lookup import find_window
from nodes.gateway.services.proposals.action import DONE, Action, Description, Detail, Outcome, Scope, warn
from nodes.gateway.services.proposals.premises import Premises
from nodes.gateway.services.settlement.codec import validate_number_and_actor, validate_settlement
from nodes.gateway.services.settlement.debts import (
    find_closed_window,
    find_due_debt,
    list_obstacles,
    name_debt,
    with_settlement,
)
from nodes.presentation import cautions
from nodes.presentation.settlement import can_record_more
from nodes.rpc.errors import FailedPrecondition


async def _describe_closing(request: CloseWindowRequest, scope: Scope) -> Description:
    validate_number_and_actor(request)
    window = await scope.engine.query(partial(find_window, number=request.number))
    if window.closed_at_us:
        raise FailedPrecondition(f"window {window.number} is already closed")
    effect = (
        "The window's debts become final, and later payments belong to the next window. This cannot be undone."
    )
    return Description(f"Close window {window.number}", [("Effect", effect)])


async def _describe_settlement(request: SettleWindowRequest, scope: Scope) -> Description:
    """Describe the debts that are still open. Their creditors can confirm some while the proposal waits."""
    validate_settlement(request)

    async def describe(state: GatewayState) -> Description:
        window = await with_settlement(state, await find_closed_window(state, request.number))
        if window.settled_at_us:
            raise FailedPrecondition(f"window {window.number} is already settled")
        obstacles = list_obstacles(state.windows, window.number)
        due = [debt for debt, obstacle in obstacles.items() if not obstacle]
        if obstacles and not due:
            raise FailedPrecondition("; ".join(obstacles.values()))
        details = [*map(_describe_payment, due)] or [("Debts", "None")]
        for debt, obstacle in obstacles.items():
            details += warn(
                obstacle and f"The debt of {debt.debtor} to {debt.creditor} stays open, because {obstacle}."
            )
        title = f"Settle {'' if len(due) == len(obstacles) else 'a part of '}window {window.number}"
        return Description(title, details + _describe_effect(window, request.reference))

    return await scope.engine.query(describe)


async def _read_obstacles(request: SettleWindowRequest, engine: PaymentEngine, _: Access) -> Premises:
    """Return which debts are blocked, because the approver reads that those stay open."""

    async def read(state: GatewayState) -> Premises:
        obstacles = list_obstacles(state.windows, request.number)
        return {f"what blocks {name_debt(debt)}": bool(obstacle) for debt, obstacle in obstacles.items()}

    return await engine.query(read)


async def _describe_debt(request: SettleDebtRequest, scope: Scope) -> Description:
    validate_settlement(request)

    async def describe(state: GatewayState) -> Description:
        debt, is_open = await find_due_debt(state, request.number, request.debtor, request.creditor)
        if not is_open:
            raise FailedPrecondition(f"{name_debt(debt)} is already settled")
        effect = _describe_effect(state.windows.closed[debt.window], request.reference)
        return Description(f"Settle {_name_pair(request)}", [_describe_payment(debt), *effect])

    return await scope.engine.query(describe)


def _describe_payment(debt: Debt) -> Detail:
    return "Debt", f"{debt.debtor} has paid {debt.creditor} {format_money(debt.amount_minor, debt.currency)}"


def _describe_effect(window: Window, reference: str) -> list[Detail]:
    return [
        ("Effect", "Each listed debt is recorded as paid outside the cluster. This cannot be undone."),
        *warn(cautions.RECOVERED_WINDOW if window.is_recovered else ""),
        ("Reference", reference),
    ]


async def _is_window_settled(request: SettleWindowRequest, scope: Scope) -> bool:
    validate_settlement(request)

    async def read(state: GatewayState) -> bool:
        return bool((await with_settlement(state, await find_window(state, request.number))).settled_at_us)

    return await scope.engine.query(read)


async def _is_debt_settled(request: SettleDebtRequest, scope: Scope) -> bool:
    validate_settlement(request)

    async def read(state: GatewayState) -> bool:
        settled = state.windows.settled_debts(await find_window(state, request.number))
        return any((debt.debtor, debt.creditor) == (request.debtor, request.creditor) for debt in settled)

    return await scope.engine.query(read)


def _judge_settlement(response: SettleWindowResponse) -> Outcome:
    if debts := "; ".join(f"{debt.debtor} to {debt.creditor} ({debt.error})" for debt in response.remaining):
        state = proposal_pb2.PROPOSAL_STATE_UNCONFIRMED if can_record_more(response) else DONE[0]
        return state, f"these debts are not recorded as paid yet: {debts}"
    return DONE


def _name_window(request: CloseWindowRequest | SettleWindowRequest | SettleDebtRequest) -> str:
    return f"window {request.number}"


def _name_pair(request: SettleDebtRequest) -> str:
    return f"the debt of {request.debtor} to {request.creditor} in window {request.number}"


CLOSE_WINDOW = Action(
    CloseWindowRequest, _name_window, _describe_closing, subject_ids=lambda request: [_name_window(request)]
)
SETTLE_WINDOW = Action(
    SettleWindowRequest,
    _name_window,
    _describe_settlement,
    restate=_describe_settlement,
    subject_ids=lambda request: [_name_window(request)],
    premises=_read_obstacles,
    is_repeat=_is_window_settled,
    judge=_judge_settlement,
)
SETTLE_DEBT = Action(
    SettleDebtRequest,
    _name_pair,
    _describe_debt,
    restate=_describe_debt,
    subject_ids=lambda request: [_name_window(request)],
    is_repeat=_is_debt_settled,
)
