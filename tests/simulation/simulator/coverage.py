"""Counts how often each row of the state tables in coordinator.py and participant.py is reached.

Only the first event of a batch, or the first item of its message, is counted: it meets the state from before
the batch, which is visible from outside.
"""

from collections import Counter
from collections.abc import Iterable

from nodes.bank import batch as bank_batch
from nodes.core.coordinator import Coordinator
from nodes.core.ledger import Ledger
from nodes.core.models import (
    AttemptKey,
    Decision,
    IdempotencyKey,
    Kind,
    Outcome,
    Reason,
    Transaction,
    Vote,
    VoteKind,
)
from nodes.gateway import batch as gateway_batch
from nodes.storage.interface import BankStore, GatewayStore
from tests.simulation.simulator.process import finish
from tests.simulation.simulator.rules import as_requested

COORDINATOR_ROWS = (
    "begin: nothing known -> in flight",
    "begin: nothing known, bank unavailable",
    "begin: nothing known, no such bank",
    "begin: nothing known, at capacity",
    "begin: nothing known, needs no bank",
    "begin: in flight, the same again -> joins",
    "begin: in flight, different fields -> conflict",
    "begin: committed, the same again -> replayed",
    "begin: committed, different fields -> conflict",
    "begin: declined, the same again -> replayed",
    "begin: declined, different fields -> conflict",
    "vote: yes, others are out",
    "vote: yes, the last one -> committed",
    "vote: no -> declined",
    "vote: repeated, or not asked for",
    "vote: nothing in flight",
    "vote: in flight, of an older epoch",
    "deadline -> declined",
    "inquiry: committed in that epoch -> commit",
    "inquiry: declined in that epoch -> abort",
    "inquiry: decided in another epoch -> abort",
    "inquiry: in flight -> omitted",
    "inquiry: in flight, of an older epoch -> abort",
    "inquiry: nothing known -> abort",
    "connect: nothing in doubt",
    "connect: something in doubt",
    "connect: a missing vote is asked for again",
    "disconnect",
)
_KNOWN = (
    "nothing",
    "held, m = e",
    "held, m > e",
    "held, m < e",
    "aborted, m = e",
    "aborted, m > e",
    "aborted, m < e",
)
PARTICIPANT_ROWS = (
    *(f"prepare: {known}" for known in (*_KNOWN, "committed, m = e", "committed, m < e")),
    *(f"abort: {known}" for known in (*_KNOWN, "committed, m < e")),
    *(f"commit: {known}" for known in ("held, m = e", "committed, m = e")),
)
OUTCOME_ROWS = (
    *(f"committed: {kind.name.lower()}" for kind in Kind),
    *(
        f"declined: {reason.name.lower()}"
        for reason in Reason
        if reason and reason is not Reason.PERIOD_NOT_SUPPORTED
    ),
)
CHECKOUT_ROWS = (
    *(f"waits: {kind}" for kind in ("payment", "authorization", "mandate", "charge")),
    *(f"waits: {kind}" for kind in ("cancellation", "request_expiry")),
    *(f"superseded: request_{reason}" for reason in ("already_paid", "cancelled", "expired")),
    "superseded: mandate_revoked",
    "superseded: not_authorized",
    "revocation: a started charge is declined",
    "revocation: a bank is unavailable",
)
STREAM_ROWS = (
    *(f"stream: {state} with several requests in flight" for state in ("sends", "sends a barrier", "is replaced")),
    "stream: one response acknowledges several requests",
    *(
        f"stream: is lost with several requests in flight, {part} of them durable"
        for part in ("none", "some", "all")
    ),
)
"""In these rows, several means at least three, and two for a response."""
RECOVERY_ROWS = (
    "recovery: a database is current",
    "recovery: a rebuild must wait",
    "recovery: a rebuild is killed",
    "recovery: a rebuild continues at the next gateway",
    "recovery: the handshake refuses",
    "recovery: the handshake accepts",
    "recovery: a second process is refused",
    "recovery: a readmission must wait",
    "recovery: a ledger differs",
    "recovery: a ledger is readmitted",
    "recovery: a false claim is refused",
    "recovery: a snapshot leaves out a bank",
)
ROWS = (*COORDINATOR_ROWS, *PARTICIPANT_ROWS, *OUTCOME_ROWS, *CHECKOUT_ROWS, *STREAM_ROWS, *RECOVERY_ROWS)
"""All reachable rows. The others are contradictions, which only a lost disk could cause."""


class Coverage(Counter[str]):
    """How often each row was reached. Counts only while ``is_on``."""

    is_on = False

    def count(self, row: str) -> None:
        """Count a row that a check has seen."""
        if self.is_on:
            self[row.lower()] += 1

    def count_outcomes(self, decisions: Iterable[Decision]) -> None:
        """Count the commits by kind, and the declines by reason."""
        for each in decisions if self.is_on else ():
            self[f"{each.outcome.name}: {(each.reason or each.transaction.kind).name}".lower()] += 1

    def count_gateway_batch(
        self, rules: Coordinator, store: GatewayStore, events: list[gateway_batch.Event], now_ms: int
    ) -> None:
        """Count the row that the first event of a batch reaches. Call this before the batch."""
        if not self.is_on:
            return
        match next((event for event in events if not isinstance(event, gateway_batch.Query)), None):
            case None:
                deadline_ms = rules.next_deadline_ms()
                if deadline_ms is not None and deadline_ms <= now_ms:
                    self["deadline -> declined"] += 1
            case gateway_batch.Begin([request]):
                self["begin: " + _describe_begin(rules, store, request.transaction)] += 1
            case gateway_batch.Voted(bank, [vote, *_], _):
                self["vote: " + _describe_vote(rules, bank, vote)] += 1
            case gateway_batch.Inquiry(_, [attempt, *_], _):
                self["inquiry: " + _describe_inquiry(rules, store, attempt)] += 1
            case gateway_batch.Connected(bank, in_doubt):
                self[f"connect: {'something' if in_doubt else 'nothing'} in doubt"] += 1
                if any(rules.awaits(bank, key) for key in rules.in_flight):
                    self["connect: a missing vote is asked for again"] += 1
            case gateway_batch.Disconnected():
                self["disconnect"] += 1

    def count_bank_batch(self, ledger: Ledger, store: BankStore, events: list[bank_batch.Event]) -> None:
        """Count the row that the first message of a batch reaches. Call this before the batch."""
        if not self.is_on:
            return
        match next((event for event in events if not isinstance(event, bank_batch.Query)), None):
            case bank_batch.Received(_, _, [message, *_]):
                known = _describe_known(ledger, store, message.key, message.epoch)
                self[f"{'commit' if message.commit else 'abort'}: {known}"] += 1
            case bank_batch.Received([prepare, *_], _):
                known = _describe_known(ledger, store, prepare.transaction.key, prepare.epoch)
                self[f"prepare: {known}"] += 1


def _describe_begin(rules: Coordinator, store: GatewayStore, transaction: Transaction) -> str:
    decision = finish(store.load_decisions([transaction.key])).get(transaction.key)
    pending = rules.in_flight.get(transaction.key)
    if decision is not None:
        outcome = decision.outcome.name.lower()
        is_same = as_requested(decision.transaction) == as_requested(transaction)
        return f"{outcome}, the same again -> replayed" if is_same else f"{outcome}, different fields -> conflict"
    if pending is not None:
        return (
            "in flight, the same again -> joins"
            if as_requested(pending.transaction) == as_requested(transaction)
            else "in flight, different fields -> conflict"
        )
    return _describe_new(rules, transaction)


def _describe_new(rules: Coordinator, transaction: Transaction) -> str:
    if not transaction.banks:
        return "nothing known, needs no bank"
    connected = [rules.connected.get(bank) for bank in transaction.banks]
    if None in connected:
        return "nothing known, no such bank"
    if not all(connected):
        return "nothing known, bank unavailable"
    fullest = max(
        sum(bank in pending.transaction.banks for pending in rules.in_flight.values())
        for bank in transaction.banks
    )
    is_full = len(rules.in_flight) >= rules._capacity or fullest >= rules._bank_capacity
    return "nothing known, at capacity" if is_full else "nothing known -> in flight"


def _describe_vote(rules: Coordinator, bank: str, vote: Vote) -> str:
    key = vote.key
    pending = rules.in_flight.get(key)
    if pending is None:
        return "nothing in flight"
    if vote.epoch != rules.epoch:
        return "in flight, of an older epoch"
    if not rules.awaits(bank, key):
        return "repeated, or not asked for"
    if vote.kind is not VoteKind.YES:
        return "no -> declined"
    are_others_out = any(other != bank and rules.awaits(other, key) for other in pending.transaction.banks)
    return "yes, others are out" if are_others_out else "yes, the last one -> committed"


def _describe_inquiry(rules: Coordinator, store: GatewayStore, attempt: AttemptKey) -> str:
    key, epoch = attempt.key, attempt.epoch
    decision = finish(store.load_decisions([key])).get(key)
    if decision is not None:
        if decision.epoch != epoch:
            return "decided in another epoch -> abort"
        verb = "commit" if decision.is_committed else "abort"
        return f"{decision.outcome.name.lower()} in that epoch -> {verb}"
    if key in rules.in_flight:
        return "in flight -> omitted" if epoch == rules.epoch else "in flight, of an older epoch -> abort"
    return "nothing known -> abort"


def _describe_known(ledger: Ledger, store: BankStore, key: IdempotencyKey, epoch: int) -> str:
    hold = ledger.holds.get(key)
    entry = finish(store.load_entries([key])).get(key)
    known = hold or entry
    if known is None:
        return "nothing"
    state = "held" if hold else "committed" if entry and entry.outcome is Outcome.COMMITTED else "aborted"
    relation = "=" if epoch == known.epoch else ">" if epoch > known.epoch else "<"
    return f"{state}, m {relation} e"
