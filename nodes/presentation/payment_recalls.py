"""How the commands and the console word a payment recall."""

from interbank.money import format_money
from interbank.v1.payment_recall_pb2 import PaymentRecall
from nodes.core.payment_recalls import RecallReason, RecallState

_OUTCOMES = {
    RecallState.OPEN: "{bank} has not answered yet",
    RecallState.ACCEPTED: "{bank} has accepted {amount}, and an operator has to confirm that",
    RecallState.RETURNED: "{bank} has returned {amount}",
    RecallState.REFUSED: "{bank} has refused: {refusal}",
    RecallState.REJECTED: "{bank} had accepted, but the operator {operator} has rejected that: {refusal}",
    RecallState.EXPIRED: "{bank} did not answer in time",
    RecallState.REFUNDED: "The payment has been refunded in full, without this recall",
}
_INTERRUPTED = "{bank} has accepted {amount}, but the reversal has not run: {bank} has to repeat its acceptance"
_REOPENED = "{bank} had accepted, but has to answer again"


def name_reason(reason: int) -> str:
    """Return a recall's reason in lower case, such as ``wrong payee``."""
    return RecallReason(reason).name.lower().replace("_", " ")


def name_request(requested_minor: int, currency: str) -> str:
    """Return how much a recall asks for."""
    return format_money(requested_minor, currency) if requested_minor else "Everything that has not been refunded"


def name_state(state: int) -> str:
    """Return a recall's state as one word in lower case."""
    return RecallState(state).name.lower()


def describe_answer(recall: PaymentRecall) -> str:
    """Return what has become of a recall, without a full stop. It can end with the text of a bank."""
    state = RecallState(recall.state)
    template = _OUTCOMES[state]
    if state is RecallState.ACCEPTED and not recall.needs_operator:
        template = _INTERRUPTED
    elif state is RecallState.OPEN and recall.decline:
        template = _REOPENED
    text = template.format(
        bank=recall.payee_account.partition("@")[2],
        amount=format_money(recall.amount_minor, recall.currency),
        refusal=recall.refusal,
        operator=recall.operator,
    )
    if state is RecallState.RETURNED and recall.operator:
        return f"{text}, which {recall.operator} confirmed"
    if recall.decline:
        return f"{text}. The last reversal was declined, because {recall.decline}"
    return text
