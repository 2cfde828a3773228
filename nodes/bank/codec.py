"""Converts between protobuf messages and the tuples of the rules; reads each field only once."""

from interbank.v1 import bank_pb2 as pb
from nodes.bank.batch import LedgerSnapshot
from nodes.core.authorization import PayerAuthorization
from nodes.core.ledger import Entry, Hold
from nodes.core.models import DecisionMessage, Outcome, Prepare, Reason, make_all
from nodes.core.validation import ProtocolError, validate_keys
from nodes.wire.codec import columns_from_proto, head_to_proto, key_to_proto


def prepares_from_proto(request: pb.TransactRequest) -> list[Prepare]:
    """Return the prepares of a message, which all have its epoch. `nodes.bank.authorization` authorizes them.

    Raises `ProtocolError` if a token is missing, and ValueError if the columns differ in length.
    """
    columns = request.prepares
    # Copy each column to a list, because protobuf creates a new object on every access.
    tokens, token_indexes = columns.tokens[:], columns.token_indexes[:]
    if token_indexes and max(token_indexes) >= len(tokens):
        raise ProtocolError("token_indexes: must each refer to a token in the message")
    authorizations = make_all(
        PayerAuthorization, map(tokens.__getitem__, token_indexes), columns.fingerprints, columns.accepted_at_us
    )
    ids = columns.payment_ids[:]
    return make_all(
        Prepare,
        ids,
        columns.payers[:],
        [request.epoch] * len(ids),
        columns.payer_banks[:],
        columns.payees[:],
        columns.payee_banks[:],
        columns.amounts_minor[:],
        columns.currencies[:],
        authorizations,
    )


def decisions_from_proto(decides: pb.Decisions) -> list[DecisionMessage]:
    """Return the decisions of a message; raises `nodes.core.validation.ProtocolError`."""
    read = make_all(DecisionMessage, *columns_from_proto(decides))
    validate_keys(read)
    return read


def snapshot_to_proto(cut: LedgerSnapshot, bank: str) -> pb.BankSnapshot:
    """Write the state of the books of ``bank``."""
    totals = [
        pb.SnapshotTotals(currency=currency, paid_in_minor=clearing.paid_in, due_to_minor=clearing.due_to)
        for currency, clearing in sorted(cut.clearing.items())
    ]
    return pb.BankSnapshot(
        number=cut.number, bank=bank, head=head_to_proto(cut.head), totals=totals, in_doubt=cut.in_doubt
    )


def write_hold(hold: Hold) -> pb.BankTransaction:
    """Write a transaction in doubt."""
    return _write_transaction(hold, pb.TRANSACTION_STATE_PREPARED)


def write_entry(entry: Entry) -> pb.BankTransaction:
    """Write how a transaction ended here."""
    is_committed = entry.outcome is Outcome.COMMITTED
    state = pb.TRANSACTION_STATE_COMMITTED if is_committed else pb.TRANSACTION_STATE_ABORTED
    shown = _write_transaction(entry, state)
    shown.reason = Reason(entry.reason).value  # type: ignore[assignment]
    return shown


def _write_transaction(known: Hold | Entry, state: pb.TransactionState.ValueType) -> pb.BankTransaction:
    return pb.BankTransaction(
        key=key_to_proto(known[:3]),
        state=state,
        at_us=known.at_us,
        debit_account=known.debit_account,
        credit_account=known.credit_account,
        amount_minor=known.amount_minor,
        currency=known.currency,
    )
