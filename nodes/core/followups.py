"""Follow-ups: the transactions that refer to an earlier one. The gateway and the banks apply the same rules.

    refund       Any number, while their sum is at most the amount of the payment or capture.
    capture      Exactly one capture, void or expiry ends an authorization. From its deadline on, only the expiry.
    settlement   One for each debt of a window (`nodes.core.settlement`).

The accounts of a follow-up come from the original, never from the caller.
"""

from hashlib import sha256
from typing import assert_never

from msgspec.structs import replace

from nodes.core.ledger import Entry
from nodes.core.models import BY_GATEWAY, PAYMENT_ID_BYTES, Kind, Reason, Record, Transaction

AUTHORIZATION_DEFAULT_S = 7 * 86_400
AUTHORIZATION_MAX_S = 30 * 86_400

_ALREADY = {
    Kind.CAPTURE: Reason.ALREADY_CAPTURED,
    Kind.VOID: Reason.ALREADY_VOIDED,
    Kind.EXPIRY: Reason.AUTHORIZATION_EXPIRED,
}


class Followups(Record, frozen=True):
    """The committed follow-ups of one transaction, which are all of one kind, and the sum of their amounts."""

    kind: Kind
    amount_minor: int


def add_followup(earlier: Followups | None, kind: Kind, amount_minor: int) -> Followups:
    """Return ``earlier`` with one more follow-up."""
    return Followups(kind, amount_minor + (earlier.amount_minor if earlier else 0))


def check_followup(
    transaction: Transaction, original: Transaction | Entry | None, earlier: Followups | None
) -> Reason:
    """Return any reason why ``transaction`` cannot follow a committed ``original`` and ``earlier`` follow-ups."""
    match transaction.kind:
        case Kind.SETTLEMENT:
            return Reason.ALREADY_SETTLED if earlier else Reason.NONE
        case Kind.REFUND:
            if original is None or original.kind not in (Kind.PAYMENT, Kind.CAPTURE):
                return Reason.NOT_REFUNDABLE
            fits = 0 < transaction.amount_minor <= refundable_minor(original, earlier)
            return Reason.NONE if fits else Reason.EXCEEDS_REFUNDABLE
        case Kind.CAPTURE | Kind.VOID | Kind.EXPIRY:
            return _check_ending(transaction, original, earlier)
        case (
            Kind.PAYMENT
            | Kind.AUTHORIZATION
            | Kind.DEPOSIT
            | Kind.WITHDRAWAL
            | Kind.FREEZE
            | Kind.UNFREEZE
            | Kind.CLOSE
            | Kind.OPEN
        ):
            return Reason.NOT_AUTHORIZED  # These kinds follow nothing.
        case _:
            assert_never(transaction.kind)


def _check_ending(ending: Transaction, original: Transaction | Entry | None, earlier: Followups | None) -> Reason:
    if original is None or original.kind is not Kind.AUTHORIZATION:
        return Reason.NOT_AN_AUTHORIZATION
    if earlier:
        return _ALREADY[earlier.kind]
    is_whole = ending.amount_minor + ending.released_minor == original.amount_minor
    return Reason.NONE if is_whole else Reason.EXCEEDS_AUTHORIZED


def check_deadline(kind: Kind, original: Transaction | Entry | None, now_us: int) -> Reason:
    """Return why ``kind`` cannot end an authorization at ``now_us``, by the gateway's clock, if it cannot."""
    if original is None or original.kind is not Kind.AUTHORIZATION:
        return Reason.NONE
    if now_us >= original.expires_at_us:
        return Reason.NONE if kind is Kind.EXPIRY else Reason.AUTHORIZATION_EXPIRED
    return Reason.NOT_AUTHORIZED if kind is Kind.EXPIRY else Reason.NONE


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
    digest = sha256(authorization.payment_id + authorization.payer.encode()).digest()
    payment_id = ((now_us // 1000).to_bytes(6) + digest)[:PAYMENT_ID_BYTES]  # ordered by time, like UUIDv7
    return _ending(Kind.EXPIRY, authorization, payment_id, BY_GATEWAY, "")


def _ending(kind: Kind, original: Transaction, payment_id: bytes, initiator: str, memo: str) -> Transaction:
    accounts = original.payer, original.payer_bank, original.payee, original.payee_bank
    amount = original.amount_minor, original.currency
    return Transaction(payment_id, *accounts, *amount, memo, kind, original.key, initiator)
