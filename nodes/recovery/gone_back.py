"""Finds what a cluster has done since it went back in time (`nodes.core.history.witness`).

The restored history and the repository's have a common beginning. A recovery continues one of them, and never
merges the two, because both may have spent the same money.
"""

from collections.abc import Collection, Container

from msgspec import Struct, json

from nodes.bank_history.dropped import DroppedPosting, postings_of_decision
from nodes.core.closed_loop.payouts import Payout
from nodes.core.history.records import RECORDS_PAGE
from nodes.core.history.witness import STOP_NOTE, Stop
from nodes.core.models import Decision, IdempotencyKey
from nodes.recovery.payouts import trace_dropped
from nodes.storage.interface import GatewayStore

LOST_TO_RESTORE = "The records that only the off-site repository has are given up."
SET_ASIDE = "The local records since the restore are set aside, and the repository may lack its last minute."


class LocalTail(Struct):
    """The transactions that only the restored history has."""

    postings: list[DroppedPosting] = []
    payouts: list[Payout] = []
    """Those of their payouts whose files were downloaded, and which the real bank may therefore have paid."""


async def read_stop(store: GatewayStore) -> Stop | None:
    """Return the stop that a gateway has recorded in its database, if any."""
    note = await store.registry.note(STOP_NOTE)
    return json.decode(note, type=Stop) if note else None


async def find_local_tail(local: GatewayStore, kept: GatewayStore, listed: Container[IdempotencyKey]) -> LocalTail:
    """Return what ``local`` has committed and ``kept`` has not, apart from the ``listed`` transactions."""
    tail, last = LocalTail(), (await local.chain_head()).last_sequence
    for start in range(await _count_common(local, kept), last, RECORDS_PAGE):
        page = await local.read_decisions(start, min(start + RECORDS_PAGE, last))
        others = await kept.load_decisions({decision.transaction.key for decision in page})
        for decision in page:
            key, postings = decision.transaction.key, postings_of_decision(decision)
            if key not in listed and not (key in others and _has_same_effect(others[key], postings)):
                tail.postings += postings
    for trace in trace_dropped(tail.postings):
        payout = await local.tables.payouts.load(trace.id)
        run = await local.tables.payouts.load_run(payout.run_id) if payout else None
        if not run or run.downloads:
            tail.payouts.append(trace)
    return tail


def _has_same_effect(decision: Decision, postings: Collection[DroppedPosting]) -> bool:
    """Return whether a client has sent the same payment to both histories."""
    effects = [(posting.account, posting.amount_minor) for posting in postings_of_decision(decision)]
    return effects == [(posting.account, posting.amount_minor) for posting in postings]


async def _count_common(one: GatewayStore, other: GatewayStore) -> int:
    """Return the number of decisions before two histories part. Any later ones differ at least in their times."""
    low, high = 0, min((await one.chain_head()).last_sequence, (await other.chain_head()).last_sequence)
    while low < high:
        middle = (low + high + 1) // 2
        if await one.read_decisions(middle - 1, middle) == await other.read_decisions(middle - 1, middle):
            low = middle
        else:
            high = middle - 1
    return low
