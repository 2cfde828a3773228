"""Rebuilds a bank's books from the gateway's decisions, after they were lost or replaced by an old copy.

The gateway keeps all decisions for ever, in order. The bank could have carried them out in that order:
money that a payment spent had been brought by payments decided before. Each decision is therefore put
to the bank's own rules again (`nodes.core.participant`), at the time at which it was made:

    =========  ==============================  ===================================================
    decided    the bank has on record          result
    =========  ==============================  ===================================================
    committed  posted                          nothing
    committed  held for this attempt           posted
    committed  nothing, or an older attempt    held and posted: it was lost
    committed  aborted, or a later attempt     `Unrecoverable`
    committed  too little money for it         `Unrecoverable`: the opening balances differ
    declined   nothing, or held                aborted, so that a late prepare finds it
    declined   posted                          `Unrecoverable`
    =========  ==============================  ===================================================

Holds without a decision must be settled before the replay: their money may have been spent since.
"""

from interbank.money import format_amount
from nodes.core.ledger import Entry
from nodes.core.models import Contradiction, Decision, DecisionMessage, Outcome, Prepare, Vote
from nodes.core.participant import Participant
from nodes.core.validation import format_payment_id
from nodes.recovery.rebuilding import Unrecoverable


def replay(participant: Participant, decision: Decision, recorded: Entry | None) -> bool:
    """Have a bank carry out a decision again; tell whether the bank had lost that payment.

    ``recorded`` is the newest entry on that payment in its journal. Raises `Unrecoverable`.
    """
    payment_id, payer, payer_bank, payee, payee_bank, amount_minor, currency, _ = decision.payment
    key, epoch, is_committed, bank = (payment_id, payer), decision.epoch, decision.is_committed, participant.bank
    hold = participant.ledger.holds.get(key)
    is_known = hold.epoch == epoch if hold else recorded is not None and recorded.outcome is Outcome.COMMITTED
    participant.start_batch({key: recorded} if recorded else {}, decision.decided_at_us)
    sides = payer_bank, payee, payee_bank
    asked = Prepare(payment_id, payer, epoch, *sides, amount_minor, currency)
    # The bank authorized the payment when it first voted, or the gateway could not have committed it.
    vote = participant.prepare(asked, is_authorized=True) if is_committed else None
    found = (
        vote if isinstance(vote, Contradiction) else participant.decide(DecisionMessage(*key, epoch, is_committed))
    )
    if found:
        said = f"{bank} has on record: {found.recorded}"
        if isinstance(vote, Vote) and vote.reason and (recorded is None or recorded.epoch < epoch):
            why = vote.reason.name.lower().replace("_", " ")
            said = f"{bank} refuses it now ({why}): its accounts must start with their original opening balances"
        raise Unrecoverable(f"{_describe(decision)}, but {said}")
    return is_committed and not is_known


def _describe(decision: Decision) -> str:
    payment_id, payer, payer_bank, payee, payee_bank, amount_minor, currency, _ = decision.payment
    what = f"{format_amount(amount_minor, currency)} {currency} from {payer}@{payer_bank} to {payee}@{payee_bank}"
    return f"payment {format_payment_id(payment_id)}, {what}, was {decision.outcome.name.lower()}"
