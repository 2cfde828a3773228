"""Heuristic decisions: an operator resolves an in-doubt attempt, without contradicting any record.

A bank that voted yes waits for the gateway. The gateway can always answer, unless its database is older
than the bank's because it was restored from a backup or lost (`nodes.recovery`). Then only an operator can
decide. The gateway records the *resolution* once in its hash chain, with its author and justification,
together with the decision that it implies for the transaction. Banks and the initiator are then answered as
usual. If the transaction already has a decision from another epoch, none is added, and the bank is
answered from the resolution itself.

Source: X/Open, The XA Specification (1991), for the term.
"""

import json
from collections.abc import Mapping
from enum import IntEnum

from msgspec.structs import replace

from interbank.sanitize import escape_unprintable
from nodes.core.kinds import ORDERED_BY_PAYER
from nodes.core.ledger import Entry, Hold, counterparty_bank
from nodes.core.models import (
    LOST_MEMO,
    THE_BANK,
    UNKNOWN_USER,
    AttemptRecord,
    Decision,
    IdempotencyKey,
    Outcome,
    Reason,
    Record,
    Transaction,
)

JUSTIFICATION_MAX = 200
"""The maximum length of an operator's justification, in characters."""

RESOLVE_HINT = "resolve it with `cluster indoubt resolve`"


class ResolutionError(Exception):
    """The attempt cannot be resolved as requested. The message gives the reason."""


class Resolution(AttemptRecord, frozen=True):
    """An operator's heuristic decision on an attempt, with the ``actor`` who made it and the ``reason``."""

    commit: bool
    actor: str
    reason: str
    at_us: int
    entry: int = 0
    """The number of the entry of the gateway's hash chain that covers it, once it is stored."""

    @property
    def action(self) -> str:
        """The operator action that the gateway's hash chain covers, as one line of JSON."""
        attempt = self.payment_id.hex(), self.initiator, self.epoch
        return json.dumps(["resolve", *attempt, bool(self.commit), self.actor, self.reason, self.at_us])


class AttemptState(IntEnum):
    """The state of an attempt at a bank. The values are those of interbank.v1.TransactionState."""

    PREPARED = 1
    COMMITTED = 2
    ABORTED = 3


class InDoubtStatus(Record, frozen=True):
    """What the gateway knows about an in-doubt attempt. ``commit`` is None if it has no decision to give."""

    commit: bool | None
    is_in_flight: bool
    explanation: str


def is_valid_justification(reason: str) -> bool:
    """Return whether ``reason`` is one printable line of 1 to `JUSTIFICATION_MAX` characters."""
    return 0 < len(reason) <= JUSTIFICATION_MAX and escape_unprintable(reason) == reason


def in_doubt_status(
    epoch: int, recorded: Decision | None, resolved: bool | None, *, is_in_flight: bool, gateway_epoch: int
) -> InDoubtStatus:
    """Return the status of an attempt of ``epoch``, given its transaction's decision and its own resolution."""
    if recorded is not None and recorded.epoch == epoch:
        explanation = f"the gateway's decision: {recorded.outcome.name.lower()}"
        return InDoubtStatus(recorded.is_committed, False, explanation)
    if resolved is not None:
        return InDoubtStatus(resolved, False, f"resolved by an operator: {'commit' if resolved else 'abort'}")
    if is_in_flight and epoch >= gateway_epoch:
        return InDoubtStatus(None, True, "in flight")
    if epoch > gateway_epoch:
        explanation = f"the gateway has not reached epoch {epoch}, so its database is stale; {RESOLVE_HINT}"
        return InDoubtStatus(None, False, explanation)
    return InDoubtStatus(False, False, f"aborted: epoch {epoch} ended without a decision on it")


def check_resolution(
    commit: bool,
    status: InDoubtStatus,
    banks: Mapping[str, AttemptState | None],
    recorded: Decision | None = None,
) -> None:
    """Raise `ResolutionError` unless the attempt may be committed, or aborted, by an operator.

    ``banks`` holds the state of exactly this attempt at each participant. A decision ``recorded`` in
    another epoch was reported to the initiator, so it forbids a commit unless money has already moved.
    """
    if status.is_in_flight:
        raise ResolutionError("it is in flight: the gateway will decide it")
    if status.commit is not None:
        if status.commit is not commit:
            raise ResolutionError(f"that contradicts the record ({status.explanation})")
        raise ResolutionError(
            f"there is nothing to resolve ({status.explanation}); `cluster indoubt retry` makes the bank ask again"
        )
    for bank, state in banks.items():
        if state is (AttemptState.ABORTED if commit else AttemptState.COMMITTED):
            raise ResolutionError(f"that contradicts the record: {bank} has {state.name.lower()} it")
        if commit and state is None:
            raise ResolutionError(f"{bank} has not voted yes: it cannot be committed there")
    if commit and recorded is not None and AttemptState.COMMITTED not in banks.values():
        outcome = recorded.outcome.name.lower()
        raise ResolutionError(f"that contradicts the record: the payment was {outcome} in epoch {recorded.epoch}")


def heuristic_decision(resolution: Resolution, holds: Mapping[str, Hold]) -> Decision:
    """Return the decision that a resolution implies. The coordinator assigns its sequence.

    ``holds`` has what one or both banks have held or posted for exactly that attempt, by bank.
    """
    transaction = infer_transaction(resolution.key, holds)
    outcome = (Outcome.COMMITTED, Reason.NONE) if resolution.commit else (Outcome.DECLINED, Reason.ABORTED_BY_BANK)
    created_at_us = min(resolution.at_us, *(hold.at_us for hold in holds.values()))
    return Decision(0, resolution.epoch, transaction, *outcome, created_at_us, resolution.at_us)


def infer_transaction(key: IdempotencyKey, records: Mapping[str, Entry | Hold]) -> Transaction:
    """Reconstruct a transaction from its banks' records, by bank.

    The memo is `LOST_MEMO`, and other fields that banks do not store have their defaults. The payee
    is `UNKNOWN_USER` if a party cannot be named for lack of its bank's record.
    """
    bank, first = next(iter(records.items()))
    payment_id, initiator = key
    payer_bank = counterparty_bank(first.debit_account) or bank
    payee_bank = counterparty_bank(first.credit_account) or bank
    payee = _party(records[payee_bank].credit_account) if payee_bank in records else UNKNOWN_USER
    other_initiator = "" if first.kind in ORDERED_BY_PAYER else initiator
    if not other_initiator:
        payer = initiator
    elif payer_bank in records:
        payer = _party(records[payer_bank].debit_account)
    else:
        payer = payee = UNKNOWN_USER
    amount = first.amount_minor, first.currency
    return replace(
        Transaction(
            payment_id, payer, payer_bank, payee, payee_bank, *amount, LOST_MEMO, first.kind, first.reference
        ),
        other_initiator=other_initiator,
        expires_at_us=first.expires_at_us,
        released_minor=first.released_minor,
        mandate=first.mandate,
        mandate_terms=first.mandate_terms,
    )


def _party(account: str) -> str:
    return THE_BANK if account.startswith("@") else account


def as_inferred(transaction: Transaction) -> Transaction:
    """Return what `infer_transaction` restores of a transaction: the fields that its banks store."""
    amount = transaction.amount_minor, transaction.currency
    accounts = transaction.payer, transaction.payer_bank, transaction.payee, transaction.payee_bank
    return replace(
        Transaction(
            transaction.payment_id, *accounts, *amount, LOST_MEMO, transaction.kind, transaction.reference
        ),
        other_initiator=transaction.other_initiator,
        expires_at_us=transaction.expires_at_us,
        released_minor=transaction.released_minor,
        mandate=transaction.mandate,
        mandate_terms=transaction.mandate_terms,
    )
