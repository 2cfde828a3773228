"""Validates operators' requests about settlement windows."""

from interbank.names import is_user_name
from interbank.sanitize import validate_memo
from interbank.v1 import settlement_pb2
from nodes.rpc.errors import invalid_fields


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
