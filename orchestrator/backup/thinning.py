"""Decides which snapshots the repository no longer needs. These rules read no clock and do no IO.

restic's own policies order snapshots by their dates, so one wrong date would make the others look old.
Here the order comes from the serial numbers, and a wrong date takes up only one day and one week of the policy.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from orchestrator.backup.restic import BACKUP, LOG, Snapshot

_DAY_S = 86_400
_KEPT_PERIODS = {_DAY_S: 70, 7 * _DAY_S: 54}
"""The last snapshot of a period stays, for this many periods. A snapshot may contain only the last day or two."""


class _Recent(NamedTuple):
    """All snapshots of the last ``span_s`` stay. A pause between two counts as ``pause_max_s`` at most."""

    span_s: int
    pause_max_s: int


_RECENT = {BACKUP: _Recent(14 * _DAY_S, _DAY_S), LOG: _Recent(7200, 300)}


def select_expired(snapshots: Sequence[Snapshot]) -> list[Snapshot]:
    """Return the snapshots to forget, out of all ``snapshots``, which are ordered oldest first.

    Each owner's timelines are thinned out separately, so a new history never displaces the snapshots of an old
    one, and the last snapshots of a former history never expire.
    """
    series = defaultdict(list)
    for snapshot in reversed(snapshots):
        for kind in snapshot.tags & _RECENT.keys():
            series[kind, snapshot.series].append(snapshot)
    return [snapshot for (kind, _), members in series.items() for snapshot in _thin(members, _RECENT[kind])]


def _thin(newest_first: Sequence[Snapshot], recent: _Recent) -> Iterator[Snapshot]:
    age_s, later = 0.0, newest_first[0]
    left = {period_s: count - 1 for period_s, count in _KEPT_PERIODS.items()}
    for snapshot in newest_first[1:]:
        age_s += min(max(0.0, later.time_s - snapshot.time_s), recent.pause_max_s)
        is_kept = age_s <= recent.span_s
        for period_s, count in left.items():
            if count and snapshot.time_s // period_s != later.time_s // period_s:
                left[period_s], is_kept = count - 1, True
        if not is_kept:
            yield snapshot
        later = snapshot
