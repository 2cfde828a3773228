"""The gateway's database: one SQLite file, committed once per batch.

Its tables:

    epoch           the number of starts of the gateway, incremented before it serves
    decision        the outcome of each payment, in order. A unique index on the idempotency key rejects a
                    second decision, and triggers reject any change
    counters        the number of payments by outcome, which avoids counting rows
    bank            the address of each registered bank
    contradiction   conflicts between the records of the gateway and a bank, each stored once
    resolution      heuristic decisions, each with its chain ``entry``
    recovery        recoveries of this database or of a bank's ledger, each with its chain ``entry``

The sibling modules `chain_table`, `history_index` and `sessions` add their own tables to the file.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import islice
from operator import attrgetter, countOf, itemgetter
from pathlib import Path
from typing import Any, Self

import apsw

from nodes.common.failpoints import failpoint
from nodes.core.hash_chain import ChainHead
from nodes.core.heuristic import Resolution
from nodes.core.models import Contradiction, Decision, Outcome, Payment, PaymentKey, Reason, TransactionKey
from nodes.core.records import GATEWAY, RECORDS_LOST, RebuiltRecords, Recovery, encode_checkpoints
from nodes.storage.sqlite.chain_table import CHAIN_SCHEMA, ChainTable
from nodes.storage.sqlite.database import (
    insert_rows,
    open_database,
    require_untampered,
    select_in,
    translate_corruption,
)
from nodes.storage.sqlite.history_index import HISTORY_SCHEMA, HistoryIndex
from nodes.storage.sqlite.integrity import check_counters, quick_check
from nodes.storage.sqlite.sessions import SESSION_SCHEMA, SessionStore
from nodes.storage.sqlite.store import Store

SCHEMA_VERSION = 11
SCHEMA = (
    CHAIN_SCHEMA
    + HISTORY_SCHEMA
    + SESSION_SCHEMA
    + """
CREATE TABLE epoch (
    number INTEGER NOT NULL
) STRICT;
INSERT INTO epoch VALUES (0);
CREATE TABLE decision (
    sequence INTEGER PRIMARY KEY,
    epoch INTEGER NOT NULL,
    payment_id BLOB NOT NULL CHECK (length(payment_id) = 16),
    payer TEXT NOT NULL,
    payer_bank TEXT NOT NULL,
    payee TEXT NOT NULL,
    payee_bank TEXT NOT NULL,
    amount_minor INTEGER NOT NULL CHECK (amount_minor > 0 OR outcome = 3),
    currency TEXT NOT NULL,
    memo TEXT NOT NULL,
    outcome INTEGER NOT NULL CHECK (outcome IN (2, 3)),
    reason INTEGER NOT NULL,
    created_at_us INTEGER NOT NULL,
    decided_at_us INTEGER NOT NULL
) STRICT;
CREATE UNIQUE INDEX decision_by_payment ON decision (payment_id, payer);
CREATE TRIGGER decision_is_written_once_1 BEFORE UPDATE ON decision
BEGIN SELECT RAISE(ABORT, 'a decision is written once'); END;
CREATE TRIGGER decision_is_written_once_2 BEFORE DELETE ON decision
BEGIN SELECT RAISE(ABORT, 'a decision is written once'); END;
CREATE TABLE counters (
    committed INTEGER NOT NULL,
    declined INTEGER NOT NULL
) STRICT;
INSERT INTO counters VALUES (0, 0);
CREATE TABLE bank (
    name TEXT PRIMARY KEY,
    address TEXT NOT NULL
) STRICT, WITHOUT ROWID;
CREATE TABLE contradiction (
    sequence INTEGER PRIMARY KEY,
    payment_id BLOB NOT NULL,
    payer TEXT NOT NULL,
    epoch INTEGER NOT NULL,
    received TEXT NOT NULL,
    recorded TEXT NOT NULL,
    at_us INTEGER NOT NULL,
    UNIQUE (payment_id, payer, epoch, received)
) STRICT;
CREATE TABLE resolution (
    entry INTEGER NOT NULL,
    payment_id BLOB NOT NULL CHECK (length(payment_id) = 16),
    payer TEXT NOT NULL,
    epoch INTEGER NOT NULL,
    is_commit INTEGER NOT NULL CHECK (is_commit IN (0, 1)),
    actor TEXT NOT NULL CHECK (actor <> ''),
    reason TEXT NOT NULL CHECK (reason <> ''),
    at_us INTEGER NOT NULL,
    PRIMARY KEY (payment_id, payer, epoch)
) STRICT, WITHOUT ROWID;
CREATE TRIGGER resolution_is_written_once_1 BEFORE UPDATE ON resolution
BEGIN SELECT RAISE(ABORT, 'a resolution is written once'); END;
CREATE TRIGGER resolution_is_written_once_2 BEFORE DELETE ON resolution
BEGIN SELECT RAISE(ABORT, 'a resolution is written once'); END;
CREATE TABLE recovery (
    entry INTEGER PRIMARY KEY,
    follows INTEGER NOT NULL,
    actor TEXT NOT NULL CHECK (actor <> ''),
    reason TEXT NOT NULL CHECK (reason <> ''),
    at_us INTEGER NOT NULL,
    heads TEXT NOT NULL,
    node TEXT NOT NULL
) STRICT;
CREATE TRIGGER recovery_is_written_once_1 BEFORE UPDATE ON recovery
BEGIN SELECT RAISE(ABORT, 'a recovery is written once'); END;
CREATE TRIGGER recovery_is_written_once_2 BEFORE DELETE ON recovery
BEGIN SELECT RAISE(ABORT, 'a recovery is written once'); END;
"""
)

_OUTCOME = attrgetter("outcome")
_PAYMENT_ID = itemgetter(2)
_PARTIES = itemgetter(0, 3, 5, 10)
"""The columns sequence, payer, payee and outcome of a decision."""
_RECOVERY_BATCH = 10_000
_NEWEST_COMMITTED = """
SELECT payment_id, payer, epoch FROM decision
WHERE sequence > (SELECT max(sequence) FROM decision) - 10000 AND outcome = 2 AND ? IN (payer_bank, payee_bank)
ORDER BY sequence DESC LIMIT 1
"""
_BY_PAYMENT_IDS = "SELECT * FROM decision WHERE payment_id IN"
_NEWEST_DECISION_EPOCH = """
SELECT coalesce((
    SELECT epoch FROM decision
    WHERE (payment_id, payer, epoch) NOT IN (SELECT payment_id, payer, epoch FROM resolution)
    ORDER BY sequence DESC LIMIT 1
), 0)
"""
"""It excludes heuristic decisions, whose epoch can be ahead of the gateway's."""
_ROWS = "SELECT * FROM decision WHERE sequence > ? AND sequence <= ? ORDER BY sequence"


class GatewayStore(Store):
    """The only connection to the gateway's database. Use `open`, or pass a connection that has `SCHEMA`."""

    def __init__(self, connection: apsw.Connection) -> None:
        super().__init__(
            connection, ChainTable(connection, GATEWAY, table="decision", columns="*", actions=self._load_actions)
        )
        self._history = HistoryIndex(connection)
        self.sessions = SessionStore(connection)
        self._newest_id: bytes = self._execute("SELECT max(payment_id) FROM decision").get or b""

    @classmethod
    def open(cls, path: Path) -> Self:
        """Open the database, creating it if necessary.

        Raises `nodes.storage.sqlite.database.DatabaseError`, also if the file has another schema version or
        fails `check_tampering`.
        """
        connection = open_database(path, SCHEMA, SCHEMA_VERSION)
        with translate_corruption(path):
            damage = quick_check(connection, SCHEMA, "decision", "decision_by_payment")
            require_untampered(connection, path, damage or check_counters(connection))
            store = cls(connection)
            require_untampered(connection, path, store.check_tampering())
        return store

    # -- writes -----------------------------------------------------------------

    def begin_epoch(self) -> int:
        """Increment the epoch durably and return it. Call it once at startup, before serving."""
        return int(self._execute("UPDATE epoch SET number = number + 1 RETURNING number").get)

    def commit(
        self,
        decisions: Collection[Decision],
        contradictions: Collection[Contradiction],
        now_us: int,
        resolutions: Collection[Resolution] = (),
    ) -> None:
        """Write the records of a batch in one transaction (group commit). After an error the process must exit."""
        committed = countOf(map(_OUTCOME, decisions), Outcome.COMMITTED)
        has_declined = committed < len(decisions)
        failpoint("gateway.decline.before-write" if has_declined else "gateway.decision.before-write")
        self._execute("BEGIN IMMEDIATE")
        for resolution in resolutions:
            self._add_resolution(resolution)
        if decisions:
            rows = [decision[:2] + decision.payment + decision[3:] for decision in decisions]
            insert_rows(self._connection, "INSERT INTO decision", rows)
            self.chain.append(rows, now_us)
            self._history.add(map(_PARTIES, rows))
            self._newest_id = max(self._newest_id, *map(_PAYMENT_ID, rows))
            self._execute(
                "UPDATE counters SET committed = committed + ?, declined = declined + ?",
                (committed, len(decisions) - committed),
            )
        if contradictions:
            self._connection.executemany(
                "INSERT OR IGNORE INTO contradiction VALUES (NULL, ?, ?, ?, ?, ?, ?)",
                [(*contradiction, now_us) for contradiction in contradictions],
            )
            failpoint("gateway.conflict.before-commit")
        failpoint("gateway.decision.before-commit")
        self._execute("COMMIT")
        if resolutions:
            failpoint("gateway.heuristic.after-commit")
        failpoint("gateway.decline.after-commit" if has_declined else "gateway.decision.after-commit")

    def _add_resolution(self, resolution: Resolution) -> None:
        row = self.chain.head.number + 1, *resolution
        self._execute("INSERT INTO resolution VALUES (?, ?, ?, ?, ?, ?, ?, ?)", row)
        self.chain.append([], resolution.at_us, actions=[resolution.action])
        failpoint("gateway.heuristic.before-commit")

    def recover(self, recovery: Recovery, rebuilt: RebuiltRecords) -> None:
        """Store the records rebuilt from the banks' ledgers. No gateway may be serving this file.

        All sessions end, because it is unknown which ones were revoked after the file was copied.
        """
        self._execute("BEGIN IMMEDIATE")
        self._execute("DELETE FROM session")
        # Missing records caused these contradictions. Each is now recovered or listed in ``rebuilt.unknown``.
        self._execute(
            "DELETE FROM contradiction WHERE recorded = ? OR epoch > (SELECT number FROM epoch) AND epoch <= ?",
            (RECORDS_LOST, rebuilt.epoch),
        )
        self._execute("UPDATE epoch SET number = max(number, ?)", (rebuilt.epoch,))
        self.chain.skip_to(recovery.entry)
        self._add_recovery(recovery)
        self._execute("COMMIT")
        decisions = iter(rebuilt.decisions)
        while batch := list(islice(decisions, _RECOVERY_BATCH)):
            self.commit(batch, (), recovery.at_us)
        self.commit((), rebuilt.unknown, recovery.at_us)

    def record_bank_recovery(self, actor: str, reason: str, bank: str, head: ChainHead, now_us: int) -> None:
        """Record that an operator rebuilt a bank's ledger, whose new chain head is ``head``.

        No gateway may be serving this file.
        """
        follows = self.chain.head.number
        checkpoint = self.chain.last_checkpoint(bank)
        superseded = encode_checkpoints([checkpoint] if checkpoint else [])
        self.chain.add_checkpoint(bank, head)
        self._execute("BEGIN IMMEDIATE")
        self._add_recovery(Recovery(follows + 1, follows, actor, reason, now_us, superseded, bank))
        self._execute("COMMIT")

    def _add_recovery(self, recovery: Recovery) -> None:
        self._execute("INSERT INTO recovery VALUES (?, ?, ?, ?, ?, ?, ?)", recovery)
        self.chain.append([], recovery.at_us, actions=[recovery.action])

    def save_bank(self, name: str, address: str) -> None:
        """Store a bank's address."""
        failpoint("gateway.register.before-write")
        self._execute(
            "INSERT INTO bank VALUES (?, ?) ON CONFLICT (name) DO UPDATE SET address = excluded.address",
            (name, address),
        )

    def forget_banks(self, known: Collection[str]) -> list[str]:
        """Delete the banks that are not in ``known`` and have no committed payment, and return their names.

        Audits need every bank that has a committed payment. This scans the decisions until it finds one.
        """
        has_paid = "SELECT 1 FROM decision WHERE ? IN (payer_bank, payee_bank) AND outcome = 2 LIMIT 1"
        unlisted = [name for name in self.banks() if name not in known]
        forgotten = [name for name in unlisted if self._execute(has_paid, (name,)).fetchone() is None]
        self._connection.executemany("DELETE FROM bank WHERE name = ?", [(name,) for name in forgotten])
        return forgotten

    # -- reads ------------------------------------------------------------------

    def epoch(self) -> int:
        """Return the current epoch."""
        return int(self._execute("SELECT number FROM epoch").get)

    def decided_keys(self) -> Iterator[PaymentKey]:
        """Yield the keys of all decided payments. This scans the whole table."""
        yield from self._execute("SELECT payment_id, payer FROM decision")

    def last_sequence(self) -> int:
        """Return the sequence of the newest decision, or 0 if there is none."""
        return int(self._execute("SELECT coalesce(max(sequence), 0) FROM decision").get)

    def check_tampering(self) -> list[str]:
        """Return the signs of tampering that a quick check of the newest records finds."""
        errors = self.chain.check_entries()
        decided = sum(self.counters())
        if decided != self.last_sequence():
            errors.append(f"{decided} decisions were counted, but the newest is number {self.last_sequence()}")
        epoch = int(self._execute(_NEWEST_DECISION_EPOCH).get)
        if epoch > self.epoch():
            errors.append(f"the newest decision is of epoch {epoch}, which has not started")
        unchained = sum(entry > self.chain.head.number for entry in self._load_actions())
        if unchained:
            errors.append(f"{unchained} recorded operator actions are not covered by the hash chain")
        if not self._history.is_complete():
            errors.append("the payment history index is incomplete")
        return errors

    def counters(self) -> tuple[int, int]:
        """Return the number of (committed, declined) payments."""
        counters: tuple[int, int] = self._execute("SELECT committed, declined FROM counters").get
        return counters

    def banks(self) -> dict[str, str]:
        """Return the address of each registered bank."""
        return dict(self._execute("SELECT name, address FROM bank ORDER BY name"))

    def resolutions(self) -> list[tuple[int, Resolution]]:
        """Return all heuristic decisions, each with the number of the chain entry that covers it."""
        rows: Any = self._execute("SELECT * FROM resolution ORDER BY entry")
        return [(entry, Resolution(*row)._replace(commit=bool(row[3]))) for entry, *row in rows]

    def recoveries(self) -> list[Recovery]:
        """Return the recoveries of this database and of the banks' ledgers, oldest first."""
        rows: Any = self._execute("SELECT * FROM recovery ORDER BY entry")
        return [Recovery(*row) for row in rows]

    def _load_actions(self) -> dict[int, tuple[Sequence[str], int | None]]:
        recoveries = {recovery.entry: recovery for recovery in self.recoveries()}
        actions: dict[int, list[str]] = {entry: [recovery.action] for entry, recovery in recoveries.items()}
        for entry, resolution in self.resolutions():
            actions.setdefault(entry, []).append(resolution.action)
        follows = {entry: recovery.follows for entry, recovery in recoveries.items()}
        return {entry: (texts, follows.get(entry)) for entry, texts in actions.items()}

    def contradictions(self) -> list[Contradiction]:
        """Return all stored contradictions."""
        rows: Any = self._execute("SELECT payment_id, payer, epoch, received, recorded FROM contradiction")
        return [Contradiction(*row) for row in rows]

    def read_rows(self, after: int, until: int) -> list[tuple[Any, ...]]:
        """Return the rows of decisions with sequences in (after, until]."""
        return self._execute(_ROWS, (after, until)).fetchall()

    def load_decisions(self, keys: Iterable[PaymentKey]) -> dict[PaymentKey, Decision]:
        """Return the stored decisions under these idempotency keys.

        An id above all stored ones needs no lookup. That covers most new payments, because UUIDv7 grows with time.
        """
        wanted = {key for key in keys if key[0] <= self._newest_id}
        found: dict[PaymentKey, Decision] = {}
        for row in select_in(self._connection, _BY_PAYMENT_IDS, [payment_id for payment_id, _ in wanted]):
            key = row[2], row[3]
            if key in wanted:
                found[key] = _decision_from_row(row)
        return found

    def newest_committed(self, bank: str) -> TransactionKey | None:
        """Return a bank's newest committed transaction, or None if the last 10,000 decisions have none."""
        newest: Any = self._execute(_NEWEST_COMMITTED, (bank,)).fetchall()
        return next(iter(newest), None)

    def has_committed(self, transaction: TransactionKey) -> bool:
        """Return whether a transaction was committed, by votes or by a heuristic decision."""
        key = transaction[:2]
        decision = self.load_decisions([key]).get(key)
        if decision is not None and decision.is_committed and decision.epoch == transaction[2]:
            return True
        return any(each.commit and each.transaction == transaction for _, each in self.resolutions())

    def decisions_of(self, payment_id: bytes) -> list[Decision]:
        """Return the decisions under a payment id, one for each user actor used it."""
        rows = self._execute("SELECT * FROM decision WHERE payment_id = ?", (payment_id,))
        return [_decision_from_row(row) for row in rows]

    def decisions_since(self, sequence: int) -> Iterator[Decision]:
        """Yield the decisions after ``sequence``, oldest first."""
        return map(_decision_from_row, self._execute(_ROWS, (sequence, 2**63 - 1)))

    def history(self, user: str, before: int, limit: int) -> list[Decision]:
        """Return up to ``limit`` decisions from the history of ``user`` below sequence ``before``, newest first.

        A history has all of the user's own payments, and the incoming payments that committed.
        """
        query = "SELECT * FROM decision WHERE sequence = ?"
        found = (
            self._execute(query, (sequence,)).fetchone()
            for sequence in self._history.sequences(user, before, limit)
        )
        return [_decision_from_row(row) for row in found if row]


def _decision_from_row(row: tuple[Any, ...]) -> Decision:
    sequence, epoch, *payment, outcome, reason, created_at_us, decided_at_us = row
    return Decision(
        sequence, epoch, Payment(*payment), Outcome(outcome), Reason(reason), created_at_us, decided_at_us
    )
