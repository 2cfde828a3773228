"""The invariants of every state of the small cluster."""

from interbank.group_ids import is_leg_id
from nodes.core.models import AttemptKey, Outcome, Transaction, Vote, VoteKind
from tests.simulation.model.nodes import BankState, GatewayState, Message

OPENING_MINOR = 200


def check_state(gateway: GatewayState, banks: tuple[BankState, ...]) -> str:
    """Return what is violated; empty if nothing is."""
    return (
        _check_reported(gateway)
        or _check_group(gateway)
        or _check_atomicity(gateway, banks)
        or _check_money(gateway, banks)
        or next(filter(None, map(_check_sums, banks)), "")
    )


def check_votes(bank: BankState, sent: list[Message]) -> str:
    """Return a yes vote that was sent but is not on the bank's disk, not even for a newer epoch; empty if none."""
    known = *bank.disk.holds, *bank.disk.journal
    for message in sent:
        vote = message.content
        if message.sender == bank.name and isinstance(vote, Vote) and vote.kind is VoteKind.YES:
            epochs = [record.epoch for record in known if record.key == vote.key]
            if max(epochs, default=0) < vote.epoch:
                return f"I4 {bank.name} voted yes in epoch {vote.epoch} and has forgotten it"
    return ""


def is_at_rest(gateway: GatewayState, banks: tuple[BankState, ...], payments: tuple[Transaction, ...]) -> bool:
    """Return whether everything has finished: each payment decided, nothing held."""
    decided = {decision.transaction for decision in gateway.disk.decisions}
    return decided == set(payments) and not any(bank.disk.holds for bank in banks)


def _check_reported(gateway: GatewayState) -> str:
    recorded = {(decision.transaction, decision.outcome) for decision in gateway.disk.decisions}
    return "I8 a reported outcome is not on the gateway's disk" if gateway.reported - recorded else ""


def _check_group(gateway: GatewayState) -> str:
    legs = [(it.outcome, it.epoch) for it in gateway.disk.decisions if is_leg_id(it.transaction.payment_id)]
    return "I38 the group is split" if legs and legs != [legs[0]] * 2 else ""


def _check_atomicity(gateway: GatewayState, banks: tuple[BankState, ...]) -> str:
    committed = {
        AttemptKey(*decision.transaction.key, decision.epoch)
        for decision in gateway.disk.decisions
        if decision.is_committed
    }
    for bank in banks:
        posted = [entry.attempt for entry in bank.disk.journal if entry.outcome is Outcome.COMMITTED]
        aborted = [entry.attempt for entry in bank.disk.journal if entry.outcome is not Outcome.COMMITTED]
        if not committed.issuperset(posted):
            return f"I2 {bank.name} has posted what was not decided"
        if committed.intersection(aborted):
            return f"I2 {bank.name} has aborted what was committed"
        if len({attempt.key for attempt in posted}) != len(posted):
            return f"I6 {bank.name} has posted a payment twice"
    return ""


def _check_money(gateway: GatewayState, banks: tuple[BankState, ...]) -> str:
    owned = sum(row[2] for bank in banks for row in bank.disk.accounts if not row[0].startswith("@"))
    posted = {
        (bank.name, *entry.key)
        for bank in banks
        for entry in bank.disk.journal
        if entry.outcome is Outcome.COMMITTED
    }
    for decision in gateway.disk.decisions:
        payment = decision.transaction
        if decision.is_committed:
            has_left, has_come = (
                (bank, *payment.key) in posted for bank in (payment.payer_bank, payment.payee_bank)
            )
            owned += payment.amount_minor * (has_left - has_come)
    return "" if owned == OPENING_MINOR else f"I1 money is not conserved: {owned}"


def _check_sums(bank: BankState) -> str:
    folded: dict[str, list[int]] = {row[0]: [0, 0] for row in bank.disk.accounts}
    for row in bank.disk.accounts:
        if not row[0].startswith("@"):
            folded[row[0]][0] = 100
            folded["@paid-in/INR"][0] -= 100
    for entry in bank.disk.journal:
        if entry.amount_minor:
            folded[entry.debit_account][0] -= entry.amount_minor
            folded[entry.credit_account][0] += entry.amount_minor
    for hold in bank.disk.holds:
        folded[hold.debit_account][1] += hold.amount_minor
    is_right = all(list(row[2:]) == folded[row[0]] for row in bank.disk.accounts)
    return "" if is_right else f"I9 the accounts of {bank.name} do not match its journal"
