"""Follow-ups: the transactions that refer to an earlier one. The gateway and the banks apply the same rules.

    refund       Any number, while their sum is at most the amount of the payment, capture or charge.
    capture      Exactly one capture, void or expiry ends an authorization. From its deadline on, only the expiry.
    settlement   One for each debt of a window (`nodes.core.settlement`).
    approval     Exactly one approval, cancellation or expiry ends a request (`nodes.core.payment_requests`).
    charge       Any number, while their sum is within the allowance of their period (`nodes.core.mandates`).
    revocation   One for a mandate, followed by its termination.

The accounts of a follow-up come from the original, never from the caller; only an approval names its payer's.
The *original* of a charge, a revocation or a termination is the transaction that granted its mandate.
"""

from typing import assert_never

from msgspec.structs import replace

from nodes.core.kinds import MANDATE_ENDINGS, REFUNDABLE, TRAITS
from nodes.core.ledger import Entry
from nodes.core.mandates import check_charge, has_expired
from nodes.core.models import BY_GATEWAY, Kind, Reason, Record, Transaction, new_gateway_id
from nodes.core.payment_requests import closed_reason

AUTHORIZATION_DEFAULT_S = 7 * 86_400
AUTHORIZATION_MAX_S = 30 * 86_400

_ALREADY = {
    Kind.CAPTURE: Reason.ALREADY_CAPTURED,
    Kind.VOID: Reason.ALREADY_VOIDED,
    Kind.EXPIRY: Reason.AUTHORIZATION_EXPIRED,
}
_EXPIRIES = {
    Kind.AUTHORIZATION: (Kind.EXPIRY, Reason.AUTHORIZATION_EXPIRED),
    Kind.REQUEST: (Kind.REQUEST_EXPIRY, Reason.REQUEST_EXPIRED),
}
"""For the kinds that have a deadline: what ends them from then on, and why anything else is declined."""


class Followups(Record, frozen=True):
    """The committed follow-ups under one reference: their kind, the lowest if they differ, and their sum."""

    kind: Kind
    amount_minor: int


def add_followup(earlier: Followups | None, kind: Kind, amount_minor: int) -> Followups:
    """Return ``earlier`` with one more follow-up."""
    if earlier is None:
        return Followups(kind, amount_minor)
    return Followups(min(kind, earlier.kind), amount_minor + earlier.amount_minor)


def check_followup(
    transaction: Transaction, original: Transaction | Entry | None, earlier: Followups | None
) -> Reason:
    """Return any reason why ``transaction`` cannot follow a committed ``original`` and ``earlier`` follow-ups."""
    refers_to = TRAITS[transaction.kind].refers_to
    match refers_to:
        case "debt":
            return Reason.ALREADY_SETTLED if earlier else Reason.NONE
        case "transfer":
            return _check_refund(transaction, original, earlier)
        case "authorization":
            return _check_ending(transaction, original, earlier)
        case "request" | "request, if any":
            return closed_reason(earlier.kind) if earlier else Reason.NONE  # Banks do not have the request.
        case "allowance" | "end of mandate":
            return _check_mandate_use(transaction, original, earlier)
        case "nothing":
            return Reason.NOT_AUTHORIZED
        case _:
            assert_never(refers_to)


def _check_refund(refund: Transaction, original: Transaction | Entry | None, earlier: Followups | None) -> Reason:
    if original is None or original.kind not in REFUNDABLE:
        return Reason.NOT_REFUNDABLE
    fits = 0 < refund.amount_minor <= refundable_minor(original, earlier)
    return Reason.NONE if fits else Reason.EXCEEDS_REFUNDABLE


def _check_mandate_use(
    transaction: Transaction, grant: Transaction | Entry | None, earlier: Followups | None
) -> Reason:
    if grant is None or grant.mandate_terms is None or grant.reference is None:
        return Reason.NOT_AUTHORIZED
    if transaction.kind is not Kind.CHARGE:
        return Reason.MANDATE_REVOKED if earlier and transaction.kind is Kind.REVOCATION else Reason.NONE
    # The payer's bank has only a clearing account for the payee, but the request is under the merchant's name.
    _, merchant = grant.reference
    if transaction.initiator != merchant:
        return Reason.NOT_AUTHORIZED
    return check_charge(transaction.amount_minor, grant.mandate_terms, earlier.amount_minor if earlier else 0)


def _check_ending(ending: Transaction, original: Transaction | Entry | None, earlier: Followups | None) -> Reason:
    if original is None or original.kind is not Kind.AUTHORIZATION:
        return Reason.NOT_AN_AUTHORIZATION
    if earlier:
        return _ALREADY.get(earlier.kind, Reason.NOT_AUTHORIZED)
    is_whole = ending.amount_minor + ending.released_minor == original.amount_minor
    return Reason.NONE if is_whole else Reason.EXCEEDS_AUTHORIZED


def check_deadline(kind: Kind, original: Transaction | Entry | None, now_us: int) -> Reason:
    """Return why ``kind`` cannot follow ``original`` at ``now_us``, by the gateway's clock, if it cannot."""
    if original is None:
        return Reason.NONE
    if kind is Kind.CHARGE:
        is_over = original.mandate_terms and has_expired(original.mandate_terms, now_us)
        return Reason.MANDATE_EXPIRED if is_over else Reason.NONE
    if original.kind not in _EXPIRIES or kind in MANDATE_ENDINGS:
        return Reason.NONE
    expiry, too_late = _EXPIRIES[original.kind]
    if now_us >= original.expires_at_us:
        return Reason.NONE if kind is expiry else too_late
    return Reason.NOT_AUTHORIZED if kind is expiry else Reason.NONE


def refundable_minor(original: Transaction | Entry, earlier: Followups | None) -> int:
    """Return the part of a payment or capture that has not been refunded."""
    return original.amount_minor - (earlier.amount_minor if earlier else 0)


# -- requests -------------------------------------------------------------------


def refund_of(original: Transaction, payment_id: bytes, amount_minor: int | None, memo: str = "") -> Transaction:
    """Return the payee's request to refund ``amount_minor`` of ``original``, or all that remains if it is None."""
    accounts = original.payee, original.payee_bank, original.payer, original.payer_bank
    amount = amount_minor or 0, original.currency
    return Transaction(
        payment_id, *accounts, *amount, memo, Kind.REFUND, original.key, is_remainder=amount_minor is None
    )


def capture_of(
    authorization: Transaction, payment_id: bytes, amount_minor: int | None, memo: str = ""
) -> Transaction:
    """Return the payee's request to capture ``amount_minor`` of ``authorization``, or all if it is None."""
    capture = _ending(Kind.CAPTURE, authorization, payment_id, authorization.payee, memo)
    if amount_minor is None:
        return capture
    released_minor = max(0, authorization.amount_minor - amount_minor)
    return replace(capture, amount_minor=amount_minor, released_minor=released_minor)


def void_of(authorization: Transaction, payment_id: bytes, initiator: str, memo: str = "") -> Transaction:
    """Return the request of the payee, or of `nodes.core.models.BY_OPERATOR`, to void ``authorization``."""
    return _ending(Kind.VOID, authorization, payment_id, initiator, memo)


def expiry_of(authorization: Transaction, now_us: int) -> Transaction:
    """Return the gateway's request to release ``authorization``. Each has a new id, as a decline is final."""
    return _ending(Kind.EXPIRY, authorization, new_gateway_id(authorization.key, now_us), BY_GATEWAY, "")


def _ending(kind: Kind, original: Transaction, payment_id: bytes, initiator: str, memo: str) -> Transaction:
    accounts = original.payer, original.payer_bank, original.payee, original.payee_bank
    amount = original.amount_minor, original.currency
    return Transaction(payment_id, *accounts, *amount, memo, kind, original.key, initiator)
