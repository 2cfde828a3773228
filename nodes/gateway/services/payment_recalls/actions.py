"""The operator's confirmation of an accepted recall (`nodes.gateway.services.proposals.action`)."""

from functools import partial

from interbank.money import format_money
from interbank.v1 import payment_recall_pb2 as pb
from interbank.v1.proposal_pb2 import PROPOSAL_STATE_REFUSED
from nodes.core.payment_recalls import RecallState
from nodes.gateway.access import Access
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import parse_reason
from nodes.gateway.services.payment_recalls.answers import check_confirmable, require_no_lost_return
from nodes.gateway.services.payments.balances import refuse_closed
from nodes.gateway.services.proposals.action import DONE, Action, Description, Outcome, Scope
from nodes.gateway.services.proposals.premises import Premises
from nodes.gateway.services.recall_cases.cases import ALL_BANKS, Case, find_case
from nodes.gateway.services.users.actions import describe_names
from nodes.presentation.payment_recalls import name_reason, name_request
from nodes.rpc.errors import InvalidArgument, NotFound


async def _find(request: pb.ConfirmPaymentRecallRequest, engine: PaymentEngine) -> Case:
    return await engine.query(partial(find_case, request.recall_id, ALL_BANKS))


async def _is_returned(request: pb.ConfirmPaymentRecallRequest, scope: Scope) -> bool:
    try:
        return (await _find(request, scope.engine)).recall.state is RecallState.RETURNED
    except InvalidArgument, NotFound:  # The request is refused later, after the operator's passkey.
        return False


async def _read_premises(request: pb.ConfirmPaymentRecallRequest, engine: PaymentEngine, _: Access) -> Premises:
    """Return the bank's answer, and what is left to refund, because the payee may return the same money."""
    case = await _find(request, engine)
    if case.recall.state is RecallState.RETURNED:
        return {}
    return {
        "the answer to the recall": (case.recall.state, case.recall.answered_at_us),
        "the refunded part of the payment": case.refundable_minor,
    }


async def _describe(request: pb.ConfirmPaymentRecallRequest, scope: Scope) -> Description:
    reason, case = parse_reason(request.reason), await _find(request, scope.engine)
    check_confirmable(case, request.amount_minor)
    await scope.engine.read(partial(require_no_lost_return, case.recall))
    recall, money = case.recall, partial(format_money, currency=case.recall.currency)
    source, target = f"{recall.payee}@{recall.payee_bank}", f"{recall.payer}@{recall.payer_bank}"
    await refuse_closed(scope.engine, source, target)
    details = [
        ("Taken from", source),
        *await scope.engine.query(partial(describe_names, recall.payee)),
        ("Returned to", target),
        *await scope.engine.query(partial(describe_names, recall.payer)),
        ("Amount", money(case.amount_minor)),
        ("Recall", recall.id),
        ("Recalled because of", name_reason(recall.reason)),
        ("Asked for", name_request(recall.requested_minor, recall.currency)),
        ("Payment", recall.transaction_id),
        ("Paid", money(recall.paid_minor)),
        ("Already refunded", money(recall.paid_minor - case.refundable_minor)),
        (
            "Effect",
            f"{recall.payee_bank} has accepted the recall. The payee is not asked, and this cannot be undone.",
        ),
        ("Reason", reason),
    ]
    return Description(f"Confirm a recall: return {money(case.amount_minor)} from {source} to {target}", details)


def _judge(response: pb.ConfirmPaymentRecallResponse) -> Outcome:
    if response.recall.state == pb.PAYMENT_RECALL_STATE_RETURNED:
        return DONE
    return (
        PROPOSAL_STATE_REFUSED,
        f"the reversal was declined ({response.recall.decline or 'the recall has ended'})",
    )


CONFIRM_RECALL = Action(
    pb.ConfirmPaymentRecallRequest,
    subject=lambda request: f"the recall {request.recall_id}",
    describe=_describe,
    subject_ids=lambda request: [request.recall_id],
    premises=_read_premises,
    is_repeat=_is_returned,
    repeat_outdates_proposals=True,
    judge=_judge,
)
