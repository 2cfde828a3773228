"""A gateway and three banks without processes or a network: real batches on real files, in one thread."""

import copy
import shutil
from pathlib import Path
from uuid import UUID, uuid4

from nodes.audit.checks import AuditReport, audit
from nodes.bank import batch as bank_batch
from nodes.core.coordinator import Coordinator
from nodes.core.heuristic import Resolution, TransactionState, heuristic_decision
from nodes.core.ledger import Ledger
from nodes.core.models import Payment
from nodes.core.participant import Participant
from nodes.core.records import ClientReceipt
from nodes.gateway import batch as gateway_batch
from nodes.storage.sqlite.bank import BankStore
from nodes.storage.sqlite.gateway import GatewayStore
from nodes.storage.sqlite.reader import open_databases

BANKS = ("HDFC", "ICICI", "SBI")
OPENING_MINOR = 1000


class InProcessCluster:
    """Call `pay`, then `stop`. The files are then as processes would have left them."""

    def __init__(self, folder: Path) -> None:
        self.paths = {name: folder / f"{name}.db" for name in ("gateway", *BANKS)}
        self.gateway = GatewayStore.open(self.paths["gateway"])
        epoch = self.gateway.begin_epoch()
        self.coordinator = Coordinator(epoch=epoch, last_sequence=self.gateway.last_sequence(), timeout_ms=1000)
        self.banks = {name: BankStore.open(self.paths[name], name) for name in BANKS}
        self.participants = {}
        for name, store in self.banks.items():
            store.open_accounts(dict.fromkeys(("alice", "bob"), OPENING_MINOR), "INR", now_us=1)
            self.participants[name] = Participant(name, Ledger(store.load_account, store.holds()))
            self.coordinator.connect(name, [], {})
        self.coordinator.restore_unresolved(self.gateway.contradictions())
        self.coordinator.take_effects()
        self.now_us = 10_000_000
        self.clock_lag_us = dict.fromkeys(BANKS, 0)
        """How far each bank's clock is behind."""

    def pay(
        self,
        amount_minor: int = 100,
        *,
        payer: str = "alice",
        payer_bank: str = "ICICI",
        payee_bank: str = "HDFC",
        missed_by: str = "",
        unavailable: str = "",
    ) -> UUID:
        """Have alice pay bob, or bob alice.

        The banks in ``missed_by``, separated by spaces, vote but miss the decision. An ``unavailable`` bank
        receives nothing, so the payment times out.
        """
        payment_id = uuid4()
        payee = "bob" if payer == "alice" else "alice"
        payment = Payment(payment_id.bytes, payer, payer_bank, payee, payee_bank, amount_minor, "INR", "")
        effects = self.process_batch([gateway_batch.Begin(payment, None)])
        votes = [
            gateway_batch.Voted(bank, self.send(bank, prepares, []), [])
            for bank, prepares in effects.prepares.items()
            if bank != unavailable
        ]
        if unavailable:
            self.now_us += 2_000_000
        self._send_decisions(self.process_batch(votes), skipped=[*missed_by.split(), unavailable])
        return payment_id

    def resolve(self, payment_id: UUID, *, commit: bool, payer: str = "alice", missed_by: str = "") -> str:
        """Have an operator resolve a payment that is in doubt. Return the error, or an empty string."""
        key = payment_id.bytes, payer
        holds = {name: hold for name, each in self.participants.items() if (hold := each.ledger.holds.get(key))}
        [epoch] = {hold.epoch for hold in holds.values()}
        resolution = Resolution(*key, epoch, commit, "eve", "the shop has delivered", self.now_us)
        states = dict.fromkeys(holds, TransactionState.PREPARED)
        result = self._run(
            [gateway_batch.Resolve(resolution, heuristic_decision(resolution, holds), states, None)]
        )
        self._send_decisions(result.effects, skipped=missed_by.split())
        [(_, error)] = result.resolutions
        return str(error or "")

    def process_batch(self, events):
        """Run one batch of the gateway, ten seconds after the last, and return its effects."""
        return self._run(events).effects

    def send(self, bank, prepares, decisions):
        """Run one batch of a bank, with every prepare authorized, and return its votes."""
        event = bank_batch.Received(prepares, [True] * len(prepares), decisions, None, 1)
        now_us = self.now_us - self.clock_lag_us[bank]
        [response] = bank_batch.process_batch(self.participants[bank], self.banks[bank], [event], now_us)
        self.gateway.chain.add_checkpoint(bank, self.banks[bank].chain.head)
        return response.votes

    def _run(self, events):
        self.now_us += 10_000_000
        now = gateway_batch.Now(self.now_us // 1000, self.now_us)
        result = gateway_batch.process_batch(self.coordinator, self.gateway, events, now)
        for bank in self.banks.values():
            bank.chain.add_checkpoint("gateway", self.gateway.chain.head)
        return result

    def _send_decisions(self, effects, *, skipped):
        for bank, decisions in effects.decision_messages.items():
            if bank not in skipped:
                self.send(bank, [], decisions)

    def copy(self, folder: Path) -> "InProcessCluster":
        """Return a stopped cluster with copies of the files."""
        copied = copy.copy(self)
        copied.paths = {name: Path(shutil.copy(path, folder)) for name, path in self.paths.items()}
        return copied

    def stop(self) -> None:
        for store in (self.gateway, *self.banks.values()):
            store.close()

    def audit(self, receipts: tuple[ClientReceipt, ...] = ()) -> AuditReport:
        banks = {name: self.paths[name] for name in BANKS}
        with open_databases(self.paths["gateway"], banks) as (gateway, ledgers):
            return audit(gateway, ledgers, receipts)
