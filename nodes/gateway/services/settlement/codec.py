"""Validates the requests about settlement windows, and encodes debts and their settlements."""

from interbank.names import BANK_NAME_RULE, format_transaction_id, is_bank_name, is_user_name
from interbank.sanitize import validate_memo
from interbank.v1 import settlement_pb2 as pb
from nodes.core.models import Decision
from nodes.core.settlement import Debt
from nodes.gateway.services.payments.codec import memo_of
from nodes.rpc.errors import invalid_fields
from nodes.wire.codec import timestamp_to_proto


def validate_settlement(request: pb.SettleWindowRequest | pb.SettleDebtRequest) -> None:
    """Raise `InvalidArgument` unless all fields are well formed."""
    validate_number_and_actor(request)
    if isinstance(request, pb.SettleDebtRequest):
        validate_bank("debtor", request.debtor)
        validate_bank("creditor", request.creditor)
    validate_reference(request.reference)


def validate_number_and_actor(
    request: pb.CloseWindowRequest | pb.SettleWindowRequest | pb.SettleDebtRequest,
) -> None:
    """Raise `InvalidArgument` unless the window's number and the actor are well formed."""
    validate_number("number", request.number)
    if not is_user_name(request.actor):
        raise invalid_fields(("actor", "must be a user name"))


def validate_number(field: str, number: int) -> None:
    """Raise `InvalidArgument` if a window's number is missing."""
    if not number:
        raise invalid_fields((field, "must be the number of a window"))


def validate_bank(field: str, name: str) -> None:
    """Raise `InvalidArgument` unless a bank's name is well formed."""
    if not is_bank_name(name):
        raise invalid_fields((field, f"must be the name of a bank: {BANK_NAME_RULE}"))


def validate_reference(reference: str) -> None:
    """Raise `InvalidArgument` unless the reference of a settlement is one short line of text."""
    try:
        validate_memo(reference)
    except ValueError as error:
        raise invalid_fields(("reference", str(error))) from error
    if not reference.strip():
        raise invalid_fields(("reference", "must identify the transfers that the banks have made"))


def debt_to_proto(debt: Debt, error: str = "") -> pb.Debt:
    """Encode a debt, with the reason why it could not be settled."""
    amount = str(debt.amount_minor)
    return pb.Debt(
        debtor=debt.debtor, creditor=debt.creditor, amount_minor=amount, currency=debt.currency, error=error
    )


def settlement_to_proto(debt: Debt, decision: Decision) -> pb.DebtSettlement:
    """Encode the committed settlement of a debt, for the operator."""
    return pb.DebtSettlement(
        debtor=debt.debtor,
        creditor=debt.creditor,
        reference=memo_of(decision.transaction),
        settled_at=timestamp_to_proto(decision.decided_at_us),
        settled_by=decision.transaction.actor,
        transaction_id=format_transaction_id(*decision.transaction.key),
    )
