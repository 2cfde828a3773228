"""Validates the transactions that an operator orders, whether singly or as the rows of a batch."""

from interbank.money import EXPONENTS, fold_currency
from interbank.names import split_account
from interbank.v1 import account_pb2, cash_pb2
from interbank.v1.payment_pb2 import OUTCOME_COMMITTED
from interbank.v1.proposal_pb2 import PROPOSAL_STATE_REFUSED
from nodes.core.funding.payout_ids import is_reserved_for_payouts
from nodes.core.kinds import FROM_BANK, FUNDING, STATUS_CHANGES
from nodes.core.models import BY_OPERATOR, THE_BANK, Kind, Transaction
from nodes.core.validation import ValidationError, validate_follow_on
from nodes.gateway.fields import parse_actor
from nodes.gateway.services.payments.codec import payment_id_from_request
from nodes.gateway.services.proposals.action import DONE, Outcome
from nodes.presentation.declines import explain_decline
from nodes.rpc.errors import invalid_fields


def parse_change(request: account_pb2.ChangeAccountRequest) -> Transaction:
    """Validate a request to change an account, and return its transaction. Raises `InvalidArgument`.

    The gateway must reject a malformed transaction here, because a bank that received one would close its stream.
    """
    if int(request.kind) not in FUNDING | STATUS_CHANGES:
        *others, last = (kind.name for kind in sorted(FUNDING | STATUS_CHANGES))
        raise invalid_fields(("kind", f"must be {', '.join(others)} or {last}"))
    kind, account = Kind(request.kind), split_account(request.account)
    payment_id = parse_order(request, request.amount_minor if kind in FUNDING else None)
    if account is None:
        raise invalid_fields(("account", "must be an account in the form user@BANK, such as bob@HDFC"))
    if kind in STATUS_CHANGES and request.amount_minor:
        raise invalid_fields(("amount_minor", "must be 0 when freezing, unfreezing or closing an account"))
    if kind in STATUS_CHANGES and request.is_cash:
        raise invalid_fields(("is_cash", "must be false when freezing, unfreezing or closing an account"))
    if (currency := fold_currency(request.currency)) not in EXPONENTS:
        raise invalid_fields(("currency", "must be a current ISO 4217 code, such as INR"))
    bank = THE_BANK, account[1]
    accounts = (*bank, *account) if kind in FROM_BANK else (*account, *bank)
    amount = request.amount_minor, currency
    terms = payment_id, *accounts, *amount, request.memo, kind
    return Transaction(*terms, other_initiator=BY_OPERATOR, actor=request.actor, is_cash=request.is_cash)


def parse_order(
    request: account_pb2.ChangeAccountRequest
    | account_pb2.VoidAuthorizationRequest
    | account_pb2.ReversePaymentRequest,
    amount_minor: int | None,
) -> bytes:
    """Validate the request's actor, its reason and any amount, and return its payment ID."""
    parse_actor(request.actor)
    if not request.memo.strip():
        raise invalid_fields(("memo", "must not be blank: say why you are making this change"))
    try:
        validate_follow_on(amount_minor, request.memo)
    except ValidationError as error:
        raise invalid_fields(*error.violations) from error
    if is_reserved_for_payouts(payment_id := payment_id_from_request(request.payment_id)):
        raise invalid_fields(("payment_id", "has a form that is reserved for payouts: choose a random UUID"))
    return payment_id


def fold_account(account: str) -> str:
    """Return an account in its canonical spelling, or an empty string if it is invalid."""
    return "@".join(split_account(account) or ())


def name_account(account: str) -> str:
    """Return the `Action.subject` of a request about an account, which may be invalid."""
    return f"the account {fold_account(account)}"


def judge_order(
    response: account_pb2.ChangeAccountResponse | cash_pb2.ResizeFloatResponse,
) -> Outcome:
    """Return how a proposal ends whose response contains its transaction."""
    if response.payment.outcome == OUTCOME_COMMITTED:
        return DONE
    return PROPOSAL_STATE_REFUSED, f"the transaction was declined ({explain_decline(response.payment.reason)})"
