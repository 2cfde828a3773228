"""The rule by which a lost ledger follows from the gateway's decisions.

`replay` rebuilds a bank's ledger by passing each decision, in order, to the bank's own rules again:

    decision   the bank's record             result
    ---------  ----------------------------  -------------------------------------------------
    committed  posted                        nothing
    committed  held for this attempt         posted
    committed  nothing, or an older attempt  held and posted
    committed  aborted, or a later attempt   `RecoveryError`
    committed  insufficient funds            `RecoveryError`: the opening balances differ
    declined   nothing, or held              aborted, so that a late prepare finds the abort
    declined   posted                        `RecoveryError`
"""

from interbank.money import format_amount
from nodes.core.ledger import Entry
from nodes.core.models import Contradiction, Decision, DecisionMessage, Outcome, Prepare, Vote
from nodes.core.participant import Participant
from nodes.core.validation import format_payment_id


class RecoveryError(Exception):
    """The database cannot be rebuilt. The message explains the cause and the remedy."""


def replay(participant: Participant, decision: Decision, recorded: Entry | None) -> bool:
    """Reapply a decision to a bank's ledger, and return whether it is a commit that the bank had lost.

    ``recorded`` is the bank's newest journal entry for the transaction. The transaction's accounts must already be
    in the ledger's cache. Abort any holds that have no decision first, because the money that they set aside may
    have been spent since. Raises `RecoveryError` if the decision conflicts with the bank's records.
    """
    transaction = decision.transaction
    key, epoch, commit = transaction.key, decision.epoch, decision.is_committed
    hold = participant.ledger.holds.get(key)
    was_known = hold.epoch == epoch if hold else recorded is not None and recorded.outcome is Outcome.COMMITTED
    participant.start_batch({key: recorded} if recorded else {}, decision.decided_at_us)
    # The banks verified the initiator's consent when they voted.
    vote = participant.prepare(Prepare(transaction, epoch), has_consent=True, is_replay=True) if commit else None
    conflict = (
        vote if isinstance(vote, Contradiction) else participant.decide(DecisionMessage(*key, epoch, commit))
    )
    if conflict is None:
        return commit and not was_known
    cause = f"has a conflicting record: {conflict.recorded}"
    if isinstance(vote, Vote) and vote.reason and (recorded is None or recorded.epoch < epoch):
        reason = vote.reason.name.lower().replace("_", " ")
        cause = f"declines it now ({reason}): its accounts must start with their original opening balances"
    amount = f"{format_amount(transaction.amount_minor, transaction.currency)} {transaction.currency}"
    raise RecoveryError(
        f"payment {format_payment_id(transaction.payment_id)}, {amount}"
        f" from {transaction.payer}@{transaction.payer_bank} to {transaction.payee}@{transaction.payee_bank},"
        f" was {decision.outcome.name.lower()}, but"
        f" {participant.bank} {cause}"
    )
