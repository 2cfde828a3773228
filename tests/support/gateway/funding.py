"""Banks with real ledgers for a gateway without a network, for tests of many deposits or withdrawals."""

from uuid import uuid4

from interbank.blocking import run_without_loop
from interbank.names import format_transaction_id
from interbank.v1 import bank_pb2
from nodes.bank import batch as bank_batch
from nodes.bank.engine import snapshot_to_proto
from nodes.common.clock import clock
from nodes.core.models import BY_OPERATOR, LOST_MEMO, THE_BANK, Consent, Kind, Transaction
from nodes.gateway.banks.handshake import Challenge
from nodes.wire.codec import votes_to_proto
from tests.support.gateway.engine import settle
from tests.support.gateway.parts import FakeConnection
from tests.support.templates import open_from_template

OPENING_MINOR = 1000


class LedgerConnection(FakeConnection):
    """A bank at which alice and bob begin with `OPENING_MINOR`. It votes at once, unless it `is_silent`."""

    ceiling_room_minor = 2**63 - 1

    reported_opening_minor = OPENING_MINOR

    def __init__(self, name, folder):
        super().__init__(name)
        store = run_without_loop(open_from_template(folder / f"{name}.db", name))
        self.state, self.is_silent, self._held = run_without_loop(bank_batch.load_state(name, store)), False, []
        self.users = {"alice", "bob"}
        """The users whose balances it reports."""
        openings = dict.fromkeys(("alice", "bob"), OPENING_MINOR)
        run_without_loop(bank_batch.open_accounts(self.state, openings, "INR", now_us=1))

    async def connect(self, gateway):
        """Connect to the newest start of an `Administered` gateway."""
        self._engine = engine = gateway.engine
        engine.banks.add(self)
        engine.bank_connected(self.name, bank_pb2.TransactResponse())
        heads = Challenge(None, None), bank_pb2.CompareHeadsResponse()
        await engine.divergence.check(gateway.state, self.name, *heads)
        await settle(engine)
        engine.coordinator.opening.clear()

    def send(self, batch):
        self._held.append(batch)
        if not self.is_silent:
            self.respond()

    def respond(self):
        """Process the batches that have arrived, and stop being silent."""
        self.is_silent, responses = False, []
        while self._held:
            batch = self._held.pop(0)
            prepares, decisions = batch.prepares, batch.decisions
            event = bank_batch.Received(prepares, [True] * len(prepares), decisions, None, 1)
            event.snapshot_number = batch.barrier.snapshot_number if batch.barrier else 0
            run_without_loop(bank_batch.process_batch(self.state, [event], 2, responses.append))
        for response in responses:
            if response.snapshot:
                snapshot = snapshot_to_proto(response.snapshot, self.name)
                snapshot.has_own_ledger = self.has_own_ledger
                self._engine.bank_responded(self.name, bank_pb2.TransactResponse(snapshot=snapshot))
            if response.votes:
                votes = votes_to_proto(response.votes)
                self._engine.bank_responded(self.name, bank_pb2.TransactResponse(votes=votes))

    def _accounts(self):
        return run_without_loop(self.state.store.load_accounts(self.users))

    def gains(self):
        """Return how much alice and bob have gained."""
        return [found.posted - OPENING_MINOR for found in sorted(self._accounts(), key=lambda found: found.name)]

    async def get_balances(self, user):
        page = await self.list_balances("", 10)
        return bank_pb2.GetBalancesResponse(
            balances=[balance for balance in page.balances if balance.account == f"{user}@{self.name}"],
            opening_minor=self.reported_opening_minor if user in ("alice", "bob") else 0,
            has_own_ledger=self.has_own_ledger,
            ceiling_room_minor=self.ceiling_room_minor,
        )

    async def list_balances(self, after, limit):
        self.balances = [
            {
                "account": f"{found.name}@{self.name}",
                "status": found.status,
                "posted_minor": found.posted,
                "available_minor": found.available,
            }
            for found in sorted(self._accounts(), key=lambda found: found.name)
        ]
        return await super().list_balances(after, limit)


class ReportingBank(LedgerConnection):
    """Reports the balance of any user, after changing it as ``reported`` says."""

    reported = {}  # noqa: RUF012

    def account(self, user):
        return next(iter(run_without_loop(self.state.store.load_accounts({user}))), None)

    async def get_balances(self, user):
        await self._respond()
        found = self.account(user)
        balances = found and [
            {"posted_minor": found.posted, "status": found.status, "currency": "INR"} | self.reported
        ]
        return bank_pb2.GetBalancesResponse(balances=balances)


async def start_with_banks(gateway, folder):
    """Start an `Administered` gateway with the customers alice and bob, and return its banks by name."""
    await gateway.start()
    await gateway.apply([])
    for name in ("alice", "bob"):
        await gateway.add(name, accounts=[{"bank": "HDFC"}, {"bank": "ICICI"}])
    banks = {name: LedgerConnection(name, folder) for name in ("HDFC", "ICICI")}
    for bank in banks.values():
        await bank.connect(gateway)
    return banks


async def rescue_funding(gateway, amount_minor, payment_id=b"", memo=LOST_MEMO):
    """Commit a deposit into bob@HDFC, or a withdrawal, as a recovery would record it. Return its ID."""
    kind, parties = (Kind.DEPOSIT, (THE_BANK, "bob")) if amount_minor > 0 else (Kind.WITHDRAWAL, ("bob", THE_BANK))
    terms = parties[0], "HDFC", parties[1], "HDFC", abs(amount_minor), "INR", memo, kind
    transaction = Transaction(payment_id or uuid4().bytes, *terms, other_initiator=BY_OPERATOR)
    assert (await gateway.engine.pay(transaction, Consent("", b"", clock.now_us()))).decision.is_committed
    return format_transaction_id(*transaction.key)
