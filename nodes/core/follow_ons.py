"""Follow-on transactions, such as refunds and captures, which refer to an earlier one, called the *original*.

The gateway and the banks enforce the same rules:

    refund       A payment, capture or charge can have any number of refunds, up to its amount in total.
    capture      Exactly one capture, void or expiry ends an authorization. From the deadline on, only the
                 expiry is allowed.
    settlement   Each debt of a settlement window is settled once (`nodes.core.settlement`).
    approval     Exactly one approval, cancellation or expiry ends a payment request
                 (`nodes.core.payment_requests`).
    charge       A mandate can have any number of charges, as long as their total in each period is within the
                 allowance (`nodes.core.mandates`).
    revocation   A mandate is revoked at most once. A termination then informs the banks.

The accounts of a follow-on are copied from the original and never supplied by the caller. The only exception is an
approval, which specifies the payer's account. For a charge, a revocation or a termination, the original is the
transaction that granted the mandate.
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
"""For each kind that has a deadline, the follow-on that expires it and the reason for declining any other.

Both apply from the deadline on.
"""


class FollowOns(Record, frozen=True):
    """A summary of the committed follow-ons that share one reference.

    ``amount_minor`` is their total amount. ``kind`` is their kind, or the kind with the lowest value if they
    differ.
    """

    kind: Kind
    amount_minor: int


def add_follow_on(earlier: FollowOns | None, kind: Kind, amount_minor: int) -> FollowOns:
    """Return the summary ``earlier``, updated to include one more follow-on."""
    if earlier is None:
        return FollowOns(kind, amount_minor)
    return FollowOns(min(kind, earlier.kind), amount_minor + earlier.amount_minor)


def check_follow_on(
    transaction: Transaction, original: Transaction | Entry | None, earlier: FollowOns | None
) -> Reason:
    """Return the reason to decline the follow-on ``transaction``, or `Reason.NONE` if it is allowed.

    ``original`` is the committed transaction that it refers to, and ``earlier`` summarizes the previous
    follow-ons.
    """
    refers_to = TRAITS[transaction.kind].refers_to
    match refers_to:
        case "debt":
            return Reason.ALREADY_SETTLED if earlier else Reason.NONE
        case "transfer":
            return _check_refund(transaction, original, earlier)
        case "authorization":
            return _check_ending(transaction, original, earlier)
        case "request" | "request, if any":
            # The original is not checked here, because banks do not store payment requests.
            return closed_reason(earlier.kind) if earlier else Reason.NONE
        case "allowance" | "end of mandate":
            return _check_mandate_use(transaction, original, earlier)
        case "nothing":
            return Reason.NOT_AUTHORIZED
        case _:
            assert_never(refers_to)


def _check_refund(refund: Transaction, original: Transaction | Entry | None, earlier: FollowOns | None) -> Reason:
    if original is None or original.kind not in REFUNDABLE:
        return Reason.NOT_REFUNDABLE
    fits = 0 < refund.amount_minor <= refundable_minor(original, earlier)
    return Reason.NONE if fits else Reason.EXCEEDS_REFUNDABLE


def _check_mandate_use(
    transaction: Transaction, grant: Transaction | Entry | None, earlier: FollowOns | None
) -> Reason:
    if grant is None or grant.mandate_terms is None or grant.reference is None:
        return Reason.NOT_AUTHORIZED
    if transaction.kind is not Kind.CHARGE:
        return Reason.MANDATE_REVOKED if earlier and transaction.kind is Kind.REVOCATION else Reason.NONE
    # The payer's bank records only a clearing account for the payee. It can still identify the merchant, because
    # the grant refers to a payment request whose key contains the merchant's name.
    _, merchant = grant.reference
    if transaction.initiator != merchant:
        return Reason.NOT_AUTHORIZED
    return check_charge(transaction.amount_minor, grant.mandate_terms, earlier.amount_minor if earlier else 0)


def _check_ending(ending: Transaction, original: Transaction | Entry | None, earlier: FollowOns | None) -> Reason:
    if original is None or original.kind is not Kind.AUTHORIZATION:
        return Reason.NOT_AN_AUTHORIZATION
    if earlier:
        return _ALREADY.get(earlier.kind, Reason.NOT_AUTHORIZED)
    is_whole = ending.amount_minor + ending.released_minor == original.amount_minor
    return Reason.NONE if is_whole else Reason.EXCEEDS_AUTHORIZED


def check_deadline(kind: Kind, original: Transaction | Entry | None, now_us: int) -> Reason:
    """Return the reason why a follow-on of this kind is too early or too late, or `Reason.NONE` if it is neither.

    ``now_us`` is the time according to the gateway's clock.
    """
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


def refundable_minor(original: Transaction | Entry, earlier: FollowOns | None) -> int:
    """Return the amount of a payment, capture or charge that has not been refunded."""
    return original.amount_minor - (earlier.amount_minor if earlier else 0)


# -- requests -------------------------------------------------------------------


def refund_of(original: Transaction, payment_id: bytes, amount_minor: int | None, memo: str = "") -> Transaction:
    """Build the transaction with which the payee refunds ``amount_minor`` of ``original``.

    If ``amount_minor`` is None, the refund is for everything that has not yet been refunded.
    """
    accounts = original.payee, original.payee_bank, original.payer, original.payer_bank
    amount = amount_minor or 0, original.currency
    return Transaction(
        payment_id, *accounts, *amount, memo, Kind.REFUND, original.key, is_remainder=amount_minor is None
    )


def capture_of(
    authorization: Transaction, payment_id: bytes, amount_minor: int | None, memo: str = ""
) -> Transaction:
    """Build the transaction with which the payee captures ``amount_minor`` of ``authorization``.

    If ``amount_minor`` is None, the full authorized amount is captured.
    """
    capture = _ending(Kind.CAPTURE, authorization, payment_id, authorization.payee, memo)
    if amount_minor is None:
        return capture
    released_minor = max(0, authorization.amount_minor - amount_minor)
    return replace(capture, amount_minor=amount_minor, released_minor=released_minor)


def void_of(authorization: Transaction, payment_id: bytes, initiator: str, memo: str = "") -> Transaction:
    """Build the transaction that voids ``authorization``.

    ``initiator`` is the payee or `nodes.core.models.BY_OPERATOR`.
    """
    return _ending(Kind.VOID, authorization, payment_id, initiator, memo)


def expiry_of(authorization: Transaction, now_us: int) -> Transaction:
    """Build the transaction with which the gateway releases an expired ``authorization``.

    Each try uses a new payment ID, because a declined ID stays declined.
    """
    return _ending(Kind.EXPIRY, authorization, new_gateway_id(authorization.key, now_us), BY_GATEWAY, "")


def _ending(kind: Kind, original: Transaction, payment_id: bytes, initiator: str, memo: str) -> Transaction:
    accounts = original.payer, original.payer_bank, original.payee, original.payee_bank
    amount = original.amount_minor, original.currency
    return Transaction(payment_id, *accounts, *amount, memo, kind, original.key, initiator)
