"""Replaces corrections with the entries for which they stood in (`nodes.core.closed_loop.statements`).

A statement *fills* a correction if its new entries add up to that correction. A statement for only some days of a
gap shrinks the correction instead. No upload makes a correction grow or change its sign.
"""

from collections.abc import Collection, Iterable, Sequence
from itertools import chain, combinations

from msgspec.structs import replace

from nodes.core.closed_loop.bank_transfers import digest
from nodes.core.closed_loop.real_account import Correction

_COMBINED_MAX = 10
"""Every combination of this many open corrections is tried when a statement may fill some of them."""


class Corrections:
    """An account's corrections, which change as the parts of an upload are added.

    The daily files of a gap may overshoot its correction on the way, if together they fill it exactly. So try an
    upload with ``may_overshoot``, and again without it if `is_overshot` afterwards.
    """

    def __init__(self, recorded: Iterable[Correction], *, may_overshoot: bool) -> None:
        self.by_id = {correction.id: correction for correction in recorded}
        self._may_overshoot = may_overshoot
        self._overshot_dates = set[str]()

    @property
    def open(self) -> list[Correction]:
        """The corrections that still count towards the balance, oldest first."""
        found = (it for it in self.by_id.values() if it.amount_minor and not it.is_filled)
        return sorted(found, key=lambda correction: correction.booking_date)

    @property
    def is_overshot(self) -> bool:
        """Whether a correction is open that has grown, or has changed its sign."""
        return any(correction.booking_date in self._overshot_dates for correction in self.open)

    def total_minor(self, after: str = "") -> int:
        """Return the sum of the open corrections that are dated ``after`` a day."""
        return sum(correction.amount_minor for correction in self.open if correction.booking_date > after)

    def save(self, corrections: Iterable[Correction]) -> None:
        """Add or replace corrections."""
        self.by_id |= {correction.id: correction for correction in corrections}

    def fill(
        self, days: tuple[str, str], new_dates: Collection[str], gap_minor: int, surplus_minor: int
    ) -> list[Correction]:
        """Return the changes that make a part fit, or nothing. It covers ``days``, and adds to ``new_dates``.

        Corrections on the part's days must explain ``gap_minor``, by which the part misses its closing balance.
        A later correction must absorb ``surplus_minor``, by which the part would change the later balances.
        """
        first, last = days
        within = [correction for correction in self.open if first <= correction.booking_date <= last]
        if (chosen := _choose(within, new_dates, -gap_minor)) is None:
            return []
        changes = [replace(correction, is_filled=True) for correction in chosen]
        if not surplus_minor:
            return changes
        later = next((it for it in self.open if it.since_date <= last < it.booking_date), None)
        if later is None:
            return []
        if not min(0, later.amount_minor) <= surplus_minor <= max(0, later.amount_minor):
            if not self._may_overshoot:
                return []
            self._overshot_dates.add(later.booking_date)
        changes.append(replace(later, is_filled=True))
        if rest_minor := later.amount_minor - surplus_minor:
            changes.append(replace(later, id=digest(later.id), amount_minor=rest_minor))
        return changes


def _choose(
    corrections: Iterable[Correction], new_dates: Collection[str], total_minor: int
) -> Sequence[Correction] | None:
    """Return some of the corrections that add up to ``total_minor``, or None if there are none."""

    def has_new_entry(correction: Correction) -> bool:
        return any(correction.since_date <= day <= correction.booking_date for day in new_dates)

    # Of two equal corrections, the wrong one would move money between months. So prefer a gap in which a new entry
    # lies, and then the later gap, because the part may have begun after the earlier one's entries.
    ranked = sorted(corrections, key=lambda it: (has_new_entry(it), it.since_date), reverse=True)
    if not total_minor:  # The part fits anyway, but may have filled gaps that cancel each other.
        supplied = [*filter(has_new_entry, ranked)]
        return () if sum(it.amount_minor for it in supplied) else supplied
    # A correction that no download can fill, such as that of a forgery, must not block the others.
    likeliest = ranked[:_COMBINED_MAX]
    groups = (group for size in range(len(likeliest), 1, -1) for group in combinations(likeliest, size))
    # The largest group comes first, or two filled gaps that cancel each other would both stay open.
    choices = chain([tuple(ranked)], groups, combinations(ranked, 1))
    return next((group for group in choices if sum(it.amount_minor for it in group) == total_minor), None)
