"""A gateway and three banks without processes or network: real turns on real files, in one thread."""

import shutil
from pathlib import Path
from uuid import UUID, uuid4

from nodes.audit.checks import AuditReport, audit
from nodes.bank import batch as bank_turn
from nodes.core.coordinator import Coordinator
from nodes.core.heuristic import Resolution, TransactionState, heuristic_decision
from nodes.core.ledger import Ledger
from nodes.core.models import Payment
from nodes.core.participant import Participant
from nodes.core.records import ClientReceipt
from nodes.gateway import batch as gateway_turn
from nodes.storage.sqlite.bank import BankStore
from nodes.storage.sqlite.gateway import GatewayStore
from nodes.storage.sqlite.reader import open_databases

BANKS = ("HDFC", "ICICI", "SBI")
OPENING_MINOR = 1000


class PaperCluster:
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
        self.late_us = dict.fromkeys(BANKS, 0)
        """How far each bank's clock is behind."""

    def pay(
        self,
        amount_minor: int = 100,
        *,
        payer: str = "alice",
        payer_bank: str = "ICICI",
        payee_bank: str = "HDFC",
        deaf: str = "",
        away: str = "",
    ) -> UUID:
        """Let alice pay bob, or bob alice. ``deaf`` banks vote but hear no decision, an ``away`` one nothing."""
        payment_id = uuid4()
        payee = "bob" if payer == "alice" else "alice"
        payment = Payment(payment_id.bytes, payer, payer_bank, payee, payee_bank, amount_minor, "INR", "")
        begun = self.process_batch([gateway_turn.Begin(payment, None)])
        votes = [
            gateway_turn.Voted(said.bank, said.votes, [])
            for bank, prepares in begun.prepares.items()
            if bank != away
            for said in self.tell(bank, prepares, [])
        ]
        if away:
            self.now_us += 2_000_000
        decided = self.process_batch(votes)
        for bank, decides in decided.decides.items():
            if bank not in (*deaf.split(), away):
                self.tell(bank, [], decides)
        return payment_id

    def settle(self, payment_id: UUID, *, commit: bool, payer: str = "alice", deaf: str = "") -> str:
        """Have an operator settle a payment that banks hold; return the objections."""
        key = payment_id.bytes, payer
        found = {name: each.ledger.holds.get(key) for name, each in self.participants.items()}
        held = {name: hold for name, hold in found.items() if hold}
        [epoch] = {hold.epoch for hold in held.values()}
        word = Resolution(*key, epoch, commit, "eve", "the shop has delivered", self.now_us)
        said: list[str] = []
        asked = gateway_turn.Resolve(
            word, heuristic_decision(word, held), dict.fromkeys(held, TransactionState.PREPARED), said.append
        )
        settled = self.process_batch([asked])
        for bank, decides in settled.decides.items():
            if bank not in deaf.split():
                self.tell(bank, [], decides)
        return "".join(said)

    def process_batch(self, events):
        self.now_us += 10_000_000
        now = gateway_turn.Now(self.now_us // 1000, self.now_us)
        effects = gateway_turn.process_batch(self.coordinator, self.gateway, events, now).effects
        for bank in self.banks.values():
            bank.chain.add_checkpoint("gateway", self.gateway.chain.head)
        return effects

    def tell(self, bank, prepares, decides):
        event = bank_turn.Received(prepares, [True] * len(prepares), decides, bank, 1)
        said = bank_turn.process_batch(
            self.participants[bank], self.banks[bank], [event], self.now_us - self.late_us[bank]
        )
        self.gateway.chain.add_checkpoint(bank, self.banks[bank].chain.head)
        return [_Said(bank, each.votes) for each in said]

    def copy(self, folder: Path) -> "PaperCluster":
        """Return a stopped cluster with copies of the files."""
        copied = PaperCluster.__new__(PaperCluster)
        copied.paths = {name: Path(shutil.copy(path, folder)) for name, path in self.paths.items()}
        return copied

    def stop(self) -> None:
        for store in (self.gateway, *self.banks.values()):
            store.close()

    def audit(self, told: tuple[ClientReceipt, ...] = ()) -> AuditReport:
        banks = {name: self.paths[name] for name in BANKS}
        with open_databases(self.paths["gateway"], banks) as (gateway, books):
            return audit(gateway, books, told)


class _Said:
    def __init__(self, bank, votes):
        self.bank, self.votes = bank, votes
