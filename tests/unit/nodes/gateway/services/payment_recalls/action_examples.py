"""See `tests.support.gateway.action_examples`."""

from tests.support.gateway.action_examples import Example
from tests.support.gateway.recalls import accept_a_recall


async def accept(desk, _):
    _, recall_id = await accept_a_recall(desk.gateway)
    return {"recall_id": recall_id}


EXAMPLES = {
    "ConfirmPaymentRecall": Example(
        {"amount_minor": 2, "reason": "why"},
        {"reason": "another"},
        {"recall_id": "rcl_" + "0" * 20, "amount_minor": 1},
        accept,
    )
}
