"""Reads the tables of payouts. `nodes.storage.gateway_tables` writes them."""

from collections.abc import Awaitable, Callable, Collection, Iterable
from itertools import batched
from typing import Any

from nodes.core.closed_loop.bank_transfers import State
from nodes.core.closed_loop.payouts import Payout, PayoutDestination, PayoutRun, PayoutState, due_at_us
from nodes.storage.registry_tables import Query

PAYOUT_DESTINATION = "payout_destination"
PAYOUT_RUN = "payout_run"
PAYOUT = "payout"
IS_PAYOUT_PROBLEM = f"payout_state > {State.PAYOUT_SENT:d}"
"""It selects the returns and the faults, and must match the condition of the index bank_transfer_of_payout."""
_KEYS_PER_SELECT = 500

_Select = Callable[..., Awaitable[list[Any]]]


async def select_in(select: _Select, table: str, column: str, values: Iterable[Any]) -> list[Any]:
    """Return the records whose ``column`` has one of the distinct ``values``, in any order."""
    found = []
    for page in batched([*values], _KEYS_PER_SELECT):
        marks = ", ".join(f"${number + 1}" for number in range(len(page)))
        found += await select(table, f'WHERE "{column}" IN ({marks})', *page)
    return found


class PayoutReader:
    """Reads payouts, their runs and their destinations. A page begins after the key ``after``."""

    def __init__(self, query: Query, select: _Select) -> None:
        self._query = query
        self._select = select

    async def load(self, payout_id: str) -> Payout | None:
        """Return the payout with this ID, or None."""
        return (await self.load_many([payout_id])).get(payout_id)

    async def load_many(self, payout_ids: Collection[str]) -> dict[str, Payout]:
        """Return the payouts that exist, by their IDs."""
        return {row.id: row for row in await select_in(self._select, PAYOUT, "id", payout_ids)}

    async def of_run(self, run_id: str, after: str = "", limit: int = 2**62) -> list[Payout]:
        """Return the next ``limit`` payouts of a run, in the order of their IDs."""
        return await self._select(
            PAYOUT, "WHERE run_id = $1 AND id > $2 ORDER BY id LIMIT $3", run_id, after, limit
        )

    async def of_users(self, users: Collection[str]) -> list[Payout]:
        """Return all payouts of some users, including the planned ones, newest first."""
        found = await select_in(self._select, PAYOUT, "user", users)
        return sorted(found, key=lambda payout: (payout.created_at_us, payout.id), reverse=True)

    async def of_withdrawals(self, sequences: Collection[int]) -> list[Payout]:
        """Return the payouts that have recorded these withdrawals. A replaced one shares its successor's."""
        return await select_in(self._select, PAYOUT, "withdrawn_sequence", sequences)

    async def in_states(self, states: Iterable[PayoutState], after: str = "", limit: int = 2**62) -> list[Payout]:
        """Return the next ``limit`` payouts in one of the distinct ``states``, in the order of their IDs."""
        clauses = "WHERE indexed_state = $1 AND id > $2 ORDER BY id LIMIT $3"
        found = [row for state in states for row in await self._select(PAYOUT, clauses, int(state), after, limit)]
        return sorted(found, key=lambda payout: payout.id)[:limit]

    async def unerased(self, after: str, limit: int) -> list[Payout]:
        """Return the next ``limit`` payouts that have not been erased, in the order of their IDs."""
        return await self._select(PAYOUT, "WHERE NOT is_erased AND id > $1 ORDER BY id LIMIT $2", after, limit)

    async def totals(self, run_id: str) -> dict[PayoutState, tuple[int, int]]:
        """Return the number of a run's payouts in each state, and their sum in minor units."""
        rows = await self._query(
            "SELECT indexed_state, count(*), sum(amount_minor) FROM payout WHERE run_id = $1 GROUP BY 1", run_id
        )
        return {PayoutState(state): (count, int(sum_minor)) for state, count, sum_minor in rows}

    async def is_executed(self, run: PayoutRun) -> bool:
        """Return whether a statement shows that the real bank has acted on a run, even if not as ordered."""
        select = f"""
        SELECT EXISTS (SELECT 1 FROM payout WHERE run_id = $1 AND (sent_date <> '' OR returned_date <> ''))
        OR EXISTS (
            SELECT 1 FROM bank_transfer WHERE bank = $2 AND {IS_PAYOUT_PROBLEM} AND NOT is_credit
            AND $1 IN (payout_reference, (SELECT run_id FROM payout WHERE payout.id = payout_reference))
        )
        """  # noqa: S608
        [(is_found,)] = await self._query(select, run.id, run.bank)
        return bool(is_found)

    async def runs_awaiting_debit(self) -> set[str]:
        """Return the IDs of the runs with a payout that is open, in doubt, or has come back without a debit."""
        select = """
        SELECT run_id FROM payout WHERE indexed_state IN ($1, $2)
        UNION SELECT run_id FROM payout WHERE return_entry_id > '' AND sent_date = ''
        """
        rows = await self._query(select, int(PayoutState.OPEN), int(PayoutState.IN_DOUBT))
        return {run_id for (run_id,) in rows}

    async def waiting_since(self, bank: str, state: PayoutState) -> int | None:
        """Return when the oldest of a bank's payouts in a state began to wait, or None if there is none.

        A payout waits from the start of its run or a later execution date, or else from its creation.
        """
        select = """
        SELECT coalesce(execution_date, ''), min(coalesce(started_at_us, created_at_us))
        FROM payout LEFT JOIN payout_run ON payout_run.id = run_id
        WHERE indexed_state = $1 AND payout.bank = $2 GROUP BY 1
        """
        rows = await self._query(select, int(state), bank)
        return min((due_at_us(int(since_us), day) for day, since_us in rows), default=None)

    async def load_run(self, run_id: str) -> PayoutRun | None:
        """Return the run with this ID, or None."""
        return next(iter(await self._select(PAYOUT_RUN, "WHERE id = $1", run_id)), None)

    async def runs(self, before: tuple[int, str] = (2**62, ""), limit: int = 2**62) -> list[PayoutRun]:
        """Return the next ``limit`` runs, newest first. ``before`` is a ``planned_at_us`` and an ID."""
        clauses = "WHERE (planned_at_us, id) < ($1, $2) ORDER BY planned_at_us DESC, id DESC LIMIT $3"
        return await self._select(PAYOUT_RUN, clauses, *before, limit)

    async def unsealed_runs(self) -> list[PayoutRun]:
        """Return the planned and the started runs, oldest first."""
        return await self._select(PAYOUT_RUN, "WHERE sealed_at_us = 0 ORDER BY planned_at_us, id")

    async def load_destination(self, user: str) -> PayoutDestination | None:
        """Return a user's destination, or None."""
        return (await self.load_destinations([user])).get(user)

    async def load_destinations(self, users: Collection[str]) -> dict[str, PayoutDestination]:
        """Return the destinations that exist, by their users."""
        return {row.user: row for row in await select_in(self._select, PAYOUT_DESTINATION, "user", users)}

    async def destinations(self, after: str = "", limit: int = 2**62) -> list[PayoutDestination]:
        """Return the next ``limit`` destinations, in the order of their users."""
        return await self._select(PAYOUT_DESTINATION, 'WHERE "user" > $1 ORDER BY "user" LIMIT $2', after, limit)
