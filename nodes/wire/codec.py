"""Converts between protobuf messages and the records that several nodes exchange."""

from collections.abc import Iterable, Sequence
from functools import cache
from typing import Any, TypeVar

from google.protobuf.descriptor import Descriptor
from google.protobuf.message import Message

from interbank.v1 import bank_pb2 as pb
from nodes.core.hash_chain import HASH_BYTES, ChainHead
from nodes.core.ledger import Hold
from nodes.core.models import Contradiction, TransactionKey
from nodes.core.settlement import Clearing
from nodes.core.validation import EPOCH_MAX, ProtocolError, validate_keys

ColumnMessage = TypeVar("ColumnMessage", bound=Message)


def rows_to_proto(message_type: type[ColumnMessage], rows: Sequence[tuple[Any, ...]]) -> ColumnMessage:
    """Encode rows as a message that has one repeated field per column, in the same order.

    Encoding and decoding such a message costs a fifth as much as one message per row.
    """
    if not rows:
        return message_type()
    columns = zip(*rows, strict=True)
    return message_type(**dict(zip(_field_names(message_type.DESCRIPTOR), columns, strict=True)))


def columns_from_proto(message: Message) -> list[list[Any]]:
    """Return the columns of a message; raises `ProtocolError`, before copying any, if their lengths differ."""
    columns = [getattr(message, name) for name in _field_names(message.DESCRIPTOR)]
    if len(set(map(len, columns))) > 1:
        raise ProtocolError(f"the columns of {message.DESCRIPTOR.name} differ in length")
    return [column[:] for column in columns]


@cache
def _field_names(message: Descriptor) -> list[str]:
    return [field.name for field in message.fields]


def head_to_proto(head: ChainHead) -> pb.ChainHead:
    """Encode a chain head."""
    return pb.ChainHead(number=head.number, last_sequence=head.last_sequence, hash=head.hash)


def head_from_proto(head: pb.ChainHead) -> ChainHead:
    """Decode and validate a chain head; raises `ProtocolError`."""
    if len(head.hash) != HASH_BYTES or max(head.number, head.last_sequence) > EPOCH_MAX:
        raise ProtocolError(f"head: must have a hash of {HASH_BYTES} bytes, and numbers up to {EPOCH_MAX}")
    return ChainHead(head.number, head.last_sequence, head.hash)


def key_to_proto(key: TransactionKey) -> pb.TransactionKey:
    """Encode a transaction key."""
    payment_id, payer, epoch = key
    return pb.TransactionKey(payment_id=payment_id, payer=payer, epoch=epoch)


def key_from_proto(key: pb.TransactionKey) -> TransactionKey:
    """Decode a transaction key without validating it."""
    return key.payment_id, key.payer, key.epoch


def keys_from_proto(keys: Iterable[pb.TransactionKey]) -> list[TransactionKey]:
    """Decode and validate transaction keys; raises `ProtocolError`."""
    decoded = list(map(key_from_proto, keys))
    validate_keys(decoded)
    return decoded


def hold_to_proto(hold: Hold) -> pb.HoldRecord:
    """Encode a hold."""
    return pb.HoldRecord(
        key=key_to_proto(hold[:3]),
        debit_account=hold.debit_account,
        credit_account=hold.credit_account,
        amount_minor=hold.amount_minor,
        currency=hold.currency,
        at_us=hold.at_us,
    )


def hold_from_proto(record: pb.HoldRecord | pb.BankTransaction) -> Hold:
    """Decode the accounts and the amount of a prepared or committed transaction."""
    payment_id, payer, epoch = key_from_proto(record.key)
    transfer = record.debit_account, record.credit_account, record.amount_minor, record.currency
    return Hold(payment_id, payer, epoch, *transfer, record.at_us)


def contradiction_to_proto(contradiction: Contradiction) -> pb.Contradiction:
    """Encode a contradiction."""
    return pb.Contradiction(
        transaction=key_to_proto(contradiction[:3]),
        received=contradiction.received,
        recorded=contradiction.recorded,
    )


def clearing_from_proto(bank: pb.BankSnapshot | pb.GetTotalsResponse) -> dict[str, Clearing]:
    """Decode a bank's clearing positions, by currency."""
    return {totals.currency: Clearing(totals.paid_in_minor, dict(totals.due_to_minor)) for totals in bank.totals}
