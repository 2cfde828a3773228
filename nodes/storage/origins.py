"""Finds the transaction with which the order of a follow-up began."""

from collections.abc import Collection, Iterable
from typing import Protocol

from nodes.core.kinds import INHERITING, NEW_DEBITS
from nodes.core.models import Decision, IdempotencyKey, Transaction

_ORIGIN_DISTANCE_MAX = 2
"""A refund refers to a capture, which refers to an authorization."""


class DecisionSource(Protocol):
    """A `nodes.storage.interface.GatewayStore`, or anything else that finds decisions."""

    async def load_decisions(self, keys: Collection[IdempotencyKey]) -> dict[IdempotencyKey, Decision]:
        """Return the decisions under those of the idempotency keys that have one."""


async def load_origins(
    store: DecisionSource, transactions: Iterable[Transaction]
) -> dict[IdempotencyKey, Transaction]:
    """Return, by the key of each follow-up, the payment, charge or authorization with which its order began."""
    origins = {transaction.key: transaction for transaction in transactions if transaction.kind in INHERITING}
    for _ in range(_ORIGIN_DISTANCE_MAX):
        references = {key: it.reference for key, it in origins.items() if it.kind in INHERITING and it.reference}
        if references:
            loaded = await store.load_decisions(set(references.values()))
            origins |= {
                key: loaded[earlier].transaction for key, earlier in references.items() if earlier in loaded
            }
    return {key: origin for key, origin in origins.items() if origin.kind in NEW_DEBITS - INHERITING}
