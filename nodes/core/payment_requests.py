"""Payment requests, with which a merchant asks for money. A payer who has the request's link can approve it.

A request is open until one of three things happens:

    open -> paid        A payer approves it with a payment, an authorization or a mandate that refers to it.
    open -> cancelled   The merchant cancels it, or an operator does so by securing the merchant's account.
                        A till's request is also cancelled when the till ends.
    open -> expired     The gateway expires it. From the deadline on, no approval or cancellation can start.

A request is stored as a decision in which no bank takes part. Its approval, cancellation and expiry are follow-ons
(`nodes.core.follow_ons`). Exactly one of them commits, because each waits while another is in flight. The decision
that commits an approval is therefore also the record that the request is paid. The banks store which request an
approval refers to, and decline a second approval of the same request.

The merchant is recorded as both the payer and the payee of a request, so that the request does not appear in any
other user's history.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from nodes.core.mandates import started_at, without_start
from nodes.core.models import BY_GATEWAY, LOST_MEMO, Kind, Reason, RequestTerms, Transaction, new_gateway_id

LINKS_PER_QUERY_MAX = 250
"""The number of payment links that one call can check."""
SECRET_BYTES = 16
REQUEST_DEFAULT_S = 3600
REQUEST_MAX_S = 30 * 86_400
SALE_S = 600
"""How long the code of a sale at a counter can be paid."""
UNDO_S = 120
"""How long after its payment a sale can be undone."""
UNDO_METADATA_KEY = "undone_at_till"
"""The key under which the refund of an undo records the name of its till. No caller may set it."""
_AUTHORIZATION_S = 7 * 86_400

_UNPAID = {Kind.CANCELLATION: Reason.REQUEST_CANCELLED, Kind.REQUEST_EXPIRY: Reason.REQUEST_EXPIRED}


def closed_reason(ended_by: Kind) -> Reason:
    """Return the reason to decline further follow-ons of a request that was ended by the kind ``ended_by``."""
    return _UNPAID.get(ended_by, Reason.REQUEST_ALREADY_PAID)


def is_approval_of(approval: Transaction, request: Transaction | None) -> bool:
    """Return whether ``approval`` matches ``request`` exactly, and comes from a payer who may approve it."""
    if request is None or request.kind is not Kind.REQUEST:
        return False
    terms = request.request_terms  # A request that was rebuilt by a recovery has no terms, and therefore no link.
    return (
        (terms is None or (approval.kind is _approval_kind(request) and terms.payer in ("", approval.payer)))
        and (approval.payee, approval.payee_bank) == (request.payee, request.payee_bank)
        and (approval.amount_minor, approval.currency) == (request.amount_minor, request.currency)
        and without_start(approval).mandate_terms == request.mandate_terms
    )


def approval_of(request: Transaction, payment_id: bytes, account: tuple[str, str], now_us: int) -> Transaction:
    """Build the transaction that approves ``request`` from ``account``, which is a (user, bank) pair.

    The approval's consent must carry the time ``now_us``, because a mandate with an anchored period starts at that
    time.
    """
    payee, amount = (request.payee, request.payee_bank), (request.amount_minor, request.currency)
    approval = replace(
        Transaction(payment_id, *account, *payee, *amount, request.memo, _approval_kind(request), request.key),
        end_to_end_id=request.end_to_end_id,
        mandate_terms=started_at(request.mandate_terms, now_us) if request.mandate_terms else None,
        till_id=request.till_id,
    )
    if approval.kind is not Kind.AUTHORIZATION:
        return approval
    return replace(approval, expires_at_us=now_us + _AUTHORIZATION_S * 1_000_000, duration_s=_AUTHORIZATION_S)


def request_paid_by(approval: Transaction, secret: bytes) -> Transaction:
    """Reconstruct a payment request that was lost in a recovery from its ``approval``.

    This is the inverse of `approval_of`. The result has no deadline, and ``secret`` is not verified, so the result
    must never be shown to anyone but the payer.
    """
    account, amount = (approval.payee, approval.payee_bank), (approval.amount_minor, approval.currency)
    return replace(
        Transaction(approval.original_id, *account, *account, *amount, approval.memo, Kind.REQUEST),
        mandate_terms=without_start(approval).mandate_terms,
        request_terms=RequestTerms(secret, is_manual_capture=approval.kind is Kind.AUTHORIZATION),
        till_id=approval.till_id,
    )


def is_sale_code(request: Transaction) -> bool:
    """Return whether a request is a bare amount, as on a stall's screen, and so does not say what it is for."""
    is_payment = _approval_kind(request) is Kind.PAYMENT and not request.mandate_terms
    leads_to_shop = request.request_terms and request.request_terms.return_url
    return is_payment and not (request.memo or request.end_to_end_id or leads_to_shop)


def is_sale(request: Transaction, created_at_us: int) -> bool:
    """Return whether a request is the code on a till's or a stall's screen, as opposed to a link that is sent."""
    is_brief = 0 < request.expires_at_us <= created_at_us + SALE_S * 1_000_000
    return bool(request.till_id) or (is_brief and is_sale_code(request))


def is_last_sale(payment: Transaction, till_id: str, later: Iterable[Transaction]) -> bool:
    """Return whether ``payment`` is known to be a till's last sale, given the transactions that follow it.

    A payment that was recovered from the banks' ledgers has lost its till, so it may be a newer sale of any till.
    """
    sales = (sale for sale in later if sale.payee == payment.payee and sale.request_key)
    newer = (sale for sale in sales if sale.request_key != payment.request_key)
    return payment.till_id == till_id and not any(it.till_id == till_id or it.memo == LOST_MEMO for it in newer)


def cancellation_of(request: Transaction, now_us: int) -> Transaction:
    """Build the transaction with which the merchant cancels ``request``."""
    return _ending(Kind.CANCELLATION, request, "", now_us)


def request_expiry_of(request: Transaction, now_us: int) -> Transaction:
    """Build the transaction with which the gateway expires ``request`` after its deadline has passed."""
    return _ending(Kind.REQUEST_EXPIRY, request, BY_GATEWAY, now_us)


def _ending(kind: Kind, request: Transaction, initiator: str, now_us: int) -> Transaction:
    account, payment_id = (request.payee, request.payee_bank), new_gateway_id(request.key, now_us)
    return Transaction(payment_id, *account, *account, 0, request.currency, "", kind, request.key, initiator)


def _approval_kind(request: Transaction) -> Kind:
    if not request.amount_minor:
        return Kind.MANDATE
    is_manual = request.request_terms and request.request_terms.is_manual_capture
    return Kind.AUTHORIZATION if is_manual else Kind.PAYMENT
