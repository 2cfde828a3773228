"""What an operator may do about a transaction in doubt: nothing that contradicts the evidence.

A bank that voted yes waits for the gateway. The gateway has an answer in all cases but one: its records
are older than the bank's, because they were restored from a copy (the transaction's epoch has not begun
there) or lost (`nodes.recovery.rebuilding`). Then only people can tell. The gateway records their
resolution once in its hash chain, with who gave it and why, and with it the decision that it implies
for the payment. From then on banks and the payer are answered as for any other payment. If the payment
has another decision already, none is added, and the bank is answered with the resolution itself.
"""

import json
from collections.abc import Mapping
from enum import IntEnum
from typing import NamedTuple

from nodes.core.models import Decision, TransactionKey

WHY_MAX = 200
HOW = "`cluster indoubt resolve` settles it"


def is_reason(why: str) -> bool:
    """Tell whether ``why`` may be recorded: one line, not too long."""
    return 0 < len(why) <= WHY_MAX and why.isprintable()


class Resolution(NamedTuple):
    """An operator's decision on a transaction: ``who`` made it and ``why``."""

    payment_id: bytes
    payer: str
    epoch: int
    commit: bool
    who: str
    why: str
    at_us: int

    @property
    def transaction(self) -> TransactionKey:
        """The transaction that it settles."""
        return self.payment_id, self.payer, self.epoch

    @property
    def act(self) -> str:
        """The text that the gateway's chain covers."""
        return json.dumps(["resolve", self.payment_id.hex(), *self[1:3], bool(self.commit), *self[4:]])


class State(IntEnum):
    """The state of a transaction at a bank; the values are those of interbank.v1.TransactionState."""

    PREPARED = 1
    COMMITTED = 2
    ABORTED = 3


class Judgment(NamedTuple):
    """What the gateway knows about a transaction: ``commit`` is its answer, None if it has none."""

    commit: bool | None
    is_open: bool
    said: str


def judge(
    epoch: int, recorded: Decision | None, resolved: bool | None, *, is_open: bool, gateway_epoch: int
) -> Judgment:
    """Return what the gateway answers for a transaction of ``epoch``, and on what grounds."""
    if recorded is not None and recorded.epoch == epoch:
        return Judgment(recorded.is_committed, False, f"the gateway's decision: {recorded.outcome.name.lower()}")
    if resolved is not None:
        return Judgment(resolved, False, f"resolved by an operator: {'commit' if resolved else 'abort'}")
    if is_open and epoch >= gateway_epoch:
        return Judgment(None, True, "in flight")
    if epoch > gateway_epoch:
        return Judgment(None, False, f"epoch {epoch} has not begun at the gateway, whose records are older; {HOW}")
    return Judgment(False, False, f"aborted: epoch {epoch} ended without a decision on it")


def find_objection(
    commit: bool, judgment: Judgment, banks: Mapping[str, State | None], recorded: Decision | None = None
) -> str:
    """Say why a transaction may not be resolved this way; empty if it may.

    ``banks`` are all banks involved, each with its state of exactly this attempt. If the payment has another
    decision ``recorded``, the payer was told that one, and it stands unless money has moved already.
    """
    if judgment.is_open:
        return "it is in flight: the gateway will decide it by itself"
    if judgment.commit is not None:
        if judgment.commit is not commit:
            return f"that contradicts the record ({judgment.said})"
        return f"there is nothing to resolve ({judgment.said}); `cluster indoubt retry` makes the bank ask again"
    for bank, state in banks.items():
        if state is (State.ABORTED if commit else State.COMMITTED):
            return f"that contradicts the record: {bank} has {state.name.lower()} it"
        if commit and state is None:
            return f"{bank} has not voted yes: it cannot be committed there"
    return (
        f"that contradicts the record: the payment was {recorded.outcome.name.lower()} in epoch {recorded.epoch}"
        if commit and recorded is not None and State.COMMITTED not in banks.values()
        else ""
    )
