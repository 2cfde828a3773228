"""The programs under test: the real stores with real batches. Each opens its database as its program does."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Any, Protocol

import apsw

from interbank.blocking import run_without_loop
from interbank.models import PaymentOrder
from interbank.outbox import CannotCancel, Outbox, OutboxItem, OutboxState
from nodes.bank import batch as bank_batch
from nodes.core.coordinator import Request
from nodes.core.models import DecisionMessage, Prepare, Reason, Transaction, Vote, VoteKind
from nodes.core.roles import Role
from nodes.core.users.changes import DeclaredUser, new_user
from nodes.core.users.registry import StoredPassword
from nodes.core.users.registry_log import RegistryChange
from nodes.gateway import batch as gateway_batch
from nodes.storage.gateway_changes import GatewayChanges, Session, SessionChanges
from nodes.storage.registry_change import store_registry_change
from nodes.storage.sqlite.bank import SqliteBankStore
from nodes.storage.sqlite.gateway import SqliteGatewayStore

USERS = ("alice", "bob", "carol")


class Subject(Protocol):
    """A program that has a database. Creating it with a path opens that."""

    def begin(self) -> None:
        """Do what the program does before it serves."""

    def step(self, random: Random) -> None:
        """Do something. All its changes are durable when this returns."""

    def rows(self) -> list[Any]:
        """Return the contents of all tables."""

    def check_integrity(self) -> list[str]:
        """Have SQLite check its file."""

    def check_ledger(self) -> list[str]:
        """Check the contents as the program itself does."""

    def weaken(self, synchronous: str) -> None:
        """Sync less than the program requires."""

    def close(self) -> None:
        """Close the database."""


class _Stored:
    """Common to subjects that keep one connection."""

    _store: SqliteBankStore | SqliteGatewayStore
    connection: apsw.Connection

    def check_ledger(self) -> list[str]:
        return run_without_loop(self._store.check_tampering())

    def rows(self) -> list[Any]:
        return read_tables(self.connection)

    def check_integrity(self) -> list[str]:
        return check_integrity(self.connection)

    def weaken(self, synchronous: str) -> None:
        self.connection.pragma("synchronous", synchronous)

    def close(self) -> None:
        self.connection.close()


class BankSubject(_Stored):
    """A bank, with several prepares and decisions in each batch."""

    def __init__(self, path: Path) -> None:
        self._store = run_without_loop(SqliteBankStore.open(path, "HDFC"))
        self.connection = self._store._connection

    def begin(self) -> None:
        """Open accounts, and load the holds in doubt."""
        self._state = run_without_loop(bank_batch.load_state("HDFC", self._store))
        run_without_loop(bank_batch.open_accounts(self._state, dict.fromkeys(USERS, 100_000), "INR", now_us=1))

    def step(self, random: Random) -> None:
        """Process a batch of prepares and decisions."""
        existing = self._state.participant.in_doubt()
        decided = random.sample(existing, min(len(existing), random.randrange(4)))
        decisions = [DecisionMessage(*each.key, each.epoch, commit=random.random() < 0.7) for each in decided]
        if random.random() < 0.2:
            decisions.append(DecisionMessage(random.randbytes(16), "bob", 1, commit=False))
        prepares = [_draw_prepare(random) for _ in range(random.randrange(4))]
        event = bank_batch.Received(prepares, [True] * len(prepares), decisions, "stream")
        run_without_loop(bank_batch.process_batch(self._state, [event], random.randrange(10**15), lambda _: None))


class GatewaySubject(_Stored):
    """The gateway: payments start, get votes and time out; banks register; sessions start and end."""

    def __init__(self, path: Path) -> None:
        self._store = run_without_loop(SqliteGatewayStore.open(path))
        self.connection = self._store._connection
        self._now_ms = 0

    def begin(self) -> None:
        """Begin an epoch."""
        self._state = run_without_loop(gateway_batch.begin_epoch(self._store, timeout_ms=50))
        self._rules = self._state.coordinator
        self._rules.connected.update(HDFC=True, ICICI=True)

    def rows(self) -> list[Any]:
        """Leave out the value of the search index's secret, which is random in each newly created database."""
        return [(name, len(rows) if name == "search_secret" else rows) for name, rows in super().rows()]

    def step(self, random: Random) -> None:
        """Process a batch of requests and votes, or store a bank, a session or a user."""
        if random.random() < 0.1:
            run_without_loop(
                self._store.save_bank(random.choice(("HDFC", "ICICI")), f"localhost:{random.randrange(9999)}")
            )
            return
        if random.random() < 0.1:
            existing = [session.token_id for session in run_without_loop(self._store.sessions())]
            session = Session(random.randbytes(4).hex(), "alice", "", "client/shell", "", random.random(), 1.0)
            run_without_loop(self._store.commit(GatewayChanges(sessions=SessionChanges(existing[:3], [session]))))
            return
        if random.random() < 0.1:
            password_hash, change = random.randbytes(4).hex(), RegistryChange(0, "priya", "why", self._now_ms)
            user = new_user(DeclaredUser("alice", Role.CUSTOMER, "", {"HDFC": 1}), password_hash, "priya")
            passwords = {"alice": StoredPassword(password_hash)}
            run_without_loop(store_registry_change(self._store, self._state.chain, change, [user], passwords))
            return
        events: list[gateway_batch.Event] = [
            gateway_batch.Voted(bank, [self._draw_vote(random, pending.transaction)], [], self._now_ms)
            for pending in list(self._rules.in_flight.values())
            for bank in pending.transaction.banks
            if random.random() < 0.7
        ]
        events.append(
            gateway_batch.Begin(
                [Request(_draw_payment(random), lambda _: None) for _ in range(random.randrange(4))]
            )
        )
        self._now_ms += 20
        now = gateway_batch.Now(self._now_ms, random.randrange(10**15))
        run_without_loop(gateway_batch.process_batch(self._state, events, now, lambda _: None))

    def _draw_vote(self, random: Random, payment: Transaction) -> Vote:
        kind, reason = VoteKind.YES, Reason.NONE
        if random.random() < 0.2:
            kind, reason = VoteKind.NO, Reason.INSUFFICIENT_FUNDS
        return Vote(payment.payment_id, payment.payer, self._rules.epoch, kind, reason)


class _TunedOutbox(Outbox):
    """The real outbox, with an option to sync less."""

    synchronous = "FULL"

    @contextmanager
    def _open(self) -> Iterator[apsw.Connection]:
        with super()._open() as connection:
            connection.pragma("synchronous", self.synchronous)
            yield connection


class OutboxSubject:
    """A client's outbox. It is opened and closed for each operation, so its log is created and deleted."""

    def __init__(self, path: Path) -> None:
        path.touch()  # the outbox checks that it exists; its contents are elsewhere
        self._outbox = _TunedOutbox(path)
        self._items: list[OutboxItem] = []

    def begin(self) -> None:
        """Do nothing: an outbox is opened when it is needed."""

    def step(self, random: Random) -> None:
        """Save, mark, settle or cancel a payment."""
        if not self._items or random.random() < 0.4:
            payment_id = random.randbytes(16).hex()
            request = PaymentOrder(payment_id, "alice@HDFC", "bob@ICICI", random.randrange(1, 10**6), "INR")
            self._items.append(self._outbox.save("alice", request))
            return
        item = random.choice(self._items)
        match random.randrange(3):
            case 0:
                self._outbox.mark_sent(item)
            case 1:
                self._outbox.settle(item, random.choice((OutboxState.COMMITTED, OutboxState.DECLINED)), "so it is")
            case _:
                try:
                    self._outbox.cancel("alice", item.request.payment_id)
                except CannotCancel:
                    return

    def rows(self) -> list[Any]:
        with self._outbox._open() as connection:
            return read_tables(connection)

    def check_integrity(self) -> list[str]:
        with self._outbox._open() as connection:
            return check_integrity(connection)

    def check_ledger(self) -> list[str]:
        return []

    def weaken(self, synchronous: str) -> None:
        self._outbox.synchronous = synchronous

    def close(self) -> None:
        pass


def _draw_prepare(random: Random) -> Prepare:
    payer, payee = random.choice(USERS), random.choice(USERS)
    banks = ("HDFC", "ICICI") if random.random() < 0.5 else ("ICICI", "HDFC")
    return Prepare(
        Transaction(random.randbytes(16), payer, banks[0], payee, banks[1], random.randrange(1, 5000), "INR", ""),
        1,
    )


def _draw_payment(random: Random) -> Transaction:
    return Transaction(
        random.randbytes(16), "alice", "HDFC", "bob", "ICICI", random.randrange(1, 5000), "INR", "rent"
    )


def read_tables(connection: apsw.Connection) -> list[Any]:
    """Return all rows of all tables."""
    names = connection.execute("SELECT name FROM sqlite_schema WHERE type = 'table' ORDER BY name").fetchall()
    return [(name, connection.execute(f"SELECT * FROM {name}").fetchall()) for (name,) in names]


def check_integrity(connection: apsw.Connection) -> list[str]:
    """Return what SQLite finds wrong with its own structures."""
    found = [str(line) for (line,) in connection.execute("PRAGMA integrity_check")]
    return [] if found == ["ok"] else found
