"""A bank's books on disk: one SQLite file, written once per turn.

    account   the sums of each account, stored so that they need not be recomputed
    hold      money reserved for transactions in doubt; a row lives from vote to decision, and
              is numbered, so that holds made together are deleted as one range of numbers
    journal   how each transaction ended, in order, never changed: the source of all balances
    link, heard   the hash chain over the journal (`nodes.storage.sqlite.chain_table`)

The database enforces the main rules a second time: SQL rejects a customer's available balance below
zero, and any change to the journal, whatever the code above does.
"""

import json
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from operator import attrgetter
from pathlib import Path
from typing import Any, NamedTuple, Self

import apsw

from nodes.bank.snapshot import AccountsAtCut
from nodes.common.failpoints import failpoint
from nodes.core.ledger import (
    BALANCE_MAX,
    Account,
    Changes,
    Entry,
    Hold,
    compare_accounts,
    find_other_bank,
    paid_in_account,
)
from nodes.core.models import Outcome, PaymentKey, Reason, TransactionKey
from nodes.core.settlement import Clearing
from nodes.storage.sqlite.chain_table import CHAIN_SCHEMA, ChainTable
from nodes.storage.sqlite.database import (
    CommitCounter,
    DatabaseError,
    copy_database,
    insert_rows,
    open_database,
    pause_checkpoints,
    require_untampered,
    resume_checkpoints,
    select_in,
    translate_corruption,
)
from nodes.storage.sqlite.integrity import quick_check

SCHEMA_VERSION = 3
_HOLD_TABLE = """
CREATE TABLE hold (
    number INTEGER PRIMARY KEY,
    payment_id BLOB NOT NULL CHECK (length(payment_id) = 16),
    payer TEXT NOT NULL,
    epoch INTEGER NOT NULL,
    debit_account TEXT NOT NULL,
    credit_account TEXT NOT NULL,
    amount_minor INTEGER NOT NULL CHECK (amount_minor > 0),
    currency TEXT NOT NULL,
    at_us INTEGER NOT NULL
) STRICT;
"""
SCHEMA = (
    CHAIN_SCHEMA
    + _HOLD_TABLE
    + """
CREATE TABLE bank (
    name TEXT NOT NULL
) STRICT;
CREATE TABLE account (
    name TEXT PRIMARY KEY,
    currency TEXT NOT NULL,
    posted INTEGER NOT NULL,
    held INTEGER NOT NULL CHECK (held >= 0),
    incoming INTEGER NOT NULL CHECK (incoming >= 0),
    CHECK (posted >= held OR name GLOB '@*')
) STRICT, WITHOUT ROWID;
CREATE TABLE journal (
    sequence INTEGER PRIMARY KEY,
    payment_id BLOB CHECK (length(payment_id) = 16),
    payer TEXT NOT NULL,
    epoch INTEGER NOT NULL,
    outcome INTEGER NOT NULL CHECK (outcome IN (2, 3)),
    reason INTEGER NOT NULL,
    debit_account TEXT NOT NULL,
    credit_account TEXT NOT NULL,
    amount_minor INTEGER NOT NULL CHECK (amount_minor >= 0),
    currency TEXT NOT NULL,
    at_us INTEGER NOT NULL,
    CHECK (outcome = 3 OR amount_minor > 0)
) STRICT;
CREATE UNIQUE INDEX journal_by_transaction ON journal (payment_id, payer, epoch);
CREATE TRIGGER journal_is_append_only_1 BEFORE UPDATE ON journal
BEGIN SELECT RAISE(ABORT, 'the journal is written once'); END;
CREATE TRIGGER journal_is_append_only_2 BEFORE DELETE ON journal
BEGIN SELECT RAISE(ABORT, 'the journal is written once'); END;
"""
)

_UPGRADES = {
    2: f"""
ALTER TABLE hold RENAME TO hold_2;
{_HOLD_TABLE}
INSERT INTO hold SELECT NULL, * FROM hold_2 ORDER BY at_us;
DROP TABLE hold_2;
"""  # noqa: S608 - our own text
}

_ENTRY = "payment_id, payer, epoch, outcome, reason, debit_account, credit_account, amount_minor, currency, at_us"

_PAYMENT_ID = attrgetter("payment_id")

_FOLDED_AT_START = 500_000
"""Up to this many accounts and entries are compared one by one when the bank starts: at most half a second."""

_OPENED_AT_ONCE = 5_000
"""Accounts per link of the chain: each start reads the newest links again, with everything they cover."""

_NEWEST_POSTED = """
SELECT payment_id, payer, epoch FROM journal
WHERE sequence > (SELECT max(sequence) FROM journal) - 10000 AND outcome = 2 AND payment_id IS NOT NULL
ORDER BY sequence DESC LIMIT 1
"""
_SUMS = """
SELECT {side}, sum(amount_minor >> 32), sum(amount_minor & 0xffffffff)
FROM journal WHERE outcome = 2 GROUP BY {side}
"""
"""Summed in halves: over the years more money passes through an account than fits into 64 bits, and SQLite rejects
such a sum."""
_PROMISES = "(held OR incoming OR name IN (SELECT debit_account FROM hold UNION SELECT credit_account FROM hold))"
_PROMISING = f"SELECT * FROM account WHERE {_PROMISES}"  # noqa: S608 - our own text
_SUMS_OF_OTHERS = f"""
SELECT currency, sum(posted >> 32), sum(posted & 0xffffffff)
FROM account WHERE NOT {_PROMISES} GROUP BY currency
"""  # noqa: S608 - our own text
_BY_PAYMENT_IDS = "SELECT * FROM journal WHERE payment_id IN"
_ROWS = (
    "SELECT sequence, coalesce(payment_id, x''), payer, epoch, outcome, reason, debit_account, credit_account,"
    " amount_minor, currency, at_us FROM journal WHERE sequence > ? AND sequence <= ? ORDER BY sequence"
)


class CurrencySums(NamedTuple):
    """One currency's sums over all accounts, in minor units."""

    customers: int
    paid_in: int
    held: int
    due_to: dict[str, int]


class BankStore:
    """The only connection to a bank's database: `open` a file, or pass in a connection that has `SCHEMA`."""

    def __init__(self, connection: apsw.Connection) -> None:
        self._connection = connection
        self._execute = connection.execute
        self._commits = CommitCounter(connection)
        name = connection.execute("SELECT name FROM bank").fetchone()
        self.chain = ChainTable(connection, name[0] if name else "", table="journal", columns=_ENTRY)
        self._newest_id: bytes = self._execute("SELECT max(payment_id) FROM journal").get or b""
        numbered = self._execute("SELECT payment_id, payer, number FROM hold")
        self._hold_numbers: dict[PaymentKey, int] = {(key[0], key[1]): number for *key, number in numbered}
        self._last_hold_number = max(self._hold_numbers.values(), default=0)
        self._kept: list[AccountsAtCut] = []

    @property
    def commits(self) -> int:
        """How many transactions were committed since the file was opened."""
        return self._commits.total

    @classmethod
    def open(cls, path: Path, bank: str) -> Self:
        """Open the books of ``bank``, creating them if necessary.

        Raises `nodes.storage.sqlite.database.DatabaseError`, also if the file has another bank's books, or if
        another program has changed the books, as far as `find_alterations` can tell.
        """
        connection = open_database(path, SCHEMA, SCHEMA_VERSION, _UPGRADES)
        with translate_corruption(path):
            require_untampered(
                connection, path, quick_check(connection, SCHEMA, "journal", "journal_by_transaction")
            )
        kept = connection.execute("SELECT name FROM bank").fetchone()
        if kept is None:
            connection.execute("INSERT INTO bank VALUES (?)", (bank,))
        elif kept[0] != bank:
            connection.close()
            raise DatabaseError(f"{path} has the books of {kept[0]}, not of {bank}: use the right --database")
        with translate_corruption(path):
            store = cls(connection)
            require_untampered(connection, path, store.find_alterations())
        return store

    def close(self) -> None:
        """Close the file and release its lock."""
        self.chain.note_heard()
        self._connection.close()

    # -- written ----------------------------------------------------------------

    def write(self, changes: Changes, now_us: int) -> None:
        """Make a turn durable, in one transaction. After an error here the process must end."""
        failpoint("bank.batch.before-write")
        self._execute("BEGIN IMMEDIATE")
        if changes.released:
            self._remove_holds(changes.released)
        if changes.holds:
            self._add_holds(changes.holds)
        if changes.entries:
            self._add_entries(changes.entries, now_us)
            self._newest_id = max(self._newest_id, *map(_PAYMENT_ID, changes.entries))
        if changes.accounts:
            self._write_accounts(changes.accounts)
        if changes.holds:
            failpoint("bank.hold.before-commit")
        if changes.entries:
            failpoint("bank.entry.before-commit")
        self._execute("COMMIT")
        failpoint("bank.batch.after-commit")

    def _write_accounts(self, accounts: Iterable[Account]) -> None:
        rows = sorted([(each.name, each.currency, each.posted, each.held, each.incoming) for each in accounts])
        self._note_for_cuts([row[0] for row in rows])
        sums = "posted = excluded.posted, held = excluded.held, incoming = excluded.incoming"
        insert_rows(self._connection, "INSERT INTO account", rows, f"ON CONFLICT (name) DO UPDATE SET {sums}")

    def keep_accounts(self) -> AccountsAtCut:
        """Keep all accounts as they are now, for an auditor who reads them later.

        From now on reads come from disk: cached pages would hide what was altered there.
        """
        self._connection.release_memory()
        self._kept.append(AccountsAtCut(self._connection))
        return self._kept[-1]

    def _note_for_cuts(self, names: Collection[str]) -> None:
        for kept in self._kept:
            kept.note(names)
        self._kept = [kept for kept in self._kept if not kept.is_over]

    def open_accounts(self, opening_minor: Mapping[str, int], currency: str, now_us: int) -> int:
        """Open the missing ones of these accounts, each with its opening balance; return how many.

        The money comes from outside: each opening is a journal entry against the paid-in account.
        """
        unopened = iter(self.find_unopened(opening_minor).items())
        opened = 0
        while some := dict(islice(unopened, _OPENED_AT_ONCE)):
            self._open_accounts(some, currency, now_us)
            opened += len(some)
        return opened

    def _open_accounts(self, opening_minor: Mapping[str, int], currency: str, now_us: int) -> None:
        paid_in = paid_in_account(currency)
        entries: list[tuple[Any, ...]] = []
        self._execute("BEGIN IMMEDIATE")
        self._note_for_cuts([paid_in, *opening_minor])
        for user, amount_minor in opening_minor.items():
            self._add_to_account(user, currency, amount_minor)
            if amount_minor:
                self._add_to_account(paid_in, currency, -amount_minor)
                committed = Outcome.COMMITTED, Reason.NONE
                entries.append((None, user, 0, *committed, paid_in, user, amount_minor, currency, now_us))
        if entries:
            self._add_entries(entries, now_us)
        failpoint("bank.accounts.before-commit")
        self._execute("COMMIT")
        failpoint("bank.accounts.after-commit")

    def _add_holds(self, holds: Sequence[Hold]) -> None:
        numbers = {hold[:2]: number for number, hold in enumerate(holds, self._last_hold_number + 1)}
        if len(numbers) < len(holds) or not self._hold_numbers.keys().isdisjoint(numbers):
            raise apsw.ConstraintError("a payment has one hold")
        rows = [(number, *hold) for number, hold in zip(numbers.values(), holds, strict=True)]
        insert_rows(self._connection, "INSERT INTO hold", rows)
        self._hold_numbers |= numbers
        self._last_hold_number += len(holds)

    def _remove_holds(self, keys: Iterable[PaymentKey]) -> None:
        known = self._hold_numbers
        numbers = sorted([number for key in keys if (number := known.pop(key, None)) is not None])
        self._connection.executemany("DELETE FROM hold WHERE number BETWEEN ? AND ?", _find_runs(numbers))

    def _add_entries(self, entries: Sequence[tuple[Any, ...]], now_us: int) -> None:
        insert_rows(self._connection, f"INSERT INTO journal ({_ENTRY})", entries)
        self.chain.append(entries, now_us)

    def _add_to_account(self, name: str, currency: str, amount_minor: int) -> None:
        self._execute(
            "INSERT INTO account VALUES (?, ?, ?, 0, 0)"
            " ON CONFLICT (name) DO UPDATE SET posted = posted + excluded.posted",
            (name, currency, amount_minor),
        )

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

    def find_account(self, name: str) -> Account | None:
        """Return the account as it is on disk."""
        row = self._execute(
            "SELECT name, currency, posted, held, incoming FROM account WHERE name = ?", (name,)
        ).fetchone()
        return Account(*row) if row else None

    def accounts(self) -> list[Account]:
        """Return all accounts as they are on disk."""
        return [Account(*row) for row in self._execute("SELECT * FROM account")]

    def holds(self) -> list[Hold]:
        """Return all holds, oldest first."""
        return [Hold(*row) for _, *row in self._execute("SELECT * FROM hold ORDER BY at_us")]

    def find_entries(self, keys: Iterable[PaymentKey]) -> dict[PaymentKey, Entry]:
        """Return the newest epoch's journal entry for each of the keys that has one.

        Ids above all recorded ones need no look-up, which covers most new ids, since they grow with time.
        """
        wanted = {key for key in keys if key[0] <= self._newest_id}
        found: dict[PaymentKey, Entry] = {}
        for row in select_in(self._connection, _BY_PAYMENT_IDS, [payment_id for payment_id, _ in wanted]):
            key = row[1], row[2]
            if key in wanted and (key not in found or found[key].epoch < row[3]):
                found[key] = _entry(row)
        return found

    def newest_posted(self) -> TransactionKey | None:
        """Return the newest transaction that moved money, or None if there is none among the newest entries."""
        newest: Any = self._execute(_NEWEST_POSTED).fetchall()
        return next(iter(newest), None)

    def entries_of(self, payment_id: bytes) -> list[Entry]:
        """Return every journal entry of a payment id, for any payer."""
        rows = self._execute("SELECT * FROM journal WHERE payment_id = ? ORDER BY payer, epoch", (payment_id,))
        return [_entry(row) for row in rows]

    def find_unopened(self, opening_minor: Mapping[str, int]) -> dict[str, int]:
        """Return those of the accounts that do not exist."""
        query = "SELECT key, value FROM json_each(?) WHERE NOT EXISTS (SELECT 1 FROM account WHERE name = key)"
        return dict(self._execute(query, (json.dumps(opening_minor),)))

    def openings_of(self, users: Iterable[str]) -> dict[str, int]:
        """Return the opening balances, in minor units, of those users' accounts that were opened with money."""
        query = (
            "SELECT payer, sum(amount_minor) FROM json_each(?) CROSS JOIN journal"
            " ON payment_id IS NULL AND payer = value GROUP BY payer"
        )
        return dict(self._execute(query, (json.dumps(list(users)),)))

    def all_openings(self) -> Iterator[dict[str, int]]:
        """Yield the same for all accounts, some thousand at a time."""
        query = (
            "SELECT payer, sum(amount_minor) FROM journal WHERE payment_id IS NULL AND payer > ?"
            " GROUP BY payer ORDER BY payer LIMIT ?"
        )
        last = ""
        while opened := dict(self._execute(query, (last, _OPENED_AT_ONCE))):
            yield opened
            last = max(opened)

    def openings(self, after: int) -> dict[str, int]:
        """Return the opening balance, in minor units, of each account opened after the sequence ``after``."""
        query = (
            "SELECT payer, sum(amount_minor) FROM journal WHERE payment_id IS NULL"
            " GROUP BY payer HAVING max(sequence) > ?"
        )
        return dict(self._execute(query, (after,)))

    def count_customers(self) -> int:
        """Return how many customers have an account."""
        return int(self._execute("SELECT count(*) FROM account WHERE name NOT GLOB '@*'").get)

    def clearing(self) -> dict[str, Clearing]:
        """Return the bank's own accounts, by currency. Reads one row per other bank."""
        own: dict[str, Clearing] = {}
        query = "SELECT name, currency, posted FROM account WHERE name > '@' AND name < 'A'"
        for name, currency, posted in self._execute(query):
            paid_in, due_to = own.get(currency) or Clearing(0, {})
            if name == paid_in_account(currency):
                own[currency] = Clearing(paid_in - posted, due_to)
            else:
                own[currency] = Clearing(paid_in, {**due_to, find_other_bank(name): posted})
        return own

    def net_due(self, currency: str) -> int:
        """Return what this bank owes all others together; negative if they owe it. Reads one row per bank.

        A compromised bank can owe `BALANCE_MAX` alone, and the status report has no room for more.
        """
        own = self.clearing().get(currency)
        return max(-BALANCE_MAX, min(sum(own.due_to.values()), BALANCE_MAX)) if own else 0

    def sum_accounts(self) -> dict[str, CurrencySums]:
        """Add up the accounts, by currency."""
        sums: dict[str, CurrencySums] = {}
        for name, currency, posted, held in self._execute("SELECT name, currency, posted, held FROM account"):
            customers, paid_in, all_held, due_to = sums.get(currency) or CurrencySums(0, 0, 0, {})
            if not name.startswith("@"):
                customers, all_held = customers + posted, all_held + held
            elif name == paid_in_account(currency):
                paid_in -= posted
            else:
                due_to[find_other_bank(name)] = posted
            sums[currency] = CurrencySums(customers, paid_in, all_held, due_to)
        return sums

    def read_rows(self, after: int, until: int) -> list[tuple[Any, ...]]:
        """Return the journal's rows with sequences in (after, until]; a missing payment id is empty."""
        return self._execute(_ROWS, (after, until)).fetchall()

    def find_alterations(self) -> list[str]:
        """Describe what other programs have changed, as far as a quick check shows it.

        It checks all accounts and holds, and the newest part of the journal with its chain. If accounts
        and journal entries together number at most `_FOLDED_AT_START`, it also compares the whole
        journal with the accounts.
        """
        accounts: int = self._execute("SELECT count(*) FROM account").get
        is_short = self.chain.head.last_sequence + accounts <= _FOLDED_AT_START
        folded = self._fold_journal() if is_short else None
        compared = self.accounts() if is_short else self._promising_accounts()
        others = {} if is_short else self._sum_others()
        altered = [*self.chain.find_breaks(), *compare_accounts(compared, self.holds(), folded, others)]
        ended = self._execute("SELECT count(*) FROM hold JOIN journal USING (payment_id, payer, epoch)").get
        if ended:
            altered.append(f"{ended} payments are still held although they have ended")
        return altered

    def _promising_accounts(self) -> list[Account]:
        return [Account(*row) for row in self._execute(_PROMISING)]

    def _sum_others(self) -> dict[str, int]:
        """Return, by currency, the sum of all accounts without holds."""
        return {currency: (high << 32) + low for currency, high, low in self._execute(_SUMS_OF_OTHERS)}

    def find_faults(self) -> list[str]:
        """Compare the accounts with the whole journal: one line per difference. Reads everything."""
        return list(compare_accounts(self.accounts(), self.holds(), self._fold_journal()))

    def _fold_journal(self) -> dict[str, int]:
        """Return the balance of each account according to the journal."""
        folded: dict[str, int] = {}
        for side, sign in (("debit_account", -1), ("credit_account", 1)):
            for name, high, low in self._execute(_SUMS.format(side=side)):
                folded[name] = folded.get(name, 0) + sign * ((high << 32) + low)
        return folded


def _find_runs(numbers: Sequence[int]) -> Iterator[tuple[int, int]]:
    """Yield (first, last) of each run of consecutive numbers; ``numbers`` ascend."""
    first = 0
    for end, number in enumerate(numbers, 1):
        if end == len(numbers) or numbers[end] != number + 1:
            yield numbers[first], number
            first = end


def _entry(row: tuple[Any, ...]) -> Entry:
    _, payment_id, payer, epoch, outcome, reason, *moved = row
    return Entry(payment_id, payer, epoch, Outcome(outcome), Reason(reason), *moved)
