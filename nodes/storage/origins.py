"""Finds a follow-on's origin: the payment, charge or authorization at the start of its chain of references."""

from collections.abc import Collection, Iterable
from typing import Protocol

from nodes.core.kinds import INHERITING, NEW_DEBITS
from nodes.core.models import Decision, IdempotencyKey, Transaction

_ORIGIN_DISTANCE_MAX = 2
"""A refund refers to a capture, which refers to an authorization."""


class DecisionSource(Protocol):
    """A `nodes.storage.interface.GatewayStore`, or any other object that can look up decisions."""

    async def load_decisions(self, keys: Collection[IdempotencyKey]) -> dict[IdempotencyKey, Decision]:
        """Return the decision for each of the idempotency keys. Keys that have no decision are omitted."""


async def load_origins(
    store: DecisionSource, transactions: Iterable[Transaction]
) -> dict[IdempotencyKey, Transaction]:
    """Map the key of each follow-on to the payment, charge or authorization from which it ultimately derives."""
    origins = {transaction.key: transaction for transaction in transactions if transaction.kind in INHERITING}
    for _ in range(_ORIGIN_DISTANCE_MAX):
        references = {key: it.reference for key, it in origins.items() if it.kind in INHERITING and it.reference}
        if references:
            loaded = await store.load_decisions(set(references.values()))
            origins |= {
                key: loaded[earlier].transaction for key, earlier in references.items() if earlier in loaded
            }
    return {key: origin for key, origin in origins.items() if origin.kind in NEW_DEBITS - INHERITING}
