"""Converts between protobuf messages and the records of `nodes.core`, for messages that only a bank uses."""

from interbank.v1 import bank_pb2 as pb
from interbank.v1 import payment_pb2
from nodes.bank.batch import LedgerSnapshot
from nodes.core.authorization import PayerAuthorization
from nodes.core.ledger import Entry, Hold
from nodes.core.models import DecisionMessage, Outcome, Prepare, make_all
from nodes.core.validation import ProtocolError, validate_keys
from nodes.wire.codec import columns_from_proto, head_to_proto, key_to_proto


def prepares_from_proto(request: pb.TransactRequest) -> list[Prepare]:
    """Decode the prepares of a request, which all have its epoch. Raises `ProtocolError`."""
    columns = request.prepares
    # Each column is copied to a list, because protobuf creates a new object on every access.
    payment_ids, tokens, token_indexes = columns.payment_ids[:], columns.tokens[:], columns.token_indexes[:]
    if token_indexes and max(token_indexes) >= len(tokens):
        raise ProtocolError("token_indexes: must each refer to a token in the message")
    try:
        return make_all(
            Prepare,
            payment_ids,
            columns.payers[:],
            [request.epoch] * len(payment_ids),
            columns.payer_banks[:],
            columns.payees[:],
            columns.payee_banks[:],
            columns.amounts_minor[:],
            columns.currencies[:],
            make_all(
                PayerAuthorization,
                map(tokens.__getitem__, token_indexes),
                columns.fingerprints,
                columns.accepted_at_us,
            ),
        )
    except ValueError as error:
        raise ProtocolError("the columns of Prepares differ in length") from error


def decisions_from_proto(message: pb.Decisions) -> list[DecisionMessage]:
    """Decode and validate decisions. Raises `ProtocolError`."""
    decisions = make_all(DecisionMessage, *columns_from_proto(message))
    validate_keys(decisions)
    return decisions


def snapshot_to_proto(snapshot: LedgerSnapshot, bank: str) -> pb.BankSnapshot:
    """Encode the state of the ledger of ``bank`` at a barrier."""
    totals = [
        pb.SnapshotTotals(currency=currency, paid_in_minor=clearing.paid_in, due_to_minor=clearing.due_to)
        for currency, clearing in sorted(snapshot.clearing.items())
    ]
    return pb.BankSnapshot(
        number=snapshot.number,
        bank=bank,
        head=head_to_proto(snapshot.head),
        totals=totals,
        in_doubt=snapshot.in_doubt,
    )


def transaction_to_proto(record: Hold | Entry) -> pb.BankTransaction:
    """Encode a hold as a prepared transaction, or a journal entry as a committed or aborted one."""
    message = pb.BankTransaction(
        key=key_to_proto(record[:3]),
        state=pb.TRANSACTION_STATE_PREPARED,
        at_us=record.at_us,
        debit_account=record.debit_account,
        credit_account=record.credit_account,
        amount_minor=record.amount_minor,
        currency=record.currency,
    )
    if isinstance(record, Entry):
        is_committed = record.outcome is Outcome.COMMITTED
        message.state = pb.TRANSACTION_STATE_COMMITTED if is_committed else pb.TRANSACTION_STATE_ABORTED
        message.reason = payment_pb2.DeclineReason.ValueType(record.reason)
    return message
