"""The operator's actions on a settlement window (`nodes.gateway.services.proposals.action`)."""

from functools import partial

from interbank.money import format_money
from interbank.v1 import proposal_pb2
from interbank.v1.settlement_pb2 import CloseWindowRequest, SettleWindowRequest, SettleWindowResponse
from nodes.gateway.services.payments.lookup import find_window
from nodes.gateway.services.proposals.action import DONE, Action, Description, Outcome, Scope, warn
from nodes.gateway.services.settlement.codec import validate_number_and_actor, validate_settlement
from nodes.presentation import cautions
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
    validate_settlement(request)
    window = await scope.engine.query(partial(find_window, number=request.number))
    if not window.closed_at_us:  # Its debts could grow after the approver has read them.
        raise FailedPrecondition(f"window {window.number} is open; close it first")
    details = [
        ("Debt", f"{debt.debtor} has paid {debt.creditor} {format_money(debt.amount_minor, debt.currency)}")
        for debt in window.debts()
    ] or [("Debts", "None")]
    details.append(("Effect", "The debts are recorded as paid outside the cluster. This cannot be undone."))
    details += warn(cautions.RECOVERED_WINDOW if window.is_recovered else "")
    return Description(f"Settle window {window.number}", [*details, ("Reference", request.reference)])


def _judge_settlement(response: SettleWindowResponse) -> Outcome:
    if debts := "; ".join(f"{debt.debtor} to {debt.creditor} ({debt.error})" for debt in response.remaining):
        return proposal_pb2.PROPOSAL_STATE_UNCONFIRMED, f"these debts are not recorded as paid yet: {debts}"
    return DONE


def _name_window(request: CloseWindowRequest | SettleWindowRequest) -> str:
    return f"window {request.number}"


CLOSE_WINDOW = Action(CloseWindowRequest, _name_window, _describe_closing)
SETTLE_WINDOW = Action(SettleWindowRequest, _name_window, _describe_settlement, judge=_judge_settlement)
