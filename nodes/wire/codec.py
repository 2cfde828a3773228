"""Converts between the records of `nodes.core` and the protobuf messages that the gateway and a bank exchange.

Prepare requests, votes and decisions are encoded in columns, with one repeated field for each attribute. This
costs a fifth as much as encoding each item as a separate message.

The wire format has its own names for some terms. A ``TransactionKey`` on the wire corresponds to an `AttemptKey`,
and its ``payer`` field contains the initiator.
"""

from collections.abc import Iterable, Sequence
from itertools import repeat
from typing import Any

from google.protobuf.timestamp_pb2 import Timestamp
from msgspec.structs import replace

from interbank.v1 import bank_pb2 as pb
from interbank.v1 import checkout_pb2, payment_pb2
from nodes.core.history.hash_chain import HASH_BYTES, ChainHead
from nodes.core.history.records import REBUILD_ORDERED
from nodes.core.ledger import Entry, Hold
from nodes.core.models import (
    AttemptKey,
    AttemptRecord,
    Consent,
    Contradiction,
    DecisionMessage,
    IdempotencyKey,
    Kind,
    MandateTerms,
    Outcome,
    Period,
    Prepare,
    Reason,
    Transaction,
    Vote,
    VoteKind,
)
from nodes.core.settlement import Clearing
from nodes.core.validation import EPOCH_MAX, ProtocolError, validate_keys

EPOCH_KEY = "x-epoch"
"""The metadata in which the gateway states its epoch when it opens a Transact stream."""

_PAYMENT = Kind.PAYMENT
# A dict finds an enum member ten times as fast as a call of the enum.
_KINDS = {kind.value: kind for kind in Kind}
_VOTE_KINDS = {kind.value: kind for kind in VoteKind}
_REASONS = {reason.value: reason for reason in Reason}
_NO_CONSENT = Consent("", 0, 0)


# -- two-phase commit -----------------------------------------------------------


def prepares_to_proto(prepares: Sequence[Prepare]) -> pb.Prepares:
    """Encode prepare requests, without their epoch and memo.

    A missing consent is encoded as an empty consent, which banks reject.
    """
    transactions = [prepare.transaction for prepare in prepares]
    consents = [prepare.consent or _NO_CONSENT for prepare in prepares]
    token_indexes = {token: index for index, token in enumerate({each.token: None for each in consents})}
    kinds: list[Any] = [each.kind for each in transactions]
    return pb.Prepares(
        payment_ids=[each.payment_id for each in transactions],
        payers=[each.payer for each in transactions],
        payer_banks=[each.payer_bank for each in transactions],
        payees=[each.payee for each in transactions],
        payee_banks=[each.payee_bank for each in transactions],
        amounts_minor=[each.amount_minor for each in transactions],
        currencies=[each.currency for each in transactions],
        kinds=kinds,
        terms={
            index: _terms_to_proto(each)
            for index, each in enumerate(transactions)
            if each.kind is not _PAYMENT or each.reference
        },
        tokens=token_indexes.keys(),
        token_indexes=[token_indexes[each.token] for each in consents],
        fingerprints=[each.fingerprint for each in consents],
        accepted_at_us=[each.accepted_at_us for each in consents],
    )


def prepares_from_proto(message: pb.Prepares, epoch: int) -> list[Prepare]:
    """Decode prepare requests. Raises `ProtocolError` if the message is malformed.

    The caller must then check the result with `nodes.core.validation.validate_prepares`.
    """
    ids, payers, payer_banks, payees, payee_banks, amounts, currencies, kinds, indexes, fingerprints, times = (
        _columns(
            message.payment_ids,
            message.payers,
            message.payer_banks,
            message.payees,
            message.payee_banks,
            message.amounts_minor,
            message.currencies,
            message.kinds,
            message.token_indexes,
            message.fingerprints,
            message.accepted_at_us,
        )
    )
    tokens = message.tokens[:]
    if indexes and max(indexes) >= len(tokens):
        raise ProtocolError("token_indexes: must each refer to a token in the message")
    if not _KINDS.keys() >= set(kinds):
        raise ProtocolError("kinds: must each be a known kind of transaction")
    accounts = payers, payer_banks, payees, payee_banks
    transactions = list(
        map(Transaction, ids, *accounts, amounts, currencies, repeat(""), map(_KINDS.__getitem__, kinds))
    )
    for index, terms in message.terms.items():
        if index >= len(transactions):
            raise ProtocolError("terms: must each belong to a request in the message")
        transactions[index] = _with_terms(transactions[index], terms)
    consents = map(Consent, map(tokens.__getitem__, indexes), fingerprints, times, strict=False)
    return list(map(Prepare, transactions, repeat(epoch), consents))


def _terms_to_proto(transaction: Transaction) -> pb.Terms:
    return pb.Terms(
        reference=reference_to_proto(transaction.reference) if transaction.reference else None,
        initiator=transaction.other_initiator,
        expires_at_us=transaction.expires_at_us,
        released_minor=transaction.released_minor,
        is_remainder=transaction.is_remainder,
        mandate=reference_to_proto(transaction.mandate) if transaction.mandate else None,
        mandate_terms=mandate_terms_to_proto(transaction.mandate_terms),
    )


def _with_terms(transaction: Transaction, terms: pb.Terms) -> Transaction:
    return replace(
        transaction,
        reference=_reference_from_proto(terms),
        other_initiator=terms.initiator,
        expires_at_us=terms.expires_at_us,
        released_minor=terms.released_minor,
        is_remainder=terms.is_remainder,
        mandate=_mandate_from_proto(terms),
        mandate_terms=_optional_terms_from_proto(terms),
    )


def _reference_from_proto(message: pb.Terms | pb.BankTransaction) -> IdempotencyKey | None:
    return (message.reference.payment_id, message.reference.payer) if message.HasField("reference") else None


def _mandate_from_proto(message: pb.Terms | pb.BankTransaction) -> IdempotencyKey | None:
    return (message.mandate.payment_id, message.mandate.payer) if message.HasField("mandate") else None


def _optional_terms_from_proto(message: pb.Terms | pb.BankTransaction) -> MandateTerms | None:
    return mandate_terms_from_proto(message.mandate_terms) if message.HasField("mandate_terms") else None


def mandate_terms_to_proto(terms: MandateTerms | None) -> checkout_pb2.MandateTerms | None:
    """Encode the terms of a mandate. Return None if ``terms`` is None."""
    if terms is None:
        return None
    return checkout_pb2.MandateTerms(
        per_charge_minor=terms.per_charge_minor,
        per_period_minor=terms.per_period_minor,
        period=checkout_pb2.Period.ValueType(terms.period),
        time_zone=terms.time_zone,
        ends_at=timestamp_to_proto(terms.ends_at_us) if terms.ends_at_us else None,
        starts_at=timestamp_to_proto(terms.starts_at_us) if terms.starts_at_us else None,
    )


def mandate_terms_from_proto(message: checkout_pb2.MandateTerms) -> MandateTerms:
    """Decode the terms of a mandate. Raises `ProtocolError` if the period is unknown.

    The caller must then check the result with `nodes.core.mandates.are_valid_terms`.
    """
    if message.period not in list[int](Period):
        raise ProtocolError("period: must be a known period")
    return MandateTerms(
        message.per_charge_minor,
        message.per_period_minor,
        Period(message.period),
        message.time_zone,
        message.ends_at.seconds * 1_000_000 + message.ends_at.nanos // 1000,
        message.starts_at.seconds * 1_000_000 + message.starts_at.nanos // 1000,
    )


def votes_to_proto(votes: Sequence[Vote]) -> pb.Votes:
    """Encode votes."""
    kinds: list[Any] = [vote.kind for vote in votes]
    reasons: list[Any] = [vote.reason for vote in votes]
    return pb.Votes(
        payment_ids=[vote.payment_id for vote in votes],
        payers=[vote.initiator for vote in votes],
        epochs=[vote.epoch for vote in votes],
        kinds=kinds,
        reasons=reasons,
    )


def votes_from_proto(message: pb.Votes) -> list[Vote]:
    """Decode votes. A vote of an unknown kind counts as a no vote. Raises `ProtocolError`."""
    ids, initiators, epochs, kinds, reasons = _columns(
        message.payment_ids, message.payers, message.epochs, message.kinds, message.reasons
    )
    known_kinds = map(_VOTE_KINDS.get, kinds, repeat(VoteKind.NO))
    known_reasons = map(_REASONS.get, reasons, repeat(Reason.ABORTED_BY_BANK))
    return list(map(Vote, ids, initiators, epochs, known_kinds, known_reasons, strict=False))


def decisions_to_proto(decisions: Sequence[DecisionMessage]) -> pb.Decisions:
    """Encode decisions."""
    return pb.Decisions(
        payment_ids=[decision.payment_id for decision in decisions],
        payers=[decision.initiator for decision in decisions],
        epochs=[decision.epoch for decision in decisions],
        commits=[decision.commit for decision in decisions],
    )


def decisions_from_proto(message: pb.Decisions) -> list[DecisionMessage]:
    """Decode and validate decisions. Raises `ProtocolError`."""
    decisions = list(
        map(
            DecisionMessage,
            *_columns(message.payment_ids, message.payers, message.epochs, message.commits),
            strict=False,
        )
    )
    validate_keys(decisions)
    return decisions


def _columns(*columns: Sequence[Any]) -> list[Sequence[Any]]:
    """Copy repeated fields, because protobuf creates a new object on every access. They must be equally long."""
    if len(set(map(len, columns))) > 1:
        raise ProtocolError("the columns of a message differ in length")
    return [column[:] for column in columns]


# -- single records -------------------------------------------------------------


def head_to_proto(head: ChainHead) -> pb.ChainHead:
    """Encode a chain head."""
    return pb.ChainHead(number=head.number, last_sequence=head.last_sequence, hash=head.hash, version=head.version)


def head_from_proto(head: pb.ChainHead) -> ChainHead:
    """Decode and validate a chain head; raises `ProtocolError`."""
    if len(head.hash) != HASH_BYTES or max(head.number, head.last_sequence) > EPOCH_MAX:
        raise ProtocolError(f"head: must have a hash of {HASH_BYTES} bytes, and numbers up to {EPOCH_MAX}")
    if head.hash == REBUILD_ORDERED.hash:  # Otherwise, a bank could order its own rebuild and readmission.
        raise ProtocolError("head: has a reserved hash")
    return ChainHead(head.number, head.last_sequence, head.hash, head.version)


def key_to_proto(record: AttemptRecord) -> pb.TransactionKey:
    """Encode the attempt key of a record."""
    return pb.TransactionKey(payment_id=record.payment_id, payer=record.initiator, epoch=record.epoch)


def key_from_proto(key: pb.TransactionKey) -> AttemptKey:
    """Decode an attempt key without validating it."""
    return AttemptKey(key.payment_id, key.payer, key.epoch)


def keys_from_proto(keys: Iterable[pb.TransactionKey]) -> list[AttemptKey]:
    """Decode and validate attempt keys; raises `ProtocolError`."""
    decoded = list(map(key_from_proto, keys))
    validate_keys(decoded)
    return decoded


def attempt_to_proto(record: Hold | Entry) -> pb.BankTransaction:
    """Encode a hold as a prepared attempt, or a journal entry as a committed or aborted one."""
    message = pb.BankTransaction(
        key=key_to_proto(record),
        state=pb.TRANSACTION_STATE_PREPARED,
        at_us=record.at_us,
        held_at_us=record.at_us,
        debit_account=record.debit_account,
        credit_account=record.credit_account,
        amount_minor=record.amount_minor,
        currency=record.currency,
        kind=payment_pb2.TransactionKind.ValueType(record.kind),
        expires_at_us=record.expires_at_us,
        released_minor=record.released_minor,
        reference=reference_to_proto(record.reference) if record.reference else None,
        mandate=reference_to_proto(record.mandate) if record.mandate else None,
        mandate_terms=mandate_terms_to_proto(record.mandate_terms),
    )
    if isinstance(record, Entry):
        is_committed = record.outcome is Outcome.COMMITTED
        message.state = pb.TRANSACTION_STATE_COMMITTED if is_committed else pb.TRANSACTION_STATE_ABORTED
        message.reason = payment_pb2.DeclineReason.ValueType(record.reason)
        message.held_at_us = record.held_at_us
    return message


def hold_from_proto(message: pb.BankTransaction) -> Hold:
    """Decode the hold of a prepared or committed attempt. Raises `ProtocolError` if its kind is unknown."""
    if message.kind not in _KINDS:
        raise ProtocolError("kind: must be a known kind of transaction")
    return Hold(
        payment_id=message.key.payment_id,
        initiator=message.key.payer,
        epoch=message.key.epoch,
        debit_account=message.debit_account,
        credit_account=message.credit_account,
        amount_minor=message.amount_minor,
        currency=message.currency,
        at_us=message.held_at_us,
        kind=_KINDS[message.kind],
        reference=_reference_from_proto(message),
        expires_at_us=message.expires_at_us,
        released_minor=message.released_minor,
        mandate=_mandate_from_proto(message),
        mandate_terms=_optional_terms_from_proto(message),
    )


def reference_to_proto(reference: IdempotencyKey) -> pb.PaymentKey:
    """Encode the idempotency key of the transaction that a follow-on refers to."""
    payment_id, initiator = reference
    return pb.PaymentKey(payment_id=payment_id, payer=initiator)


def contradiction_to_proto(contradiction: Contradiction) -> pb.Contradiction:
    """Encode a contradiction."""
    return pb.Contradiction(
        transaction=key_to_proto(contradiction),
        received=contradiction.received,
        recorded=contradiction.recorded,
    )


def clearing_from_proto(bank: pb.BankSnapshot | pb.GetTotalsResponse) -> dict[str, Clearing]:
    """Decode a bank's clearing positions, by currency."""
    return {totals.currency: Clearing(totals.paid_in_minor, dict(totals.due_to_minor)) for totals in bank.totals}


def positions_from_proto(banks: Iterable[pb.BankSnapshot]) -> dict[str, dict[str, Clearing]]:
    """Decode the clearing accounts of a snapshot, by bank and currency."""
    return {bank.bank: clearing_from_proto(bank) for bank in banks}


def timestamp_to_proto(at_us: int) -> Timestamp:
    """Encode a Unix time in microseconds."""
    return Timestamp(seconds=at_us // 1_000_000, nanos=at_us % 1_000_000 * 1000)
