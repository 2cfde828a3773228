"""The gateway's state on disk: one SQLite file, written once per turn.

epoch          counts the starts of the gateway; incremented before it serves
decision       how each payment ended, in order, written once: a unique index rejects a second
               decision on a payment, and a trigger any change
tally          the number of payments by outcome, which saves counting rows
bank           the address of each registered bank
session        the sessions; password_override: passwords that users chose in place of those in the users
               file (`nodes.storage.sqlite.sessions`)
contradiction  records of gateway and banks that cannot both be true, each once
concern        which decisions concern which user (`nodes.storage.sqlite.history_index`)
resolution     what operators settled by hand, with who and why, written once; covered by link ``link``
recovery       how these records, or a bank's, were rebuilt from those of others, written once; in link ``link``
link, heard    the hash chain over decisions, resolutions and recoveries (`nodes.storage.sqlite.chain_table`)
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import islice
from operator import attrgetter, countOf, itemgetter
from pathlib import Path
from typing import Any, Self

import apsw

from nodes.common.failpoints import failpoint
from nodes.core.hash_chain import Head
from nodes.core.heuristic import Resolution
from nodes.core.models import Contradiction, Decision, Outcome, Payment, PaymentKey, Reason, TransactionKey
from nodes.core.recovery import RECORDS_LOST, Recovery, write_heads
from nodes.recovery.rebuilding import Rebuilt
from nodes.storage.sqlite.chain_table import CHAIN_SCHEMA, ChainTable
from nodes.storage.sqlite.database import (
    CommitCounter,
    copy_database,
    insert_rows,
    open_database,
    pause_checkpoints,
    require_untampered,
    resume_checkpoints,
    select_in,
    translate_corruption,
)
from nodes.storage.sqlite.history_index import HISTORY_SCHEMA, HistoryIndex
from nodes.storage.sqlite.integrity import check_counters, quick_check
from nodes.storage.sqlite.sessions import SESSION_SCHEMA, SessionStore

SCHEMA_VERSION = 9
_RECOVERY_TABLE = """
CREATE TABLE recovery (
    link INTEGER PRIMARY KEY,
    follows INTEGER NOT NULL,
    who TEXT NOT NULL CHECK (who <> ''),
    why TEXT NOT NULL CHECK (why <> ''),
    at_us INTEGER NOT NULL,
    heads TEXT NOT NULL,
    node TEXT NOT NULL
) STRICT;
CREATE TRIGGER recovery_is_written_once_1 BEFORE UPDATE ON recovery
BEGIN SELECT RAISE(ABORT, 'a recovery is written once'); END;
CREATE TRIGGER recovery_is_written_once_2 BEFORE DELETE ON recovery
BEGIN SELECT RAISE(ABORT, 'a recovery is written once'); END;
"""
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
CREATE TABLE tally (
    committed INTEGER NOT NULL,
    declined INTEGER NOT NULL
) STRICT;
INSERT INTO tally VALUES (0, 0);
CREATE TABLE bank (
    name TEXT PRIMARY KEY,
    address TEXT NOT NULL
) STRICT, WITHOUT ROWID;
CREATE TABLE contradiction (
    sequence INTEGER PRIMARY KEY,
    payment_id BLOB NOT NULL,
    payer TEXT NOT NULL,
    epoch INTEGER NOT NULL,
    said TEXT NOT NULL,
    recorded TEXT NOT NULL,
    at_us INTEGER NOT NULL,
    UNIQUE (payment_id, payer, epoch, said)
) STRICT;
CREATE TABLE resolution (
    link INTEGER NOT NULL,
    payment_id BLOB NOT NULL CHECK (length(payment_id) = 16),
    payer TEXT NOT NULL,
    epoch INTEGER NOT NULL,
    is_commit INTEGER NOT NULL CHECK (is_commit IN (0, 1)),
    who TEXT NOT NULL CHECK (who <> ''),
    why TEXT NOT NULL CHECK (why <> ''),
    at_us INTEGER NOT NULL,
    PRIMARY KEY (payment_id, payer, epoch)
) STRICT, WITHOUT ROWID;
CREATE TRIGGER resolution_is_written_once_1 BEFORE UPDATE ON resolution
BEGIN SELECT RAISE(ABORT, 'a resolution is written once'); END;
CREATE TRIGGER resolution_is_written_once_2 BEFORE DELETE ON resolution
BEGIN SELECT RAISE(ABORT, 'a resolution is written once'); END;
"""
    + _RECOVERY_TABLE
)

_UPGRADES = {
    7: f"""
DROP TRIGGER recovery_is_written_once_1;
DROP TRIGGER recovery_is_written_once_2;
ALTER TABLE recovery RENAME TO recovery_7;
{_RECOVERY_TABLE}
INSERT INTO recovery SELECT *, 'gateway' FROM recovery_7;
DROP TABLE recovery_7;
""",  # noqa: S608 - our own text
    8: f"DROP TABLE revoked_token; {SESSION_SCHEMA}",
}

_OUTCOME = attrgetter("outcome")
_PAYMENT_ID = itemgetter(2)
_PARTIES = itemgetter(0, 3, 5, 10)
"""The columns sequence, payer, payee and outcome of a decision."""
_DECISIONS_AT_ONCE = 10_000
_NEWEST_COMMITTED = """
SELECT payment_id, payer, epoch FROM decision
WHERE sequence > (SELECT max(sequence) FROM decision) - 10000 AND outcome = 2 AND ? IN (payer_bank, payee_bank)
ORDER BY sequence DESC LIMIT 1
"""
_BY_PAYMENT_IDS = "SELECT * FROM decision WHERE payment_id IN"
_NEWEST_OWN_EPOCH = """
SELECT coalesce((
    SELECT epoch FROM decision
    WHERE (payment_id, payer, epoch) NOT IN (SELECT payment_id, payer, epoch FROM resolution)
    ORDER BY sequence DESC LIMIT 1
), 0)
"""
"""Excludes operators' resolutions, which may be of an epoch that has not begun here."""
_ROWS = "SELECT * FROM decision WHERE sequence > ? AND sequence <= ? ORDER BY sequence"


class GatewayStore:
    """The only connection to the gateway's database: `open` a file, or pass in a connection that has `SCHEMA`."""

    def __init__(self, connection: apsw.Connection) -> None:
        self._connection = connection
        self._execute = connection.execute
        self._commits = CommitCounter(connection)
        self.chain = ChainTable(connection, "gateway", table="decision", columns="*", acts=self._acts)
        self._index = HistoryIndex(connection)
        self.sessions = SessionStore(connection)
        self._newest_id: bytes = self._execute("SELECT max(payment_id) FROM decision").get or b""

    @property
    def commits(self) -> int:
        """How many transactions were committed since the file was opened."""
        return self._commits.total

    @classmethod
    def open(cls, path: Path) -> Self:
        """Open the file, creating it if necessary; raises `nodes.storage.sqlite.database.DatabaseError`.

        A file that was changed by another program is refused, as far as a quick check can tell.
        """
        connection = open_database(path, SCHEMA, SCHEMA_VERSION, _UPGRADES)
        with translate_corruption(path):
            damage = quick_check(connection, SCHEMA, "decision", "decision_by_payment")
            require_untampered(connection, path, damage or check_counters(connection))
            store = cls(connection)
            require_untampered(connection, path, store.find_alterations())
        return store

    def close(self) -> None:
        """Close the file and release its lock."""
        self.chain.note_heard()
        self._connection.close()

    # -- written ----------------------------------------------------------------

    def begin_epoch(self) -> int:
        """Increment the epoch durably and return it. Call it once per start, before serving."""
        return self._number("UPDATE epoch SET number = number + 1 RETURNING number")

    def write(
        self,
        decisions: Collection[Decision],
        contradictions: Collection[Contradiction],
        now_us: int,
        resolutions: Collection[Resolution] = (),
    ) -> None:
        """Make a turn durable, in one transaction. After an error here the process must end."""
        committed = countOf(map(_OUTCOME, decisions), Outcome.COMMITTED)
        has_declined = committed < len(decisions)
        failpoint("gateway.decline.before-write" if has_declined else "gateway.decision.before-write")
        self._execute("BEGIN IMMEDIATE")
        for resolution in resolutions:
            self._add_resolution(resolution)
        if decisions:
            rows = [made[:2] + made.payment + made[3:] for made in decisions]
            insert_rows(self._connection, "INSERT INTO decision", rows)
            self.chain.append(rows, now_us)
            self._index.add(map(_PARTIES, rows))
            self._newest_id = max(self._newest_id, *map(_PAYMENT_ID, rows))
            self._execute(
                "UPDATE tally SET committed = committed + ?, declined = declined + ?",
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
        self.chain.append([], resolution.at_us, acts=[resolution.act])
        failpoint("gateway.heuristic.before-commit")

    def recover(self, recovery: Recovery, rebuilt: Rebuilt) -> None:
        """Record what the banks' books show; for a file that no gateway serves from yet.

        All logins end, since nobody knows which ones were ended after the file was copied.
        """
        self._execute("BEGIN IMMEDIATE")
        self._execute("DELETE FROM session")
        # These were raised because records were missing here; now they are recovered, or still ``unknown``.
        self._execute(
            "DELETE FROM contradiction WHERE recorded = ? OR epoch > (SELECT number FROM epoch) AND epoch <= ?",
            (RECORDS_LOST, rebuilt.epoch),
        )
        self._execute("UPDATE epoch SET number = max(number, ?)", (rebuilt.epoch,))
        self.chain.jump(recovery.link)
        self._add_recovery(recovery)
        self._execute("COMMIT")
        decisions = iter(rebuilt.decisions)
        while some := list(islice(decisions, _DECISIONS_AT_ONCE)):
            self.write(some, (), recovery.at_us)
        self.write((), rebuilt.unknown, recovery.at_us)

    def accept_bank(self, who: str, why: str, bank: str, head: Head, now_us: int) -> None:
        """Record that an operator had a bank's books rebuilt; ``head`` is their newest link.

        For a file that no gateway serves from yet.
        """
        follows = self.chain.head.number
        heard = self.chain.last_heard(bank)
        given_up = write_heads([heard] if heard else [])
        self.chain.hear(bank, head)
        self._execute("BEGIN IMMEDIATE")
        self._add_recovery(Recovery(follows + 1, follows, who, why, now_us, given_up, bank))
        self._execute("COMMIT")

    def _add_recovery(self, recovery: Recovery) -> None:
        self._execute("INSERT INTO recovery VALUES (?, ?, ?, ?, ?, ?, ?)", recovery)
        self.chain.append([], recovery.at_us, acts=[recovery.act])

    def save_bank(self, name: str, address: str) -> None:
        """Store a bank's address."""
        failpoint("gateway.register.before-write")
        self._execute(
            "INSERT INTO bank VALUES (?, ?) ON CONFLICT (name) DO UPDATE SET address = excluded.address",
            (name, address),
        )

    def forget_banks(self, known: Collection[str]) -> list[str]:
        """Forget banks that are not in ``known`` and have no committed payment; return their names.

        A bank that has paid is never forgotten, since audits need it. Reads decisions until it
        finds such a payment.
        """
        has_paid = "SELECT 1 FROM decision WHERE ? IN (payer_bank, payee_bank) AND outcome = 2 LIMIT 1"
        strays = [name for name in self.banks() if name not in known]
        forgotten = [name for name in strays if self._execute(has_paid, (name,)).fetchone() is None]
        self._connection.executemany("DELETE FROM bank WHERE name = ?", [(name,) for name in forgotten])
        return forgotten

    def copy_to(self, path: Path) -> None:
        """Copy the file, as it is on disk, to ``path``, which must not exist."""
        copy_database(self._connection, path)

    def pause_checkpoints(self) -> None:
        """Leave the file as it is now until `resume_checkpoints`, for a backup."""
        pause_checkpoints(self._connection)

    def resume_checkpoints(self) -> None:
        """Write to the file again."""
        resume_checkpoints(self._connection)

    # -- read -------------------------------------------------------------------

    def let_go_of_pages(self) -> None:
        """Read everything from disk from now on: cached pages would hide what was altered there."""
        self._connection.release_memory()

    def epoch(self) -> int:
        """Return the newest epoch that has begun."""
        return self._number("SELECT number FROM epoch")

    def decided_keys(self) -> Iterator[PaymentKey]:
        """Yield the keys of all decided payments. Reads everything."""
        yield from self._execute("SELECT payment_id, payer FROM decision")

    def last_sequence(self) -> int:
        """Return the sequence of the newest decision, 0 if there is none."""
        return self._number("SELECT coalesce(max(sequence), 0) FROM decision")

    def find_alterations(self) -> list[str]:
        """Describe what other programs have changed, as far as a quick check of the newest records shows it."""
        altered = self.chain.find_breaks()
        decided = sum(self.tally())
        if decided != self.last_sequence():
            altered.append(f"{decided} decisions were counted, but the newest is number {self.last_sequence()}")
        epoch = self._number(_NEWEST_OWN_EPOCH)
        if epoch > self.epoch():
            altered.append(f"the newest decision is of epoch {epoch}, which has not begun")
        acts = "SELECT link FROM resolution UNION ALL SELECT link FROM recovery"
        planted = self._number(f"SELECT count(*) FROM ({acts}) WHERE link > {self.chain.head.number}")  # noqa: S608
        if planted:
            altered.append(f"{planted} recorded operator actions are not covered by any link of the chain")
        if not self._index.is_whole():
            altered.append("the index of users' histories is incomplete")
        return altered

    def tally(self) -> tuple[int, int]:
        """Return how many payments are (committed, declined)."""
        return self._number("SELECT committed FROM tally"), self._number("SELECT declined FROM tally")

    def banks(self) -> dict[str, str]:
        """Return the address of each registered bank."""
        return dict(self._execute("SELECT name, address FROM bank ORDER BY name"))

    def resolutions(self) -> list[tuple[int, Resolution]]:
        """Return all resolutions by operators, each with the number of the link that covers it."""
        rows: Any = self._execute("SELECT * FROM resolution ORDER BY link")
        return [(link, Resolution(*row)._replace(commit=bool(row[3]))) for link, *row in rows]

    def recoveries(self) -> list[Recovery]:
        """Return the recoveries of these records and of banks' books, oldest first."""
        rows: Any = self._execute("SELECT * FROM recovery ORDER BY link")
        return [Recovery(*row) for row in rows]

    def _acts(self, after: int, until: int) -> dict[int, tuple[Sequence[str], int | None]]:
        recoveries = {recovery.link: recovery for recovery in self.recoveries()}
        acts: dict[int, list[str]] = {link: [recovery.act] for link, recovery in recoveries.items()}
        for link, resolution in self.resolutions():
            acts.setdefault(link, []).append(resolution.act)
        follows = {link: recovery.follows for link, recovery in recoveries.items()}
        return {link: (lines, follows.get(link)) for link, lines in acts.items() if after < link <= until}

    def contradictions(self) -> list[Contradiction]:
        """Return all contradictions on record."""
        rows: Any = self._execute("SELECT payment_id, payer, epoch, said, recorded FROM contradiction")
        return [Contradiction(*row) for row in rows]

    def read_rows(self, after: int, until: int) -> list[tuple[Any, ...]]:
        """Return the rows of decisions with sequences in (after, until]."""
        return self._execute(_ROWS, (after, until)).fetchall()

    def find_decisions(self, keys: Iterable[PaymentKey]) -> dict[PaymentKey, Decision]:
        """Return the decisions on those of the keys that have one.

        Ids above all recorded ones need no look-up, which covers most new ids, since they grow with time.
        """
        wanted = {key for key in keys if key[0] <= self._newest_id}
        found: dict[PaymentKey, Decision] = {}
        for row in select_in(self._connection, _BY_PAYMENT_IDS, [payment_id for payment_id, _ in wanted]):
            key = row[2], row[3]
            if key in wanted:
                found[key] = _decision(row)
        return found

    def newest_committed(self, bank: str) -> TransactionKey | None:
        """Return a bank's newest committed transaction, or None if it has none among the newest decisions."""
        newest: Any = self._execute(_NEWEST_COMMITTED, (bank,)).fetchall()
        return next(iter(newest), None)

    def has_committed(self, transaction: TransactionKey) -> bool:
        """Tell whether a transaction was committed, by votes or by an operator."""
        key = transaction[:2]
        decision = self.find_decisions([key]).get(key)
        if decision is not None and decision.is_committed and decision.epoch == transaction[2]:
            return True
        return any(word.commit and word.transaction == transaction for _, word in self.resolutions())

    def decisions_of(self, payment_id: bytes) -> list[Decision]:
        """Return the decisions under a payment id, one for each user who used it."""
        rows = self._execute("SELECT * FROM decision WHERE payment_id = ?", (payment_id,))
        return [_decision(row) for row in rows]

    def decisions_since(self, sequence: int) -> Iterator[Decision]:
        """Yield the decisions after ``sequence``, oldest first."""
        return map(_decision, self._execute(_ROWS, (sequence, 2**63 - 1)))

    def history(self, user: str, before: int, limit: int) -> list[Decision]:
        """Return up to ``limit`` decisions that concern ``user``, with sequences below ``before``, newest first.

        These are the user's own payments, whatever their outcome, and committed payments from
        others. Another user's declined attempt is not visible.
        """
        query = "SELECT * FROM decision WHERE sequence = ?"
        found = (
            self._execute(query, (sequence,)).fetchone() for sequence in self._index.find(user, before, limit)
        )
        return [_decision(row) for row in found if row]

    def _number(self, query: str) -> int:
        [(number,)] = self._execute(query).fetchall()
        assert isinstance(number, int)
        return number


def _decision(row: tuple[Any, ...]) -> Decision:
    sequence, epoch, *payment, outcome, reason, created_at_us, decided_at_us = row
    return Decision(
        sequence, epoch, Payment(*payment), Outcome(outcome), Reason(reason), created_at_us, decided_at_us
    )
