"""Validates the rows of a batch of deposits or withdrawals."""

from uuid import UUID

from interbank.v1.account_pb2 import ChangeAccountRequest
from interbank.v1.payment_pb2 import TransactionKind
from nodes.core.funding import Row
from nodes.core.models import Kind, Transaction
from nodes.gateway.codecs.operator import parse_change

_PLACEHOLDER_ID = str(UUID(int=1))


def parse_row(kind: Kind, row: Row, currency: str, actor: str) -> Transaction:
    """Return a row's transaction, whose payment ID the caller must replace. Raises `InvalidArgument`."""
    return parse_change(
        ChangeAccountRequest(
            payment_id=_PLACEHOLDER_ID,
            kind=TransactionKind.ValueType(kind),
            account=row.account,
            amount_minor=row.amount_minor,
            currency=currency,
            actor=actor,
            memo=row.reason,
        )
    )
