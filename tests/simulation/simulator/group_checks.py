"""The rules of payment groups, stated again, and each batch of the gateway checked against them (I38)."""

from collections.abc import Iterable, Mapping

from interbank.group_ids import first_leg_id, is_leg_id
from nodes.core.coordinator import Answer, Coordinator, Decided, Effects, LegIdAsKey
from nodes.core.idempotency import IdempotencyConflict
from nodes.core.models import Decision, DecisionMessage, IdempotencyKey, Reason, Transaction
from tests.simulation.simulator.oracle import require

LEGS_MAX = 4
"""The most legs in a simulated group."""


def list_siblings(leg: Transaction, transactions: Iterable[Transaction]) -> list[Transaction]:
    """Return those of the transactions that belong to the group of ``leg``, which may be no leg at all."""
    if not is_leg_id(leg.payment_id):
        return []
    return [it for it in transactions if (it.payment_id[:15], it.payer) == (leg.payment_id[:15], leg.payer)]


def check_whole(decisions: Mapping[IdempotencyKey, Decision]) -> None:
    """Check that each group among the decisions has all its legs, one after the other and with one outcome."""
    transactions = [decision.transaction for decision in decisions.values()]
    for transaction in transactions:
        if legs := [decisions[leg.key] for leg in list_siblings(transaction, transactions)]:
            last_bytes = [leg.transaction.payment_id[-1] for leg in legs]
            is_whole = last_bytes == [*range(len(legs) - 1), 127 + len(legs)]
            shared = {(leg.outcome, leg.decided_at_us, leg.sequence - at) for at, leg in enumerate(legs)}
            require(is_whole and len(shared) == 1, "I38 all legs of a group are decided together", legs)
            failed = [leg for leg in legs if leg.reason not in (Reason.NONE, Reason.OTHER_LEG_DECLINED)]
            require(len(failed) == (not legs[0].is_committed), "I38 a declined group names one leg", legs)
        else:
            is_also_group = (first_leg_id(transaction.payment_id), transaction.initiator) in decisions
            require(not is_also_group, "I38 a key names a group or another transaction, never both", transaction)


def check_batch(coordinator: Coordinator, effects: Effects) -> None:
    """Check what a batch has decided, started and left in flight."""
    check_whole(effects.decisions)
    for decision in effects.decisions.values():
        if is_leg_id(decision.transaction.payment_id) and decision.reason is Reason.BANK_UNAVAILABLE:
            is_waiting = not (decision.payer_voted_at_us and decision.payee_voted_at_us)
            # A bank with its own ledger votes no for the same reason, and is then not sent the decision.
            abort = DecisionMessage(*decision.transaction.key, decision.epoch, commit=False)
            banks = decision.transaction.banks
            is_vetoed = any(abort not in effects.decision_messages.get(bank, ()) for bank in banks)
            require(is_waiting or is_vetoed, "I38 a group times out at a leg that lacks a vote", decision)
    in_flight = [pending.transaction for pending in coordinator.in_flight.values()]
    for transaction in in_flight:
        if legs := list_siblings(transaction, in_flight):
            require(legs[-1].payment_id[-1] == 127 + len(legs), "I38 all legs are in flight, or none", legs)
            is_waiting = any(coordinator.awaits(bank, leg.key) for leg in legs for bank in leg.banks)
            require(is_waiting, "I38 a group is decided by its last vote", legs)


def is_true_refusal(
    asked: Transaction, legs: tuple[Transaction, ...], answer: Answer, used: Iterable[Transaction]
) -> bool:
    """Return whether a group justifies ``answer``. ``used`` has the transactions that are decided or in flight."""
    used = list(used)
    if isinstance(answer, LegIdAsKey):
        return is_leg_id(asked.payment_id) and not legs
    if answer == IdempotencyConflict("legs"):
        return 0 < len(list_siblings(asked, used)) != len(legs)
    if answer == IdempotencyConflict("kind"):
        own = [it for it in used if it.initiator == asked.initiator]
        if legs:
            return any(first_leg_id(it.payment_id) == legs[0].payment_id for it in own)
        return any(it.payment_id == first_leg_id(asked.payment_id) for it in own)
    return False


def count_answered(legs: tuple[Transaction, ...], answer: Answer) -> int:
    """Return how many requests an answer ends. The refusal of one leg ends those of its whole group."""
    return 1 if isinstance(answer, Decided) else len(legs) or 1
