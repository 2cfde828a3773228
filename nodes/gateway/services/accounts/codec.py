"""Validates operators' requests about accounts, settlement windows and in-doubt attempts."""

from interbank.money import EXPONENTS, fold_currency
from interbank.names import USER_NAME_RULE, is_payment_id, is_user_name, split_account
from interbank.sanitize import validate_memo
from interbank.v1 import account_pb2, settlement_pb2
from nodes.core.closed_loop.batches import is_derived_id
from nodes.core.heuristic import JUSTIFICATION_MAX, is_valid_justification
from nodes.core.kinds import FROM_BANK, FUNDING, STATUS_CHANGES
from nodes.core.models import BY_OPERATOR, THE_BANK, Kind, Transaction
from nodes.core.validation import ValidationError, validate_follow_on
from nodes.gateway.services.payments.codec import payment_id_from_request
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
    if (currency := fold_currency(request.currency)) not in EXPONENTS:
        raise invalid_fields(("currency", "must be a current ISO 4217 code, such as INR"))
    bank = THE_BANK, account[1]
    accounts = (*bank, *account) if kind in FROM_BANK else (*account, *bank)
    amount = request.amount_minor, currency
    return Transaction(
        payment_id, *accounts, *amount, request.memo, kind, other_initiator=BY_OPERATOR, actor=request.actor
    )


def parse_order(
    request: account_pb2.ChangeAccountRequest
    | account_pb2.VoidAuthorizationRequest
    | account_pb2.ReversePaymentRequest,
    amount_minor: int | None,
) -> bytes:
    """Validate the request's actor, its reason and any amount, and return its payment ID."""
    if not is_user_name(request.actor):
        raise invalid_fields(("actor", f"must be {USER_NAME_RULE}"))
    if not request.memo.strip():
        raise invalid_fields(("memo", "must state the reason for this change"))
    try:
        validate_follow_on(amount_minor, request.memo)
    except ValidationError as error:
        raise invalid_fields(*error.violations) from error
    return payment_id_from_request(request.payment_id)


def validate_settlement(request: settlement_pb2.SettleWindowRequest) -> None:
    """Raise `InvalidArgument` unless the number, the actor and the reference are well formed."""
    validate_number_and_actor(request)
    try:
        validate_memo(request.reference)
    except ValueError as error:
        raise invalid_fields(("reference", str(error))) from error
    if not request.reference.strip():
        raise invalid_fields(("reference", "must identify the transfers that the banks have made"))


def validate_number_and_actor(
    request: settlement_pb2.CloseWindowRequest | settlement_pb2.SettleWindowRequest,
) -> None:
    """Raise `InvalidArgument` unless the window's number and the actor are well formed."""
    if not request.number:
        raise invalid_fields(("number", "must be the number of a window"))
    if not is_user_name(request.actor):
        raise invalid_fields(("actor", "must be a user name"))


def validate_justification(reason: str) -> None:
    """Raise `InvalidArgument` unless ``reason`` is a valid reason for an action on an in-doubt attempt."""
    if not is_valid_justification(reason):
        raise invalid_fields(("reason", f"must be one line of 1 to {JUSTIFICATION_MAX} characters"))


def refuse_derived_id(request: account_pb2.ChangeAccountRequest | account_pb2.ReversePaymentRequest) -> None:
    """Raise `InvalidArgument` if a single change would use an ID that the gateway derives for a row or a task.

    The decision under such an ID says that the row is done, and an approver does not see the ID.
    """
    if is_payment_id(request.payment_id) and is_derived_id(request.payment_id):
        raise invalid_fields(("payment_id", "must not be a version 8 UUID, which is reserved for batches"))
