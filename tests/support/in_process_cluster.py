"""A gateway and three banks without processes or a network: real batches on real files, in one thread."""

import copy
import shutil
from contextlib import ExitStack
from pathlib import Path
from uuid import UUID, uuid4

from interbank.blocking import run_without_loop
from interbank.group_ids import list_leg_ids
from nodes.audit.checkpoint import AuditCheckpoint
from nodes.audit.checks import AuditReport, audit
from nodes.bank import batch as bank_batch
from nodes.core.coordinator import Answer, Request
from nodes.core.heuristic import AttemptState, Resolution, Ruling, heuristic_decision
from nodes.core.history.records import ClientReceipt
from nodes.core.ledger import LedgerChanges
from nodes.core.models import Consent, Transaction
from nodes.gateway import batch as gateway_batch
from nodes.gateway.banks.head_proofs import HeadProofs
from nodes.storage import database_at
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.sqlite.database import copy_database
from tests.support.credentials import COMMIT_LOG_KEY
from tests.support.templates import open_from_template

BANKS = ("HDFC", "ICICI", "SBI")
OPENING_MINOR = 1000


class InProcessCluster:
    """Call `pay`, then `stop`. The files are then as processes would have left them.

    ``gateway`` is a `GatewayState`, and ``banks`` has a `BankState` for each name.
    """

    def __init__(self, folder: Path, currency: str = "INR") -> None:
        self.currency = currency
        self.paths = {name: folder / f"{name}.db" for name in ("gateway", *BANKS)}
        store = run_without_loop(open_from_template(self.paths["gateway"]))
        self.gateway = run_without_loop(gateway_batch.begin_epoch(store, timeout_ms=1000))
        self.banks = {}
        for name in BANKS:
            ledger = run_without_loop(open_from_template(self.paths[name], name))
            self.banks[name] = bank = run_without_loop(bank_batch.load_state(name, ledger))
            run_without_loop(
                bank_batch.open_accounts(bank, dict.fromkeys(("alice", "bob"), OPENING_MINOR), currency, now_us=1)
            )
            self.gateway.coordinator.connect(name, [], {})
        self.gateway.coordinator.take_effects()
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
        payment = Transaction(
            payment_id.bytes, payer, payer_bank, payee, payee_bank, amount_minor, self.currency, ""
        )
        self.submit(payment, missed_by=missed_by, unavailable=unavailable)
        return payment_id

    def submit(self, payment: Transaction, *, missed_by: str = "", unavailable: str = "") -> Answer:
        """Run a transaction of any kind, with the options of `pay`."""
        return self._submit([payment], missed_by=missed_by, unavailable=unavailable)[0]

    def pay_group(self, *legs: tuple[str, int], key: bytes, payer: str = "alice@HDFC", **faults: str) -> list:
        """Have ``payer`` pay each (account, amount), with the options of `pay`, and return the legs' answers."""
        payments = [
            Transaction(leg_id, *payer.split("@"), *account.split("@"), amount_minor, self.currency, "")
            for leg_id, (account, amount_minor) in zip(list_leg_ids(key, len(legs)), legs, strict=True)
        ]
        return self._submit(payments, (key, payments[0].payer), **faults)

    def _submit(self, payments, group_key=None, *, missed_by="", unavailable=""):
        requests = [Request(payment, None, Consent("", 0, self.now_us)) for payment in payments]
        effects = self.process_batch([gateway_batch.Begin(requests, group_key)])
        votes = [
            gateway_batch.Voted(bank, self.send(bank, prepares, []), [], self.now_us)
            for bank, prepares in effects.prepares.items()
            if bank != unavailable
        ]
        if unavailable:
            self.now_us += 2_000_000
        decided = self.process_batch(votes)
        self._send_decisions(decided, skipped=[*missed_by.split(), unavailable])
        answers = {id(asked): answer for each in (effects, decided) for asked, answer in each.answers[None]}
        return [answers[id(request)] for request in requests if id(request) in answers]

    def resolve(self, *payment_ids: UUID, commit: bool, payer: str = "alice", missed_by: str = "") -> str:
        """Have an operator resolve a payment, or the legs of a group. Return the error, or an empty string."""
        ledgers, rulings = {name: bank.participant.ledger for name, bank in self.banks.items()}, []
        for key in ((payment_id.bytes, payer) for payment_id in payment_ids):
            holds = {name: ledger.holds[key] for name, ledger in ledgers.items() if key in ledger.holds}
            [epoch] = {hold.epoch for hold in holds.values()}
            resolution = Resolution(*key, epoch, commit, "eve", "the shop has delivered", self.now_us)
            states = dict.fromkeys(holds, AttemptState.PREPARED)
            rulings.append(Ruling(resolution, heuristic_decision(resolution, holds), states))
        result = self._run([gateway_batch.Resolve(rulings, None)])
        self._send_decisions(result.effects, skipped=missed_by.split())
        [(_, error)] = result.resolutions
        return str(error or "")

    def answer_inquiries(self) -> None:
        """Let every bank ask for the decisions that it has missed."""
        for name, bank in self.banks.items():
            [(_, decisions)] = self._run(
                [gateway_batch.Inquiry(name, bank.participant.in_doubt(), None)]
            ).inquiries
            self.send(name, [], decisions)

    def process_batch(self, events):
        """Run one batch of the gateway, ten seconds after the last, and return its effects."""
        return self._run(events).effects

    def send(self, bank, prepares, decisions):
        """Run one batch of a bank, with every prepare authorized, and return its votes."""
        proof = run_without_loop(HeadProofs.load(COMMIT_LOG_KEY, self.gateway.store)).issue(
            self.gateway.chain.head
        )
        event = bank_batch.Received(prepares, [True] * len(prepares), decisions, None, 1, proof=proof)
        now_us = self.now_us - self.clock_lag_us[bank]
        responses = []
        run_without_loop(bank_batch.process_batch(self.banks[bank], [event], now_us, responses.append))
        self.gateway.chain.add_checkpoint(bank, self.banks[bank].chain.head)
        return responses[0].votes

    def _run(self, events):
        self.now_us += 10_000_000
        now = gateway_batch.Now(self.now_us // 1000, self.now_us)
        results = []
        run_without_loop(gateway_batch.process_batch(self.gateway, events, now, results.append))
        for bank in self.banks.values():
            bank.chain.add_checkpoint("gateway", self.gateway.chain.head)
        return results[0]

    def _send_decisions(self, effects, *, skipped):
        for bank, decisions in effects.decision_messages.items():
            if bank not in skipped:
                self.send(bank, [], decisions)

    def copy(self, folder: Path) -> InProcessCluster:
        """Return a stopped cluster with copies of the files."""
        copied = copy.copy(self)
        copied.paths = {name: Path(shutil.copy(path, folder)) for name, path in self.paths.items()}
        return copied

    def copy_database(self, node: str, path: Path) -> None:
        """Copy the database of a node that is running, as a careless backup would."""
        copy_database((self.gateway if node == "gateway" else self.banks[node]).store._connection, path)

    def stop(self, *, flush_checkpoints: bool = True) -> None:
        """Close the databases. Without ``flush_checkpoints`` they are as after a crash."""
        if flush_checkpoints:
            self.gateway.chain.flush_checkpoints()
            run_without_loop(self.gateway.store.commit(GatewayChanges(chain=self.gateway.chain.take_changes())))
            for bank in self.banks.values():
                bank.chain.flush_checkpoints()
                run_without_loop(bank.store.commit(LedgerChanges(), bank.chain.take_changes()))
        for node in (self.gateway, *self.banks.values()):
            run_without_loop(node.store.close())

    def audit(self, receipts: tuple[ClientReceipt, ...] = (), since: AuditCheckpoint | None = None) -> AuditReport:
        after = since.heads if since else {}
        with ExitStack() as stack:
            gateway = stack.enter_context(database_at(self.paths["gateway"]).read_gateway(after.get("gateway")))
            ledgers = [
                stack.enter_context(database_at(self.paths[name]).read_bank(name, after.get(name)))
                for name in BANKS
            ]
            return audit(gateway, ledgers, receipts, since)
