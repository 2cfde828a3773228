"""What an operation is known to change in the observations of the history. Nothing else may change.

A restart, a failover, an audit, a backup and a migration change nothing, so they have no entries.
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


def added(old: Any, _: Any) -> bool:
    return old == ABSENT


_SESSIONS_END = [
    # This is intended, because a session may have been revoked in the records that were lost.
    Difference("credentials/live-session", "Unauthenticated"),
    Difference("sessions", []),
    Difference("users/{alice,bob}/sessions", 1),  # Only the observer's new session is left.
]
_KEY_SEEMS_UNUSED = Difference("api_keys/live-key/last_used_at", becomes=False)
_PAID_REQUESTS = "{paid,manual,active-mandate,revoked-mandate,late-mandate,stolen-mandate}-request"

KNOWN_DIFFERENCES: dict[str, list[Difference]] = {
    "restore": [*_SESSIONS_END, _KEY_SEEMS_UNUSED],
    "restore of an older backup": [
        # The later endings are recorded again, and the banks are told of the revocation again.
        Difference("transactions/{cancellation:late-request,revocation:alice@ICICI*}/epoch", another),
        Difference("transactions/termination:alice@ICICI*/{epoch,payment_id,transaction_id,*_at,*at_us}", another),
    ],
    "restore of an older backup without the logs": [
        # The revoked mandate is charged, although the replaced database has recorded the revocation.
        Difference("probes/charge-late", "committed"),
        Difference("mandates/*/late-mandate-request/status", "active"),
        Difference("mandates/*/late-mandate-request/revoked_at", None),
        Difference("mandates/*/late-mandate-request/revoked_by", ""),
        Difference("events/*/late-mandate-request:mandate.revoked", ABSENT),
        Difference("transactions/{revocation,termination}:alice@ICICI*", ABSENT),
        # Likewise, the cancelled request is paid.
        Difference("probes/approve-late", "committed"),
        Difference("{requests,links,repeats}/late-request/status", "open"),
        Difference("{requests,repeats}/late-request/ended_at", None),
        Difference("transactions/request:late-request/payment_request/status", "PAYMENT_REQUEST_STATUS_OPEN"),
        Difference("transactions/request:late-request/payment_request/ended_at", ABSENT),
        Difference("events/shop/late-request:payment_request.cancelled", ABSENT),
        Difference("transactions/cancellation:late-request", ABSENT),
        Difference("windows/4/until_sequence", lambda old, new: int(new) == int(old) - 3),
    ],
    "recover BANK": [
        # The bank's entries get the times of the gateway's decisions, and do not say why the bank voted no.
        Difference("transactions/*/banks/*/{at_us,held_at_us}", another),
        Difference("transactions/*/banks/*/reason", "DECLINE_REASON_UNSPECIFIED"),
        # The bank records an abort even for a decline that had never reached it.
        Difference("transactions/*:{over-*,second-approval,*:185000}/banks/{HDFC,ICICI}", added),
    ],
    "recover gateway": [
        *_SESSIONS_END,
        _KEY_SEEMS_UNUSED,
        # Passwords that are not in users.json are lost.
        Difference("credentials/{frank,charlie-new,dave-new}", "Unauthenticated"),
        # The daily limit of an API key starts again.
        Difference("probes/exceed-key-limit", "committed"),
        # Texts and metadata are lost, wherever they are shown.
        Difference("*/{memo,end_to_end_id,creditor_reference,idempotency_key,description}", ""),
        Difference("*/metadata/{order,cart}", ABSENT),
        Difference("transactions/*/actor", ""),
        # Links are lost. Even the repeat of a committed approval is not found, which invites a second payment.
        Difference("{requests,events,repeats}/*/{url,return_url}", ""),
        Difference("links/*-request", "NotFound"),
        Difference("repeats/{approval,second-approval,manual-approval,*-mandate}", "NotFound"),
        Difference("probes/approve-{open,paid,expired,cancelled,late}", "NotFound"),
        # Requests lose their deadlines and their payers, and the open request expires.
        Difference("{requests/,repeats/,events/shop/,transactions/request:}*-request*/expires_at", another),
        Difference("repeats/cancel/expires_at", another),
        Difference(f"events/shop/{_PAID_REQUESTS}:payment_request.created/payment/expires_at", None),
        Difference(f"transactions/request:{_PAID_REQUESTS}/payment/expires_at", ABSENT),
        Difference("*open-request*/payer", ""),
        Difference("{requests,repeats}/open-request/status", "expired"),
        Difference("{requests,repeats}/open-request/ended_at", lambda old, _: old is None),
        Difference("transactions/request:open-request/payment_request/status", "PAYMENT_REQUEST_STATUS_EXPIRED"),
        Difference("transactions/request:open-request/payment_request/ended_at", added),
        Difference("events/shop/open-request:payment_request.expired", added),
        Difference("transactions/request_expiry:open-request", added),
        # Only its approval shows that a request was for manual capture.
        Difference("events/shop/manual-request:payment_request.created/payment_request/capture", "automatic"),
        # The termination of a mandate replaces its revocation, so the event is delivered again under a new id.
        Difference("transactions/revocation:*:0", ABSENT),
        Difference("events/*:mandate.revoked/{event_id,payment/payment_id,payment/transaction_id}", another),
        Difference("events/*:mandate.revoked/payment/kind", "termination"),
        Difference("{mandates/*,events/*/mandate,repeats/revoke}/revoked_by", ""),
        Difference("{mandates/*,events/*/mandate,repeats/revoke}/revoked_at", another),
        # Times come from the banks' entries and from the audit log.
        Difference("{history,payments,statements,events,transactions,repeats}/*/{created_at,decided_at}", another),
        Difference("mandates/*/created_at", another),
        Difference(
            f"{{requests/,repeats/,events/shop/,transactions/request:}}{_PAID_REQUESTS}*/ended_at", another
        ),
        Difference("{windows,repeats}/*/settled_at", another),
        Difference("transactions/*/{payer,payee}_voted_at_us", "0"),
        # Requests and their endings move to the end of the log. That renumbers it, and invalidates all cursors.
        Difference("{transactions,events/shop}/<order>", another),
        Difference("transactions/*/sequence", another),
        Difference("transactions/{request,cancellation,request_expiry}:*/epoch", another),
        Difference("transactions/{request,cancellation,request_expiry}:*/window", "4"),
        Difference("transactions/settlement:*/window", lambda old, new: (old, new) == ("3", "2")),
        Difference("{windows,repeats}/*/{after,until}_sequence", another),
        Difference("events/*/cursor", another),
        Difference("events_after_cursor", "InvalidArgument"),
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
