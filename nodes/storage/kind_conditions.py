"""SQL conditions on the column ``kind``, for both stores. They are derived from `nodes.core.kinds`.

The numbers are written directly into the statements, because a query planner cannot match a bound parameter to a
partial index.
"""

from collections.abc import Iterable

from nodes.core.kinds import GATEWAY_ONLY, HIDDEN
from nodes.core.models import Kind


def sql_list(kinds: Iterable[Kind]) -> str:
    """Return the right operand of IN, such as ``(4, 5, 6)``."""
    return f"({', '.join(str(kind.value) for kind in sorted(kinds))})"


HAS_BANKS = f"kind NOT IN {sql_list(GATEWAY_ONLY)}"
IS_SHOWN = f"kind NOT IN {sql_list(HIDDEN)}"
IS_NOT_OPEN = f"kind <> {Kind.OPEN}"
IS_OPEN = f"kind = {Kind.OPEN}"
"""Selects OPEN transactions. It must match the condition of the index decision_by_opened."""
IS_NOT_REQUEST = f"kind <> {Kind.REQUEST}"
"""Excludes payment requests. It must match the condition of the indexes mandate_by_payer and mandate_by_payee."""
IS_ITEMIZED = f"kind IN {sql_list([Kind.REFUND, Kind.WITHDRAWAL])}"
"""Selects what a window's report itemizes. It must match the condition of the index decision_itemized."""
