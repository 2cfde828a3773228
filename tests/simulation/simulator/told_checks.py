"""Checks that whatever a client, a bank or an operator is told is true, whichever replica says it (I18).

A deposed leader may still send what it had confirmed before it lost the lease, so its batches cannot be compared
with the disk. They are compared with what is durable, and with what was known when each request arrived.
"""

from collections.abc import Collection

from nodes.bank.batch import Response
from nodes.core.coordinator import BankUnavailable, Decided, Overloaded, Superseded
from nodes.core.ledger import Account
from nodes.core.models import AttemptKey, Decision, IdempotencyKey, Reason, VoteKind
from nodes.core.settlement import clearing_of
from nodes.gateway.batch import BatchResult
from tests.simulation.simulator.bank import Bank, Stream
from tests.simulation.simulator.gateway import STARTED, Gateway
from tests.simulation.simulator.network import GATEWAY
from tests.simulation.simulator.oracle import committed_transactions, read_accounts, require
from tests.simulation.simulator.rules import find_objections
lazy from tests.simulation.simulator.world import World


class ToldChecks:
    """The checks, and their evidence."""

    def __init__(self, world: World) -> None:
        self.aborts: set[AttemptKey] = set()
        """The transactions that a deposed gateway has reported to a bank as aborted."""
        self._world = world

    def is_started(self, key: IdempotencyKey) -> bool:
        """Return whether a payment is decided, or in flight at the leader."""
        observer = self._world.observer
        return key in observer.decided or (self._world.gateway is not None and key in observer.started)

    def check_durable(self, what: str, decisions: Collection[Decision]) -> None:
        """Check that no failover can take back any of the decisions."""
        if decisions:
            doubtful = {*decisions}.difference(self._list_durable())
            require(not doubtful, f"I18 {what} only decisions that no failover takes back", doubtful)

    def check_lookup(self, key: IdempotencyKey, outcome: str | None, *, was_started: bool) -> None:
        """Check the response to a lookup. ``was_started`` is `is_started` at its arrival."""
        require(outcome or not was_started, "I18 a started payment is never reported as not found", key)
        if outcome not in (None, "pending"):
            durable = [each.outcome.name.lower() for each in self._list_durable() if each.transaction.key == key]
            require(durable == [outcome], "I18 a lookup shows only decisions that no failover takes back", key)

    def check_deposed_gateway(self, gateway: Gateway, result: BatchResult) -> None:
        """Check and record what a deposed gateway is about to send."""
        effects, head, durable = result.effects, gateway.state.chain.head, self._list_durable()
        require(not effects.contradictions, "I18 no contradiction is reported falsely", effects.contradictions)
        is_durable = not effects.prepares or head.last_sequence <= len(durable)
        require(is_durable, "I18 a bank gets only chain heads that no failover takes back", head)
        for request, answer in [each for answers in effects.answers.values() for each in answers]:
            if isinstance(answer, Decided):
                self.check_durable("a client receives", [answer.decision])
                if answer.decision.epoch <= gateway.coordinator.epoch:
                    self._world.observer.decided.setdefault(answer.decision.transaction.key, answer.decision)
            elif isinstance(answer, Superseded) and answer.reason is not Reason.NOT_AUTHORIZED:
                committed = [each.transaction for each in durable if each.is_committed]
                found = find_objections(request.transaction, committed, self._world.now_ms * 1000)
                require(answer.reason in found, "I18 only what no failover takes back supersedes", request)
            elif isinstance(answer, BankUnavailable | Overloaded):
                require(request.label != STARTED, "I18 a started payment is never reported as not started", answer)
        answered = [(inquiry.bank, decisions) for inquiry, decisions in result.inquiries]
        for bank, messages in (*effects.decision_messages.items(), *answered):
            for message in messages:
                if message.commit:
                    is_durable = message.attempt in committed_transactions(durable, bank)
                    require(is_durable, "I18 a bank receives only commits that no failover takes back", message)
                else:
                    self.aborts.add(message.attempt)

    def check_deposed_bank(self, bank: Bank, response: Response) -> None:
        """Check and record what a deposed bank is about to send. I4 checks that its votes are on the disk."""
        name, observer = bank.name, self._world.observer
        require(not response.contradictions, "I18 no contradiction is reported falsely", response.contradictions)
        if isinstance(response.stream, Stream):
            self.check_current(bank, response.stream.journal_length)
        if response.snapshot is not None:
            found, own = response.snapshot.clearing, clearing_of(bank.ledger.own_accounts.values())
            require(found == own, f"I18 the totals of {name} are those at the barrier", (found, own))
            observer.snapshots.answer(name, response.stream.epoch, response.snapshot)  # type: ignore[union-attr]
        for vote in response.votes:
            if vote.kind is VoteKind.YES:
                observer.yes.add((name, vote.attempt))
            elif vote.kind is not VoteKind.COMMITTED:
                observer.no.setdefault((name, vote.attempt), vote.reason or Reason.ABORTED_BY_BANK)

    def check_current(self, bank: Bank, journal_length: int) -> None:
        """Check that a bank responds from a ledger with all entries that were reported before the request."""
        is_current = bank.ledger.last_sequence >= journal_length
        require(is_current, f"I18 {bank.name} never responds from an outdated ledger", journal_length)

    def list_doubtful(self, bank: str, loaded: list[Account]) -> list[Account]:
        """Return those of the accounts that differ from what is durable."""
        durable = read_accounts(self._world.replicas[bank].primary.open_standby())
        return [account for account in loaded if account != durable.get(account.name)]

    def _list_durable(self) -> list[Decision]:
        return self._world.replicas[GATEWAY].primary.list_durable()
