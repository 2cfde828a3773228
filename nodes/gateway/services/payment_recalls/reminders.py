"""Adds the recalls that wait for a bank to that bank's status."""

from interbank.money import format_amount
from interbank.v1 import payment_recall_pb2 as pb
from interbank.v1.member_bank_pb2 import GetBankStatusResponse
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.services.recall_cases.cases import list_recalls
from nodes.presentation.payment_recalls import name_reason
from nodes.telemetry.warning_codes import WarningCode

_NAMED_MAX = 10


async def add_recalls(engine: PaymentEngine, status: GetBankStatusResponse) -> None:
    """Count the recalls that the bank has to answer, and add a warning for each of the oldest."""
    query, waiting = pb.ListPaymentRecallsRequest(waiting_only=True), list[pb.PaymentRecall]()
    while True:
        page = await list_recalls(engine, status.bank, query)
        waiting += [recall for recall in page.recalls if _waits_for(status.bank, recall)]
        if not page.next_page_token:
            break
        query.page_token = page.next_page_token
    status.position.recalls_to_answer = len(waiting)
    for recall in waiting[::-1][:_NAMED_MAX]:
        status.warnings.add(code=WarningCode.RECALL_WAITING, text=_remind(recall), subject=recall.id)
    if len(waiting) > _NAMED_MAX:
        text = f"{len(waiting):,} recalls are waiting in all: list them with `cluster bank recall ls --waiting`"
        status.warnings.add(code=WarningCode.RECALL_WAITING, text=text)


def _waits_for(bank: str, recall: pb.PaymentRecall) -> bool:
    waits_for_operator = recall.needs_operator and recall.amount_minor <= recall.refundable_minor
    return recall.payee_account.partition("@")[2] == bank and not waits_for_operator


def _remind(recall: pb.PaymentRecall) -> str:
    amount = f"{format_amount(recall.refundable_minor, recall.currency)} {recall.currency}"
    if recall.amount_minor > recall.refundable_minor:
        return (
            f"later refunds have left only {amount}, which is less than you accepted: answer the recall"
            f" {recall.id} again with `cluster bank recall accept` or `refuse`"
        )
    if recall.state == pb.PAYMENT_RECALL_STATE_ACCEPTED:
        accepted = format_amount(recall.amount_minor, recall.currency).replace(",", "")
        return (
            "an accepted recall has not returned its money:"
            f" run `cluster bank recall accept {recall.id} --amount {accepted}`"
        )
    return (
        f"{recall.payer_account.partition('@')[2]} asks for {amount} back from {recall.payee_account}"
        f" ({name_reason(recall.reason)}): answer the recall {recall.id} with `cluster bank recall accept` or"
        " `refuse`"
    )
