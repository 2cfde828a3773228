"""Takes the payment recalls back in time."""

from nodes.core.payment_recalls import take_back
from nodes.gateway.services.recall_cases.cases import load_cases, payment_key
from nodes.storage.gateway_changes import GatewayChanges, RowChange
from nodes.storage.interface import GatewayStore
from nodes.storage.recall_tables import PAYMENT_RECALL


async def take_recalls_back(store: GatewayStore, latest: GatewayStore, at_us: int) -> int:
    """Give ``store`` the recalls of ``latest`` up to ``at_us``, and return how many have lost a later step.

    A thief may have made any later request, acceptance or confirmation. ``store`` must have its last decision.
    """
    undone = 0
    async for change in latest.tables.snapshot([PAYMENT_RECALL]):
        timely = [recall for recall in change.rows if recall.requested_at_us <= at_us]
        payments = await store.load_decisions({payment_key(recall) for recall in timely})
        kept = [recall for recall in timely if payment_key(recall) in payments]
        earlier = [take_back(recall, at_us) for recall in kept]
        undone += len(change.rows) - len(kept)
        for then, now in zip(earlier, kept, strict=True):
            undone += (then.answered_at_us, then.operator_at_us) != (now.answered_at_us, now.operator_at_us)
        cases = await load_cases(store, earlier, at_us)
        rows = RowChange(PAYMENT_RECALL, [case.recall for case in cases], is_cleared=change.is_cleared)
        await store.commit(GatewayChanges(rows=[rows]))
    return undone
