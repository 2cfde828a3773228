"""Compares the derived tables of a running gateway with the records that they derive from, for a full audit.

No hash chain covers these tables, and only the gateway can read its database. It therefore checks them itself, one
page at a time, and commits payments between two pages. `nodes.storage.summary_check` covers the stored sums.

Looking up each decision in its users' histories would decode every row of that table many times. The table is
instead shown to contain only right items, and as many of them as the decisions imply.
"""

from typing import Annotated

from msgspec import Meta, Struct

from nodes.storage.gateway_rows import WRONG_COUNTERS, WRONG_DUE_ROWS
from nodes.storage.interface import GatewayStore
from nodes.storage.search import tree
from nodes.storage.search.writer import check_leaf

_SEQUENCE_MAX = 2**63 - 1
_INCOMPLETE_HISTORY = "the payment history index lacks some of the decisions"
# A cursor comes back from the caller, and a database rejects a statement with NUL or with a huge number.
_Count = Annotated[int, Meta(ge=0, le=2**62)]
_Name = Annotated[str, Meta(pattern=r"\A[^\x00]*\Z")]


class _DecisionCursor(Struct, frozen=True, tag=True):
    """The sequence of the last decision that was checked, and how many had committed until then."""

    after: _Count = 0
    committed: _Count = 0
    stored_until: _Count = 0
    """The `GatewayStore.history_progress` at the first page."""
    items: _Count = 0
    """The number of items that the table ``history`` must have for the decisions so far, up to that sequence."""


class _HistoryCursor(Struct, frozen=True, tag=True):
    """The final counts of a `_DecisionCursor`, and the items and the last key of the rows that were checked."""

    stored_until: _Count = 0
    items: _Count = 0
    found: _Count = 0
    user: str = ""
    first_sequence: Annotated[int, Meta(le=_SEQUENCE_MAX)] = -_SEQUENCE_MAX


class _UserCursor(Struct, frozen=True, tag=True):
    """The name of the last user whose rows were checked."""

    after: _Name = ""


Cursor = _DecisionCursor | _HistoryCursor | _UserCursor
FIRST_PAGE: Cursor = _DecisionCursor()


async def check_derived_page(store: GatewayStore, cursor: Cursor) -> tuple[list[str], Cursor | None]:
    """Return the errors in one page, and the next page if there is one. Nothing may be committed meanwhile."""
    match cursor:
        case _DecisionCursor():
            return await _check_decisions(store, cursor)
        case _HistoryCursor():
            return _check_history(store, cursor)
        case _UserCursor():
            errors, name = await store.tables.check_user_indexes(cursor.after)
            return errors, _UserCursor(name) if name else None


async def _check_decisions(store: GatewayStore, cursor: _DecisionCursor) -> tuple[list[str], Cursor]:
    """Check what derives from the decisions of one leaf of the search index."""
    size, last_sequence = tree.node_size(0), (await store.chain_head()).last_sequence
    after, until = cursor.after, cursor.after + size
    is_last = until >= last_sequence
    decisions = await store.read_decisions(after, until)
    committed = cursor.committed + sum(decision.is_committed for decision in decisions)
    stored_until = cursor.stored_until if after else max(store.history_progress(), 0)
    errors, items = store.check_history_of(decisions, stored_until)
    errors += await check_leaf(store.search_tables, last_sequence, after // size, decisions)
    if await store.tables.count_wrong_due_rows(after or -_SEQUENCE_MAX, _SEQUENCE_MAX if is_last else until):
        errors.append(WRONG_DUE_ROWS)
    if not is_last:
        return errors, _DecisionCursor(until, committed, stored_until, cursor.items + items)
    counters = await store.counters()
    if (counters.committed, counters.declined) != (committed, last_sequence - committed):
        errors.append(WRONG_COUNTERS)
    return errors, _HistoryCursor(stored_until, cursor.items + items)


def _check_history(store: GatewayStore, cursor: _HistoryCursor) -> tuple[list[str], Cursor]:
    errors, items, last = store.check_history_rows((cursor.user, cursor.first_sequence), cursor.stored_until)
    if last:
        return errors, _HistoryCursor(cursor.stored_until, cursor.items, cursor.found + items, *last)
    return errors or ([] if cursor.found + items == cursor.items else [_INCOMPLETE_HISTORY]), _UserCursor()
