"""What an operation is known to change in the observations of the history. Nothing else may change.

A restart, a failover, an audit, a backup and a move to PostgreSQL change nothing.
A listed difference that no longer occurs is a failure too: delete its entry together with its cause.
"""

import re
from collections.abc import Iterable, Iterator
from fnmatch import fnmatchcase
from typing import Any, NamedTuple

ABSENT = "<absent>"
"""The value at a path that does not exist."""


class Difference(NamedTuple):
    """The values at ``paths`` change to ``becomes``, which may be a predicate of the old and the new value.

    In ``paths``, ``*`` matches any text, including slashes. Every alternative in ``{a,b}`` must occur.
    The path ``X/<order>`` stands for the order of the items in ``X``.
    """

    paths: str
    becomes: Any

    def explains(self, path: str, old: Any, new: Any) -> bool:
        if not fnmatchcase(path, self.paths):
            return False
        return self.becomes(old, new) if callable(self.becomes) else new == self.becomes


def another(old: Any, new: Any) -> bool:
    return all(value not in (ABSENT, None, "", "0") for value in (old, new))


KNOWN_DIFFERENCES: dict[str, list[Difference]] = {
    "recovery of the gateway": [
        Difference("credentials/live-session", "Unauthenticated"),
        Difference("sessions", []),
        Difference("users/{alice,bob}/sessions", 1),  # Only the observer's new session is left.
    ],
    "use of a backup": [Difference("api_keys/live-key/last_used_at", becomes=False)],
    "possible loss of records": [
        # Lost records may have closed the open window, so its debts may have been billed.
        Difference("windows/4/rebilled_debts", lambda old, new: not old and len(new) == 1),
    ],
    "restore of an older backup": [
        # The recovery has withdrawn the access of these users again.
        Difference("users/{alice,dave,heidi,judy}/changed_*", another),
        Difference("enrolled_customers/judy/changed_at", another),
        # The later endings are recorded again, and the banks are told of the revocation again.
        Difference("transactions/{cancellation:late-request,revocation:alice@ICICI*}/epoch", another),
        Difference("transactions/termination:alice@ICICI*/{epoch,payment_id,transaction_id,*_at,*at_us}", another),
    ],
    "recovery of a bank": [
        # The bank's entries get the times of the gateway's decisions, and do not say why the bank voted no.
        Difference("transactions/*/banks/*/{at_us,held_at_us}", another),
        Difference("transactions/*/banks/*/reason", "DECLINE_REASON_UNSPECIFIED"),
    ],
}


def find_surprises(before: dict[str, Any], after: dict[str, Any], known: Iterable[Difference] = ()) -> list[str]:
    """Return a line for each difference that is not ``known``, and for each known one that does not occur."""
    entries = [Difference(paths, entry.becomes) for entry in known for paths in _expand(entry.paths)]
    changes = list(_compare(before, after))
    unknown = [change for change in changes if not any(entry.explains(*change) for entry in entries)]
    stale = [entry for entry in entries if not any(entry.explains(*change) for change in changes)]
    return [
        *(f"{path}: {old!r:.200} became {new!r:.200}" for path, old, new in unknown),
        *(f"{entry.paths}: is in KNOWN_DIFFERENCES, but did not change as listed" for entry in stale),
    ]


def _expand(paths: str) -> list[str]:
    if not (braces := re.fullmatch(r"(.*?)\{(.*?)\}(.*)", paths)):
        return [paths]
    return [braces[1] + choice + rest for choice in braces[2].split(",") for rest in _expand(braces[3])]


def _compare(old: Any, new: Any, *path: str) -> Iterator[tuple[str, Any, Any]]:
    """Yield the path, the old value and the new value of each difference."""
    if isinstance(old, dict) and isinstance(new, dict):
        for key in old | new:
            yield from _compare(old.get(key, ABSENT), new.get(key, ABSENT), *path, key)
        # Only a collection of records has a meaningful order. The fields of one record have none.
        if all(isinstance(item, dict) for item in old.values()):
            yield from _compare(
                [key for key in old if key in new], [key for key in new if key in old], *path, "<order>"
            )
    elif old != new:
        yield "/".join(path), old, new
