"""A bank's ledger on disk: one SQLite file, committed once per batch.

Its tables, besides those of `nodes.storage.sqlite.chain_table`:

    bank      the name of the bank that owns the file
    account   the sums of each account, derived from the journal and the holds
    hold      the money reserved for in-doubt transactions, from the vote to the decision. Rows are numbered,
              so that holds placed together are deleted as one range
    journal   the outcome of each transaction, in order. It is append-only, and the source of all balances

The schema enforces the main rules a second time: it rejects an overdrawn customer and any change to the
journal, whatever the calling code does.
"""

import json
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from operator import attrgetter
from pathlib import Path
from typing import Any, NamedTuple, Self

import apsw

from nodes.common.failpoints import failpoint
from nodes.core.ledger import (
    BALANCE_MAX,
    Account,
    Entry,
    Hold,
    LedgerChanges,
    check_accounts,
    counterparty_bank,
    paid_in_account,
)
from nodes.core.models import Outcome, PaymentKey, Reason, TransactionKey
from nodes.core.settlement import Clearing
from nodes.storage.sqlite.chain_table import CHAIN_SCHEMA, ChainTable
from nodes.storage.sqlite.database import (
    DatabaseError,
    insert_rows,
    open_database,
    require_untampered,
    select_in,
    translate_corruption,
)
from nodes.storage.sqlite.integrity import quick_check
from nodes.storage.sqlite.snapshot import AccountsSnapshot
from nodes.storage.sqlite.store import Store

SCHEMA_VERSION = 5
SCHEMA = (
    CHAIN_SCHEMA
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

_ENTRY_COLUMNS = (
    "payment_id, payer, epoch, outcome, reason, debit_account, credit_account, amount_minor, currency, at_us"
)

_PAYMENT_ID = attrgetter("payment_id")

_FULL_CHECK_ROWS_MAX = 500_000
"""Startup compares the whole journal with the accounts up to this many rows in both, in at most half a second."""

_OPENINGS_BATCH = 5_000
"""Accounts opened per chain entry. It is bounded, because startup verifies the newest entries in full."""

_NEWEST_POSTED = """
SELECT payment_id, payer, epoch FROM journal
WHERE sequence > (SELECT max(sequence) FROM journal) - 10000 AND outcome = 2 AND payment_id IS NOT NULL
ORDER BY sequence DESC LIMIT 1
"""
_JOURNAL_SUMS = """
SELECT {side}, sum(amount_minor >> 32), sum(amount_minor & 0xffffffff)
FROM journal WHERE outcome = 2 GROUP BY {side}
"""
"""It sums the two halves separately: an account's turnover can exceed 64 bits, and SQLite rejects such a sum."""
_HAS_HOLDS = "(held OR incoming OR name IN (SELECT debit_account FROM hold UNION SELECT credit_account FROM hold))"
_ACCOUNTS_WITH_HOLDS = f"SELECT * FROM account WHERE {_HAS_HOLDS}"  # noqa: S608
_TOTALS_WITHOUT_HOLDS = f"""
SELECT currency, sum(posted >> 32), sum(posted & 0xffffffff)
FROM account WHERE NOT {_HAS_HOLDS} GROUP BY currency
"""  # noqa: S608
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


class BankStore(Store):
    """The only connection to a bank's ledger. Use `open`, or pass a connection that has `SCHEMA`."""

    def __init__(self, connection: apsw.Connection) -> None:
        name = connection.execute("SELECT name FROM bank").fetchone()
        super().__init__(
            connection, ChainTable(connection, name[0] if name else "", table="journal", columns=_ENTRY_COLUMNS)
        )
        self._newest_id: bytes = self._execute("SELECT max(payment_id) FROM journal").get or b""
        numbered = self._execute("SELECT payment_id, payer, number FROM hold")
        self._hold_numbers: dict[PaymentKey, int] = {(key[0], key[1]): number for *key, number in numbered}
        self._last_hold_number = max(self._hold_numbers.values(), default=0)
        self._snapshots: list[AccountsSnapshot] = []

    @classmethod
    def open(cls, path: Path, bank: str) -> Self:
        """Open the ledger of ``bank``, creating it if necessary.

        Raises `nodes.storage.sqlite.database.DatabaseError`, also if the file belongs to another bank, has
        another schema version, or fails `check_tampering`.
        """
        connection = open_database(path, SCHEMA, SCHEMA_VERSION)
        with translate_corruption(path):
            require_untampered(
                connection, path, quick_check(connection, SCHEMA, "journal", "journal_by_transaction")
            )
        owner = connection.execute("SELECT name FROM bank").fetchone()
        if owner is None:
            connection.execute("INSERT INTO bank VALUES (?)", (bank,))
        elif owner[0] != bank:
            connection.close()
            raise DatabaseError(f"{path} is the ledger of {owner[0]}, not of {bank}: use the right --database")
        with translate_corruption(path):
            store = cls(connection)
            require_untampered(connection, path, store.check_tampering())
        return store

    # -- writes -----------------------------------------------------------------

    def commit(self, changes: LedgerChanges, now_us: int) -> None:
        """Write the changes of a batch in one transaction (group commit). After an error the process must exit."""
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
        self._preserve_for_snapshots([row[0] for row in rows])
        sums = "posted = excluded.posted, held = excluded.held, incoming = excluded.incoming"
        insert_rows(self._connection, "INSERT INTO account", rows, f"ON CONFLICT (name) DO UPDATE SET {sums}")

    def snapshot_accounts(self) -> AccountsSnapshot:
        """Return a snapshot of all accounts for an auditor."""
        self.drop_page_cache()
        self._snapshots.append(AccountsSnapshot(self._connection))
        return self._snapshots[-1]

    def _preserve_for_snapshots(self, names: Collection[str]) -> None:
        for snapshot in self._snapshots:
            snapshot.preserve(names)
        self._snapshots = [snapshot for snapshot in self._snapshots if not snapshot.is_expired]

    def open_accounts(self, opening_minor: Mapping[str, int], currency: str, now_us: int) -> int:
        """Open those of the accounts that do not exist, and return their number.

        ``opening_minor`` maps users to opening balances. Each is a journal entry against the paid-in account.
        """
        missing = iter(self.missing_accounts(opening_minor).items())
        opened = 0
        while chunk := dict(islice(missing, _OPENINGS_BATCH)):
            self._open_accounts(chunk, currency, now_us)
            opened += len(chunk)
        return opened

    def _open_accounts(self, opening_minor: Mapping[str, int], currency: str, now_us: int) -> None:
        paid_in = paid_in_account(currency)
        entries: list[tuple[Any, ...]] = []
        self._execute("BEGIN IMMEDIATE")
        self._preserve_for_snapshots([paid_in, *opening_minor])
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
            raise apsw.ConstraintError("a payment can have only one hold")
        rows = [(number, *hold) for number, hold in zip(numbers.values(), holds, strict=True)]
        insert_rows(self._connection, "INSERT INTO hold", rows)
        self._hold_numbers |= numbers
        self._last_hold_number += len(holds)

    def _remove_holds(self, keys: Iterable[PaymentKey]) -> None:
        known = self._hold_numbers
        numbers = sorted([number for key in keys if (number := known.pop(key, None)) is not None])
        self._connection.executemany("DELETE FROM hold WHERE number BETWEEN ? AND ?", _consecutive_runs(numbers))

    def _add_entries(self, entries: Sequence[tuple[Any, ...]], now_us: int) -> None:
        insert_rows(self._connection, f"INSERT INTO journal ({_ENTRY_COLUMNS})", entries)
        self.chain.append(entries, now_us)

    def _add_to_account(self, name: str, currency: str, amount_minor: int) -> None:
        self._execute(
            "INSERT INTO account VALUES (?, ?, ?, 0, 0)"
            " ON CONFLICT (name) DO UPDATE SET posted = posted + excluded.posted",
            (name, currency, amount_minor),
        )

    # -- reads ------------------------------------------------------------------

    def load_account(self, name: str) -> Account | None:
        """Return the stored account, or None if it does not exist."""
        row = self._execute(
            "SELECT name, currency, posted, held, incoming FROM account WHERE name = ?", (name,)
        ).fetchone()
        return Account(*row) if row else None

    def accounts(self) -> list[Account]:
        """Return all stored accounts."""
        return [Account(*row) for row in self._execute("SELECT * FROM account")]

    def holds(self) -> list[Hold]:
        """Return all holds, oldest first."""
        return [Hold(*row) for _, *row in self._execute("SELECT * FROM hold ORDER BY at_us")]

    def load_entries(self, keys: Iterable[PaymentKey]) -> dict[PaymentKey, Entry]:
        """Return the journal entry of the newest epoch for each key that has one.

        An id above all stored ones needs no lookup. That covers most new payments, because UUIDv7 grows with time.
        """
        wanted = {key for key in keys if key[0] <= self._newest_id}
        found: dict[PaymentKey, Entry] = {}
        for row in select_in(self._connection, _BY_PAYMENT_IDS, [payment_id for payment_id, _ in wanted]):
            key = row[1], row[2]
            if key in wanted and (key not in found or found[key].epoch < row[3]):
                found[key] = _entry_from_row(row)
        return found

    def newest_posted(self) -> TransactionKey | None:
        """Return the newest transaction that moved money, or None if the last 10,000 entries have none."""
        newest: Any = self._execute(_NEWEST_POSTED).fetchall()
        return next(iter(newest), None)

    def entries_of(self, payment_id: bytes) -> list[Entry]:
        """Return every journal entry of a payment id, for any payer."""
        rows = self._execute("SELECT * FROM journal WHERE payment_id = ? ORDER BY payer, epoch", (payment_id,))
        return [_entry_from_row(row) for row in rows]

    def missing_accounts(self, opening_minor: Mapping[str, int]) -> dict[str, int]:
        """Return the items of ``opening_minor`` whose accounts do not exist."""
        query = "SELECT key, value FROM json_each(?) WHERE NOT EXISTS (SELECT 1 FROM account WHERE name = key)"
        return dict(self._execute(query, (json.dumps(opening_minor),)))

    def all_openings(self) -> Iterator[dict[str, int]]:
        """Yield the opening balances of all accounts that were opened with money, a few thousand at a time."""
        query = (
            "SELECT payer, sum(amount_minor) FROM journal WHERE payment_id IS NULL AND payer > ?"
            " GROUP BY payer ORDER BY payer LIMIT ?"
        )
        last = ""
        while opened := dict(self._execute(query, (last, _OPENINGS_BATCH))):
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
        """Return the bank's position in each currency. This reads one row for each other bank."""
        positions: dict[str, Clearing] = {}
        query = "SELECT name, currency, posted FROM account WHERE name > '@' AND name < 'A'"
        for name, currency, posted in self._execute(query):
            paid_in, due_to = positions.get(currency) or Clearing(0, {})
            if name == paid_in_account(currency):
                positions[currency] = Clearing(paid_in - posted, due_to)
            else:
                positions[currency] = Clearing(paid_in, {**due_to, counterparty_bank(name): posted})
        return positions

    def net_due(self, currency: str) -> int:
        """Return what this bank owes all others together, in minor units. It is negative if they owe it.

        The result is clamped to 64 bits, because a compromised bank can make a single position that large.
        """
        position = self.clearing().get(currency)
        return max(-BALANCE_MAX, min(sum(position.due_to.values()), BALANCE_MAX)) if position else 0

    def sum_accounts(self) -> dict[str, CurrencySums]:
        """Return the totals of the accounts, by currency."""
        sums: dict[str, CurrencySums] = {}
        for name, currency, posted, held in self._execute("SELECT name, currency, posted, held FROM account"):
            customers, paid_in, all_held, due_to = sums.get(currency) or CurrencySums(0, 0, 0, {})
            if not name.startswith("@"):
                customers, all_held = customers + posted, all_held + held
            elif name == paid_in_account(currency):
                paid_in -= posted
            else:
                due_to[counterparty_bank(name)] = posted
            sums[currency] = CurrencySums(customers, paid_in, all_held, due_to)
        return sums

    def read_rows(self, after: int, until: int) -> list[tuple[Any, ...]]:
        """Return the journal rows with sequences in (after, until]. An opening balance has an empty payment id."""
        return self._execute(_ROWS, (after, until)).fetchall()

    def check_tampering(self) -> list[str]:
        """Return the signs of tampering that a quick check finds.

        It covers all accounts and holds, and the newest part of the journal with its hash chain. For a small
        ledger it also compares the whole journal with the accounts.
        """
        accounts: int = self._execute("SELECT count(*) FROM account").get
        is_small = self.chain.head.last_sequence + accounts <= _FULL_CHECK_ROWS_MAX
        balances = self._journal_balances() if is_small else None
        compared = self.accounts() if is_small else self._accounts_with_holds()
        omitted = {} if is_small else self._totals_without_holds()
        errors = [*self.chain.check_entries(), *check_accounts(compared, self.holds(), balances, omitted)]
        ended = self._execute("SELECT count(*) FROM hold JOIN journal USING (payment_id, payer, epoch)").get
        if ended:
            errors.append(f"{ended} transactions have both a hold and a journal entry")
        return errors

    def _accounts_with_holds(self) -> list[Account]:
        return [Account(*row) for row in self._execute(_ACCOUNTS_WITH_HOLDS)]

    def _totals_without_holds(self) -> dict[str, int]:
        """Return, by currency, the sum of all accounts without holds."""
        return {currency: (high << 32) + low for currency, high, low in self._execute(_TOTALS_WITHOUT_HOLDS)}

    def check_ledger(self) -> list[str]:
        """Return each discrepancy between the accounts and the journal. This scans the whole ledger."""
        return list(check_accounts(self.accounts(), self.holds(), self._journal_balances()))

    def _journal_balances(self) -> dict[str, int]:
        """Return the balance of each account according to the journal."""
        balances: dict[str, int] = {}
        for side, sign in (("debit_account", -1), ("credit_account", 1)):
            for name, high, low in self._execute(_JOURNAL_SUMS.format(side=side)):
                balances[name] = balances.get(name, 0) + sign * ((high << 32) + low)
        return balances


def _consecutive_runs(numbers: Sequence[int]) -> Iterator[tuple[int, int]]:
    """Yield (first, last) for each run of consecutive values in the sorted ``numbers``."""
    first = 0
    for end, number in enumerate(numbers, 1):
        if end == len(numbers) or numbers[end] != number + 1:
            yield numbers[first], number
            first = end


def _entry_from_row(row: tuple[Any, ...]) -> Entry:
    _, payment_id, payer, epoch, outcome, reason, *moved = row
    return Entry(payment_id, payer, epoch, Outcome(outcome), Reason(reason), *moved)
