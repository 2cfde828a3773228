"""Reads the sums that the gateway stores so that it need not read old decisions, for an audit.

No hash chain covers these sums, and the gateway never computes them again:

    turnover   gives the balances on statements and in the accountant's spreadsheets (`nodes.storage.turnover`)
    totals     gives the banks' positions and the figures of the next settlement window (`nodes.core.totals`)
"""

from collections.abc import Callable, Iterator
from hashlib import sha256
from typing import Any, NamedTuple

from msgspec import json

from nodes.core.history.records import RECORDS_PAGE, SummaryPage
from nodes.core.totals import Totals
from nodes.storage.gateway_rows import READ_TOTALS, totals_from_rows
from nodes.storage.registry_tables import Query
from nodes.storage.turnover import READ_AFTER, READ_PROGRESS


class TurnoverKey(NamedTuple):
    """The primary key of the table ``turnover``. The default precedes all rows."""

    day: int = -(2**63)
    user: str = ""
    bank: str = ""
    is_credit: int = 0


async def read_summaries(query: Query, after: TurnoverKey) -> SummaryPage:
    """Return the page that follows a row. Nothing may be committed during the call."""
    rows, [(until,)] = await query(READ_AFTER, *after, RECORDS_PAGE), await query(READ_PROGRESS)
    turnover: list[Any] = [tuple(row) for row in rows]
    if after != TurnoverKey():
        return SummaryPage(turnover, until)
    totals = totals_from_rows((text, checksum, last) for text, checksum, last in await query(READ_TOTALS))
    return SummaryPage(turnover, until, digest_totals(totals), totals.sequence)


def page_summaries(read: Callable[[TurnoverKey], SummaryPage]) -> Iterator[SummaryPage]:
    """Yield all pages. ``read`` returns what `read_summaries` returns."""
    yield (page := read(TurnoverKey()))
    while len(page.turnover) == RECORDS_PAGE:
        yield (page := read(TurnoverKey(*page.turnover[-1][:4])))


def digest_totals(totals: Totals) -> bytes:
    """Hash the totals that depend on the decisions alone. The day's spending also depends on the clock."""
    sums = totals.flows, totals.net_debit, totals.reserved, totals.paid_in, totals.settled
    return sha256(json.encode(sums, order="deterministic")).digest()
