"""Converts between wire messages and the tuples for transactions, chains, cuts and holds."""

from collections.abc import Iterable

from interbank.v1 import bank_pb2 as pb
from nodes.core.hash_chain import HASH_BYTES, Head
from nodes.core.ledger import Hold
from nodes.core.models import Contradiction, TransactionKey
from nodes.core.settlement import Clearing
from nodes.core.soundness import EPOCH_MAX, Unsound, require_sound_keys


def write_head(head: Head) -> pb.ChainHead:
    """Return a link as a message."""
    return pb.ChainHead(number=head.number, last_sequence=head.last_sequence, hash=head.hash)


def read_head(head: pb.ChainHead) -> Head:
    """Return a link; raises `nodes.core.soundness.Unsound`."""
    if len(head.hash) != HASH_BYTES or max(head.number, head.last_sequence) > EPOCH_MAX:
        raise Unsound(f"head: must have a hash of {HASH_BYTES} bytes, and numbers up to {EPOCH_MAX}")
    return Head(head.number, head.last_sequence, head.hash)


def read_clearing(bank: pb.BankSnapshot | pb.GetTotalsResponse) -> dict[str, Clearing]:
    """Return a bank's clearing totals by currency, as of a cut or now."""
    return {totals.currency: Clearing(totals.paid_in_minor, dict(totals.due_to_minor)) for totals in bank.totals}


def write_key(key: TransactionKey) -> pb.TransactionKey:
    """Return a transaction's key as a message."""
    payment_id, payer, epoch = key
    return pb.TransactionKey(payment_id=payment_id, payer=payer, epoch=epoch)


def read_key(key: pb.TransactionKey) -> TransactionKey:
    """Return a transaction's key."""
    return key.payment_id, key.payer, key.epoch


def read_keys(keys: Iterable[pb.TransactionKey]) -> list[TransactionKey]:
    """Return the keys of transactions; raises `nodes.core.soundness.Unsound`."""
    named = list(map(read_key, keys))
    require_sound_keys(named)
    return named


def write_contradiction(found: Contradiction) -> pb.Contradiction:
    """Return a contradiction as a message."""
    return pb.Contradiction(transaction=write_key(found[:3]), received=found.said, recorded=found.recorded)


def write_hold_record(hold: Hold) -> pb.HoldRecord:
    """Return a hold as a message."""
    return pb.HoldRecord(
        key=write_key(hold[:3]),
        debit_account=hold.debit_account,
        credit_account=hold.credit_account,
        amount_minor=hold.amount_minor,
        currency=hold.currency,
        at_us=hold.at_us,
    )


def read_hold(known: pb.HoldRecord | pb.BankTransaction) -> Hold:
    """Return what a bank has promised or posted."""
    payment_id, payer, epoch = read_key(known.key)
    moved = known.debit_account, known.credit_account, known.amount_minor, known.currency
    return Hold(payment_id, payer, epoch, *moved, known.at_us)
