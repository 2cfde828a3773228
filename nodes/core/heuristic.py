"""Heuristic decisions, with which an operator resolves an in-doubt attempt without contradicting any record.

A bank that has voted yes waits for the gateway's decision. The gateway can always provide one, unless its database
is older than the bank's because it was restored from a backup or lost (`cluster recover`). In that case, only an
operator can decide the outcome.

The gateway records the operator's *resolution* once in its hash chain, with the operator's name and justification.
It also records the decision that the resolution implies for the transaction, and then answers the banks and the
initiator as usual. If the transaction already has a decision from another epoch, no second decision is added, and
the gateway answers the bank from the resolution itself.

The legs of a payment group are resolved together, with one resolution for each leg.

The term "heuristic decision" comes from X/Open, The XA Specification (1991).
"""

import json
from collections.abc import Mapping
from enum import IntEnum

from msgspec.structs import replace

from interbank.sanitize import escape_unprintable
from nodes.core.kinds import ORDERED_BY_PAYER
from nodes.core.ledger import Entry, Hold, counterparty_bank
from nodes.core.models import (
    BY_OPERATOR,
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
    """An operator's heuristic decision on an attempt.

    ``actor`` is the person who made the decision, and ``reason`` is their justification.
    """

    commit: bool
    actor: str
    reason: str
    at_us: int
    entry: int = 0
    """The number of the gateway's chain entry that covers the resolution, or 0 until the resolution is stored."""

    @property
    def action(self) -> str:
        """The resolution as one line of JSON, which the gateway's hash chain records as an operator action."""
        attempt = self.payment_id.hex(), self.initiator, self.epoch
        return json.dumps(["resolve", *attempt, bool(self.commit), self.actor, self.reason, self.at_us])


class AttemptState(IntEnum):
    """The state of an attempt at a bank. The values match interbank.v1.TransactionState."""

    PREPARED = 1
    COMMITTED = 2
    ABORTED = 3


class Ruling(Record, frozen=True):
    """A ``resolution``, the ``decision`` that it implies, and the attempt's state at each of its ``banks``."""

    resolution: Resolution
    decision: Decision | None
    """None for a leg that the payer's bank has aborted, and so no longer describes."""
    banks: Mapping[str, AttemptState | None]


class InDoubtStatus(Record, frozen=True):
    """What the gateway knows about an in-doubt attempt.

    ``commit`` is None if the gateway cannot tell the bank an outcome. ``hint`` is advice for the command line.
    """

    commit: bool | None
    is_in_flight: bool
    explanation: str
    hint: str = ""


def is_valid_justification(reason: str) -> bool:
    """Return whether ``reason`` is one printable line of 1 to `JUSTIFICATION_MAX` characters."""
    return 0 < len(reason) <= JUSTIFICATION_MAX and escape_unprintable(reason) == reason


def in_doubt_status(
    epoch: int, recorded: Decision | None, resolved: bool | None, *, is_in_flight: bool, gateway_epoch: int
) -> InDoubtStatus:
    """Return the status of an in-doubt attempt that belongs to ``epoch``.

    ``recorded`` is the decision on its transaction, and ``resolved`` is the heuristic decision on the attempt.
    Each is None if it does not exist.
    """
    if recorded is not None and recorded.epoch == epoch:
        explanation = f"the gateway's decision: {recorded.outcome.name.lower()}"
        return InDoubtStatus(recorded.is_committed, False, explanation)
    if resolved is not None:
        return InDoubtStatus(resolved, False, f"resolved by an operator: {'commit' if resolved else 'abort'}")
    if is_in_flight and epoch >= gateway_epoch:
        return InDoubtStatus(None, True, "in flight")
    if epoch > gateway_epoch:
        explanation = f"the gateway has not reached epoch {epoch}, so its database is stale"
        return InDoubtStatus(None, False, explanation, RESOLVE_HINT)
    return InDoubtStatus(False, False, f"aborted: epoch {epoch} ended without a decision on it")


def check_resolution(
    commit: bool,
    status: InDoubtStatus,
    banks: Mapping[str, AttemptState | None],
    recorded: Decision | None = None,
) -> None:
    """Raise `ResolutionError` unless an operator may commit the attempt (or abort it, if ``commit`` is false).

    ``banks`` contains the state of exactly this attempt at each participant. ``recorded`` is the transaction's
    decision from another epoch, if there is one. That decision was reported to the initiator, so it rules out a
    commit unless a bank has already moved the money.
    """
    if status.is_in_flight:
        raise ResolutionError("the transaction is still in flight, so the gateway will decide it")
    if status.commit is not None:
        if status.commit is not commit:
            raise ResolutionError(f"the requested outcome contradicts the record ({status.explanation})")
        raise ResolutionError(
            f"there is nothing to resolve ({status.explanation}); `cluster indoubt retry` makes the bank ask again"
        )
    for bank, state in banks.items():
        if state is (AttemptState.ABORTED if commit else AttemptState.COMMITTED):
            raise ResolutionError(
                f"the requested outcome contradicts the record: {bank} has {state.name.lower()} the transaction"
            )
        if commit and state is None:
            raise ResolutionError(f"the transaction cannot be committed, because {bank} has not voted yes")
    if commit and recorded is not None and AttemptState.COMMITTED not in banks.values():
        outcome = recorded.outcome.name.lower()
        raise ResolutionError(
            f"the requested outcome contradicts the record: the payment was {outcome} in epoch {recorded.epoch}"
        )


def heuristic_decision(resolution: Resolution, holds: Mapping[str, Hold]) -> Decision:
    """Return the decision that a resolution implies. The coordinator assigns its sequence number later.

    ``holds`` maps one or both of the banks to the hold that the bank placed or posted for exactly this attempt.
    """
    transaction = infer_transaction(resolution.key, holds)
    outcome = (Outcome.COMMITTED, Reason.NONE) if resolution.commit else (Outcome.DECLINED, Reason.ABORTED_BY_BANK)
    created_at_us = min(resolution.at_us, *(hold.at_us for hold in holds.values()))
    return Decision(0, resolution.epoch, transaction, *outcome, created_at_us, resolution.at_us)


def infer_transaction(key: IdempotencyKey, records: Mapping[str, Entry | Hold]) -> Transaction:
    """Reconstruct a transaction from its banks' journal entries or holds, which ``records`` lists by bank.

    The memo is set to `LOST_MEMO`, and the other fields that banks do not store keep their defaults. The payee is
    set to `UNKNOWN_USER` if either party cannot be identified because its bank's record is missing.
    """
    bank, first = next(iter(records.items()))
    payment_id, initiator = key
    payer_bank = counterparty_bank(first.debit_account) or bank
    payee_bank = counterparty_bank(first.credit_account) or bank
    payee = _party(records[payee_bank].credit_account) if payee_bank in records else UNKNOWN_USER
    other_initiator = "" if first.kind in ORDERED_BY_PAYER and initiator != BY_OPERATOR else initiator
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
    """Return a transaction as `infer_transaction` would reconstruct it, with only the fields that banks store."""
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
