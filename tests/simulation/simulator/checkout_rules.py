"""The rules of payment requests and mandates, stated again without the product's code. rules.py applies them.

The calendar is arithmetic on fixed offsets, so it shares no library with the product either.
"""

import time
from collections.abc import Sequence
from hashlib import sha256

from msgspec.structs import replace

from nodes.core.ledger import Entry, Hold
from nodes.core.models import IdempotencyKey, Kind, MandateTerms, Period, Reason, Transaction

Records = Sequence[Transaction | Entry | Hold]

APPROVALS = Kind.PAYMENT, Kind.AUTHORIZATION, Kind.MANDATE
UNPAID = {Kind.CANCELLATION: Reason.REQUEST_CANCELLED, Kind.REQUEST_EXPIRY: Reason.REQUEST_EXPIRED}
REQUEST_ENDINGS = *APPROVALS, *UNPAID
MANDATE_ENDINGS = Kind.REVOCATION, Kind.TERMINATION
MANDATE_USES = Kind.CHARGE, *MANDATE_ENDINGS
GATEWAY_ONLY = Kind.REQUEST, *UNPAID, Kind.REVOCATION
UTC_OFFSETS_S = {"UTC": 0, "Asia/Kolkata": 19_800, "America/Bogota": -18_000}
"""Time zones that had no daylight saving time in the 1970s, when a schedule takes place."""
_ANCHORED = Period.ANCHORED_WEEK, Period.ANCHORED_MONTH, Period.ANCHORED_QUARTER, Period.ANCHORED_YEAR
_DAY_S = 86_400
_THURSDAY = 3
"""The day of the week of 1 January 1970, counted from Monday."""


# -- requests -------------------------------------------------------------------


def find_request_objections(ending: Transaction | Hold, records: Records, now_us: int | None) -> set[Reason]:
    """Return the true reasons against an approval, a cancellation or an expiry. A bank knows no request."""
    found = {
        UNPAID.get(each.kind, Reason.REQUEST_ALREADY_PAID)
        for each in records
        if each.reference == ending.reference and each.kind in REQUEST_ENDINGS
    }
    request = next((each for each in records if each.key == ending.reference), None)
    if not (isinstance(request, Transaction) and isinstance(ending, Transaction)):
        return found
    if ending.kind in APPROVALS and not _gives_what_is_asked(ending, request):
        found.add(Reason.NOT_AUTHORIZED)
    is_expiry = ending.kind == Kind.REQUEST_EXPIRY
    if now_us is not None and (now_us >= request.expires_at_us) != is_expiry:
        found.add(Reason.NOT_AUTHORIZED if is_expiry else Reason.REQUEST_EXPIRED)
    return found


def _gives_what_is_asked(approval: Transaction, request: Transaction) -> bool:
    if request.request_terms is None:
        return False
    if approval.mandate_terms:
        approval = replace(approval, mandate_terms=replace(approval.mandate_terms, starts_at_us=0))
    fields = "payee", "payee_bank", "amount_minor", "currency", "mandate_terms"
    kind = Kind.AUTHORIZATION if request.request_terms.is_manual_capture else Kind.PAYMENT
    return (
        all(getattr(approval, name) == getattr(request, name) for name in fields)
        and approval.kind == (kind if request.amount_minor else Kind.MANDATE)
        and approval.payer == (request.request_terms.payer or approval.payer)
    )


def list_open_requests(committed: Sequence[Transaction]) -> list[Transaction]:
    """Return the requests that nothing has ended."""
    ended = {each.reference for each in committed if each.kind in REQUEST_ENDINGS}
    return [each for each in committed if each.kind == Kind.REQUEST and each.key not in ended]


# -- mandates -------------------------------------------------------------------


def find_terms(mandate: IdempotencyKey | None, records: Records) -> MandateTerms | None:
    """Return the terms of a mandate, if one of ``records`` grants it."""
    return next((each.mandate_terms for each in records if each.key == mandate and each.kind in APPROVALS), None)


def find_mandate_objections(use: Transaction | Hold, records: Records, now_us: int | None) -> set[Reason]:
    """Return the true reasons against a charge, a revocation or a termination. Refunds play no part."""
    if (terms := find_terms(use.mandate, records)) is None:
        return {Reason.NOT_AUTHORIZED}
    earlier = [each for each in records if each.mandate == use.mandate]
    is_revoked = any(each.kind in MANDATE_ENDINGS for each in earlier)
    if use.kind != Kind.CHARGE:
        return {Reason.MANDATE_REVOKED} if is_revoked and use.kind == Kind.REVOCATION else set()
    [(_, merchant)] = {each.reference for each in records if each.key == use.mandate and each.reference}
    charged_minor = sum(each.amount_minor for each in earlier if each.reference == use.reference)
    reasons = {
        Reason.NOT_AUTHORIZED: use.initiator != merchant,
        Reason.MANDATE_REVOKED: is_revoked,
        Reason.MANDATE_EXPIRED: now_us is not None and terms.ends_at_us != 0 and now_us >= terms.ends_at_us,
        Reason.MANDATE_CHARGE_LIMIT_EXCEEDED: use.amount_minor > terms.per_charge_minor,
        Reason.MANDATE_PERIOD_LIMIT_EXCEEDED: charged_minor + use.amount_minor > terms.per_period_minor,
    }
    return {reason for reason, is_true in reasons.items() if is_true}


def is_of_its_period(charge: Transaction, records: Records, accepted_at_us: int) -> bool:
    """Return whether a charge refers to the allowance of the period in which it was accepted.

    Nodes store that key and compare it, so its derivation is a part of the protocol.
    """
    if (terms := find_terms(charge.mandate, records)) is None or charge.mandate is None:
        return False
    day, start = (
        (at_us // 1_000_000 + UTC_OFFSETS_S[terms.time_zone]) // _DAY_S
        for at_us in (accepted_at_us, terms.starts_at_us)
    )
    if terms.period in _ANCHORED:
        day = max(day, start)
    while not _begins_period(terms.period, day, start):
        day -= 1
    first = time.strftime("%Y-%m-%d", time.gmtime(day * _DAY_S))
    payment_id, payer = charge.mandate
    return charge.reference == (sha256(payment_id + f"{payer} {first}".encode()).digest()[:16], "@gateway")


def _begins_period(period: Period, day: int, start: int) -> bool:
    """``day``, and the ``start`` of an anchored mandate, are counted from 1 January 1970."""
    today, tomorrow, anchor = (time.gmtime(days * _DAY_S) for days in (day, day + 1, start))
    is_due = today.tm_mday == anchor.tm_mday or (today.tm_mday < anchor.tm_mday and tomorrow.tm_mday == 1)
    return {
        Period.DAY: True,
        Period.WEEK: (day + _THURSDAY) % 7 == 0,
        Period.MONTH: today.tm_mday == 1,
        Period.QUARTER: today.tm_mday == 1 and today.tm_mon % 3 == 1,
        Period.YEAR: today.tm_yday == 1,
        Period.ANCHORED_WEEK: today.tm_wday == anchor.tm_wday,
        Period.ANCHORED_MONTH: is_due,
        Period.ANCHORED_QUARTER: is_due and today.tm_mon % 3 == anchor.tm_mon % 3,
        Period.ANCHORED_YEAR: is_due and today.tm_mon == anchor.tm_mon,
    }[period]


def has_true_start(approval: Transaction, accepted_at_us: int) -> bool:
    """Return whether any mandate that a transaction grants starts when it must: on acceptance, if anchored."""
    terms = approval.mandate_terms
    return terms is None or terms.starts_at_us == (accepted_at_us if terms.period in _ANCHORED else 0)


def list_unterminated(committed: Sequence[Transaction]) -> list[Transaction]:
    """Return the revocations that no termination has followed."""
    terminated = {each.mandate for each in committed if each.kind == Kind.TERMINATION}
    return [each for each in committed if each.kind == Kind.REVOCATION and each.mandate not in terminated]
