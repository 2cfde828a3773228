"""Compares the gateway's stored sums (`nodes.storage.summaries`) with its decisions, for a full audit.

The rest of the audit compares the decisions with the banks' ledgers. If both comparisons pass, the balance on
every statement is therefore the balance that the account's bank had at that time.

A running gateway adds to its turnover between two pages. A day that has grown meanwhile is left to the next audit.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from itertools import count, groupby
from operator import itemgetter

from msgspec import Struct, json

from nodes.core.history.records import GatewayRecords, SummaryPage
from nodes.core.models import Decision, Outcome
from nodes.core.totals import Totals
from nodes.storage.sqlite.grouping import Grouping
from nodes.storage.summaries import digest_totals
from nodes.storage.turnover import BILLION, DAY_US, MOVEMENT_KINDS, WRONG_TURNOVER

WRONG_TOTALS = "its table totals does not match the decisions"
_ACCOUNTS_NAMED = 3


class _Sum(Struct, array_like=True, gc=False):
    """An account's credits or debits on one day, and sequences that enclose theirs."""

    movements: int
    amount_minor: int
    first_sequence: int
    last_sequence: int


_Side = tuple[str, str, int]
"""(user, bank, whether it is credited)"""
_Part = tuple[bool, list[tuple[_Side, _Sum]]]
"""Some sums of one day, and whether they are stored ones."""


def check_summaries(gateway: GatewayRecords) -> list[str]:
    """Return the errors in the gateway's sums. This reads all decisions, unless there are no sums to check."""
    with closing(Grouping()) as days:
        checker = SummaryChecker(gateway.summaries(), days)
        for page in gateway.decisions() if checker.until else ():
            checker.feed(page)
        return list(checker.finish())


class SummaryChecker:
    """Pass the pages of all decisions to `feed` in order, and then call `finish`.

    Only one day's sums are in memory. The others are kept in ``days``, which must be empty.
    """

    def __init__(self, pages: Iterable[SummaryPage], days: Grouping) -> None:
        self._days, self._parts = days, count()
        self._first, self._turnover_until = SummaryPage(), 0
        for number, page in enumerate(pages):
            self._first, self._turnover_until = self._first if number else page, page.turnover_until
            for day, rows in groupby(page.turnover, itemgetter(0)):
                sums = [(row[1:4], _Sum(row[4], row[5] * BILLION + row[6], row[7], row[8])) for row in rows]
                self._save(day, (True, sums))
        self.until = max(self._turnover_until, self._first.totals_until)
        """The sequence of the last decision that `feed` needs."""
        self._totals, self._sequence = Totals(), 0
        self._day, self._movements = 0, defaultdict[_Side, list[int]](list)
        """The count, the amount, and the first and last sequence of each side since the day last changed."""
        self._grown_days: set[int] = set()

    def feed(self, page: Sequence[Decision]) -> None:
        """Add up the next page."""
        if self._sequence >= self.until:
            return
        first, committed = self._first, Outcome.COMMITTED
        for decision in page:
            self._sequence, transaction = decision.sequence, decision.transaction
            if decision.outcome != committed:
                continue
            if decision.sequence <= first.totals_until:
                self._totals.add(transaction)
            if decision.sequence <= self._turnover_until and transaction.kind in MOVEMENT_KINDS:
                self._add_movement(decision)

    def _add_movement(self, decision: Decision) -> None:
        transaction, sequence = decision.transaction, decision.sequence
        if (day := decision.decided_at_us // DAY_US) != self._day:
            self._save_movements()
            self._day = day
        if sequence > self._first.turnover_until:
            self._grown_days.add(day)
        for side in (transaction.payer, transaction.payer_bank, 0), (transaction.payee, transaction.payee_bank, 1):
            if sums := self._movements[side]:
                sums[0] += 1
                sums[1] += transaction.amount_minor
                sums[3] = sequence
            else:
                sums += 1, transaction.amount_minor, sequence, sequence

    def _save_movements(self) -> None:
        self._save(self._day, (False, [(side, _Sum(*sums)) for side, sums in self._movements.items()]))
        self._movements.clear()

    def _save(self, day: int, part: _Part) -> None:
        # Unlike MessagePack, JSON can store a sum that exceeds 64 bits.
        self._days.add([(b"%d" % day, next(self._parts), json.encode(part))])

    def finish(self) -> Iterator[str]:
        """Yield an error for each table that differs from the decisions."""
        self._save_movements()
        accounts: set[str] = set()
        for day, parts in self._days.groups():
            if int(day) not in self._grown_days:
                accounts.update(_find_wrong_accounts(json.decode(part, type=_Part) for part in parts))
        if accounts:
            more = f" and {len(accounts) - _ACCOUNTS_NAMED:,} more" if len(accounts) > _ACCOUNTS_NAMED else ""
            names = ", ".join(sorted(accounts)[:_ACCOUNTS_NAMED])
            yield f"{WRONG_TURNOVER}, so the statements of {names}{more} are wrong"
        elif not 0 <= self._turnover_until <= self._sequence:
            yield WRONG_TURNOVER
        if self._first.totals_digest not in (b"", digest_totals(self._totals)):
            yield WRONG_TOTALS


def _find_wrong_accounts(parts: Iterable[_Part]) -> Iterator[str]:
    stored, actual = dict[_Side, _Sum](), dict[_Side, _Sum]()
    for is_stored, sums in parts:
        if is_stored:
            stored.update(sums)
            continue
        for side, part in sums:  # A day has several parts if the clock was set back.
            if earlier := actual.get(side):
                amount_minor = earlier.amount_minor + part.amount_minor
                movements = earlier.movements + part.movements
                actual[side] = _Sum(movements, amount_minor, earlier.first_sequence, part.last_sequence)
            else:
                actual[side] = part
    for side in stored.keys() | actual.keys():
        row, due = stored.get(side), actual.get(side)
        if not (row and due and _agrees(row, due)):
            yield f"{side[0]}@{side[1]}"


def _agrees(row: _Sum, due: _Sum) -> bool:
    encloses = row.first_sequence <= due.first_sequence and due.last_sequence <= row.last_sequence
    return encloses and (row.movements, row.amount_minor) == (due.movements, due.amount_minor)
