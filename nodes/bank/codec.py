"""Converts between protobuf messages and the tuples of the rules; reads each field only once."""

from collections.abc import Callable, Iterable

from interbank.v1 import bank_pb2 as pb
from nodes.bank.batch import Cut
from nodes.core.authorization import Fields, Grant, is_rightful
from nodes.core.ledger import Entry, Hold
from nodes.core.models import Decide, Outcome, Prepare, Reason, make_all
from nodes.core.soundness import Unsound, require_sound_keys
from nodes.wire.codec import columns_from_proto, head_to_proto, key_to_proto


def prepares_from_proto(request: pb.TransactRequest, find_grant: Callable[[str], Grant | None]) -> list[Prepare]:
    """Return the prepares of a message, each with whether it is rightful; all have the message's epoch.

    ``find_grant`` returns the content of a login. Raises `nodes.core.soundness.Unsound` if a login is missing, and
    ValueError if the columns differ in length.
    """
    said = request.prepares
    # Copied to lists, since protobuf creates each value anew on every access.
    ids, payers, payer_banks = said.payment_ids[:], said.payers[:], said.payer_banks[:]
    others = said.payees[:], said.payee_banks[:], said.amounts_minor[:], said.currencies[:]
    judged = [None] * len(ids), _judge(said, zip(ids, payers, payer_banks, *others, strict=True), find_grant)
    return make_all(Prepare, ids, payers, [request.epoch] * len(ids), payer_banks, *others, *judged)


def _judge(said: pb.Prepares, fields: Iterable[Fields], find_grant: Callable[[str], Grant | None]) -> list[bool]:
    """Tell for each payment, given by its fields, whether its payer ordered it."""
    grants = list(map(find_grant, said.tokens))
    if said.token_indexes and max(said.token_indexes) >= len(grants):
        raise Unsound("token_indexes: must each refer to a login in the message")
    noted = zip(said.fingerprints, said.accepted_at_us, said.token_indexes, strict=True)
    return [
        is_rightful(each, fingerprint, accepted_at_us, grants[number])
        for each, (fingerprint, accepted_at_us, number) in zip(fields, noted, strict=True)
    ]


def decisions_from_proto(decides: pb.Decisions) -> list[Decide]:
    """Return the decisions of a message; raises `nodes.core.soundness.Unsound`."""
    read = make_all(Decide, *columns_from_proto(decides))
    require_sound_keys(read)
    return read


def snapshot_to_proto(cut: Cut, bank: str) -> pb.BankSnapshot:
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
