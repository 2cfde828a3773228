"""Finds the debts that may ask for money which a lost window has already billed.

A recovery that loses the close of a window puts its unconfirmed debts back into the open window, although their
debtors may have paid. Only a confirmation leaves a trace in the ledgers, so nothing shows that no window was lost.
"""

from itertools import permutations

from nodes.core.settlement import Debt, Window
from nodes.gateway.batch import GatewayState


async def find_rebilled(state: GatewayState, window: Window) -> set[frozenset[str]]:
    """Return the pairs of banks whose net amount in ``window`` may include amounts that were billed before."""
    truncations = await state.store.tables.truncations()
    if window.is_recovered or not truncations:
        return set()
    earlier = [other for other in state.windows.closed.values() if other.number < window.number]
    opened_at_us = next((other.closed_at_us for other in reversed(earlier) if not other.is_recovered), 0)
    times_us = [it.recovered_at_us for it in truncations if it.recovered_at_us > opened_at_us]
    times_us = [at_us for at_us in times_us if not 0 < window.closed_at_us < at_us]
    if not times_us:
        return set()
    pairs = {frozenset((bank, other)) for bank, flows in window.flows.items() for other in flows if other != bank}
    if earlier and earlier[-1].is_recovered and earlier[-1].closed_at_us >= max(times_us):
        # Two banks settle in order, so those that have settled the last lost window have settled all of them.
        lost = [
            Debt(earlier[-1].number, one, other, 0, "") for pair in pairs for one, other in permutations(pair, 2)
        ]
        settled = await state.store.load_follow_ons({debt.reference for debt in lost})
        pairs -= {debt.banks for debt in lost if debt.reference in settled}
    return pairs
