"""Finds committed transactions of certain kinds, for the subjects that act on an account's past."""

from collections.abc import AsyncIterator, Container
from functools import partial

from nodes.core.kinds import STATUS_CHANGES
from nodes.core.models import Decision, Kind, Transaction
from nodes.gateway.batch import ReadState
from nodes.gateway.engine import PaymentEngine
from nodes.storage.interface import GatewayStore
from nodes.storage.search import terms
from nodes.storage.search.reader import Found, search

_HISTORY_PAGE = 200
_STEP_DECISIONS = 100
_DECISIONS_PER_READ = 500


async def find_status_change(
    store: GatewayStore, user: str, bank: str, before: int, after: int = 0
) -> Transaction | None:
    """Return an account's last committed freeze, unfreeze or closure between two sequence numbers, or None."""
    while before > after and (page := await store.history(user, before, _HISTORY_PAGE)):
        for transaction in (it.transaction for it in page if it.is_committed and it.sequence > after):
            if transaction.kind in STATUS_CHANGES and transaction.payer_bank == bank:
                return transaction
        before = page[-1].sequence
    return None


async def find_committed(
    store: GatewayStore, clause: terms.Clause, kinds: Container[Kind], sequences: range
) -> AsyncIterator[Decision]:
    """Yield the committed decisions of some kinds that ``clause`` may select, in the order of ``sequences``."""
    query = terms.Query((clause,), terms.categories_where(lambda it: it.is_committed and it.kind in kinds))
    while sequences:
        found, sequences = await search(store, query, sequences, _STEP_DECISIONS)
        for decision in found:
            yield decision


async def scan_committed(engine: PaymentEngine, kind: Kind, after: int = 0) -> AsyncIterator[Decision]:
    """Yield the committed transactions of one kind whose sequence numbers exceed ``after``, newest first.

    The search index skips all other decisions.
    """
    query = terms.Query(
        (terms.by_bank(""),),
        terms.categories_where(lambda category: category.kind is kind and category.is_committed),
    )

    async def read(sequences: range, state: ReadState) -> Found:
        newest = min(sequences.start, state.last_sequence)
        return await search(state.store, query, range(newest, after, -1), _DECISIONS_PER_READ)

    rest = range(2**63 - 1, after, -1)
    while rest:
        found, rest = await engine.read(partial(read, rest))
        for decision in found:
            if decision.is_committed and decision.transaction.kind is kind:
                yield decision
