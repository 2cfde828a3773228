"""Asks a bank for its record of an attempt, so that an operator can resolve the attempt."""

from interbank.v1 import bank_pb2
from nodes.core.heuristic import JUSTIFICATION_MAX, is_valid_justification
from nodes.core.models import AttemptKey
from nodes.gateway.engine import PaymentEngine
from nodes.rpc.errors import NotFound, Unavailable, invalid_fields
from nodes.wire.codec import key_from_proto

OPERATOR_RETRY_AFTER_S = 1.0


async def find_prepared(engine: PaymentEngine, bank: str, key: AttemptKey) -> bank_pb2.BankTransaction:
    """Return a bank's record of an attempt that is in doubt at that bank. Raises `NotFound` or `Unavailable`."""
    if bank not in engine.banks.connections:
        raise NotFound(f"there is no bank {bank[:40]!r}")
    prepared = await read_bank_record(engine, bank, key)
    if prepared is None or prepared.state != bank_pb2.TRANSACTION_STATE_PREPARED:
        raise NotFound(f"this transaction is not in doubt at {bank}")
    return prepared


async def read_bank_record(engine: PaymentEngine, bank: str, key: AttemptKey) -> bank_pb2.BankTransaction | None:
    """Return a bank's record of an attempt, or None if the bank has none. Raises `Unavailable`."""
    try:
        if bank not in engine.banks.connections:
            raise ConnectionError(f"{bank} has never registered")
        response = await engine.banks.connections[bank].get_transactions(key.payment_id)
    except ConnectionError as error:
        message = f"the records of every bank in this payment are required, but {error}"
        raise Unavailable(message, retry_after_s=OPERATOR_RETRY_AFTER_S) from error
    return next((record for record in response.transactions if key_from_proto(record.key) == key), None)


def validate_justification(reason: str) -> None:
    """Raise `InvalidArgument` unless ``reason`` is a valid reason for an action on an in-doubt attempt."""
    if not is_valid_justification(reason):
        raise invalid_fields(("reason", f"must be one line of 1 to {JUSTIFICATION_MAX} characters"))
