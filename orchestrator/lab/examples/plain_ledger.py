"""An example connector (`interbank.connector`) for a bank whose ledger is one PostgreSQL table.

See docs/how-to/own-ledger.md.
"""

import threading
from collections.abc import Sequence
from operator import attrgetter
from typing import Any

import psycopg

from interbank.connector import OWN_ACCOUNTS, SUSPENSE, Account, Answer, Posting, Refusal, Transfer

SCHEMA = """
-- The institution's table. Only an account with a user_name is linked, and known to the connector.
CREATE TABLE accounts (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    user_name text UNIQUE,
    balance bigint NOT NULL DEFAULT 0,
    status text NOT NULL DEFAULT 'active' CHECK (status IN ('active', 'frozen', 'closed'))
);
INSERT INTO accounts (user_name) VALUES ('@suspense'), ('@clearing'), ('@settlement'), ('@unapplied');

-- The connector's table: every transfer that it has answered, applied or not.
CREATE TABLE transfers (
    position bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    id text NOT NULL UNIQUE, debit text NOT NULL, credit text NOT NULL, amount_minor bigint NOT NULL,
    currency text NOT NULL, reference text NOT NULL, refusal text
);
"""
_FIELDS = "id, debit, credit, amount_minor, currency, reference"
_values_of = attrgetter(*_FIELDS.split(", "))
_LOCK = """
SELECT user_name, balance, status FROM accounts WHERE user_name = ANY (%s)
ORDER BY starts_with(user_name, '@'), id FOR NO KEY UPDATE
"""
_UPDATE = """
UPDATE accounts SET balance = new FROM unnest(%s::text[], %s::bigint[]) AS each (name, new) WHERE user_name = name
"""
_INSERT = f"""
INSERT INTO transfers ({_FIELDS}, refusal)
SELECT * FROM unnest(%s::text[], %s::text[], %s::text[], %s::bigint[], %s::text[], %s::text[], %s::text[])
"""
_BALANCE_MAX = 2**63 - 1


class PlainLedger:
    """A connector for the ledger in a PostgreSQL database.

    ``dsn`` is the libpq connection string, and ``currency`` is the currency of all accounts.
    """

    def __init__(self, dsn: str, currency: str) -> None:
        self._dsn, self._currency, self._thread = dsn, currency, threading.local()

    def transfer(self, transfers: Sequence[Transfer]) -> list[Answer]:
        """Apply or reject each transfer in a single database transaction, and return an answer for each."""
        if any(each.amount_minor < 1 or each.debit == each.credit for each in transfers):
            raise ValueError("a transfer needs a positive amount and two different accounts")
        names = {name for each in transfers for name in (each.debit, each.credit)}
        with (database := self._connect()).transaction():
            # Every call locks suspense, after its customers, and keeps it until it commits. So no other call can
            # answer one of these ids meanwhile, and positions follow the order of commits.
            rows = database.execute(_LOCK, [[*names, SUSPENSE]]).fetchall()
            balances, statuses = {row[0]: row[1] for row in rows}, {row[0]: row[2] for row in rows}
            query = f"SELECT {_FIELDS}, refusal FROM transfers WHERE id = ANY (%s)"
            rows = database.execute(query, [[each.id for each in transfers]]).fetchall()
            answered, new = {row[0]: (Transfer(*row[:-1]), row[-1]) for row in rows}, []
            for each in transfers:
                if each.id not in answered:
                    if (refusal := self._check(each, balances, statuses)) is None:
                        balances[each.debit] -= each.amount_minor
                        balances[each.credit] += each.amount_minor
                    answered[each.id] = each, refusal
                    new.append((*_values_of(each), refusal))
                elif answered[each.id][0] != each:
                    raise ValueError(f"transfer {each.id} was first sent with other content")
            if new:
                database.execute(_UPDATE, [list(balances), list(balances.values())])
                database.execute(_INSERT, [list(column) for column in zip(*new, strict=True)])
        return [Answer(each.id, answered[each.id][1]) for each in transfers]

    def _check(self, transfer: Transfer, balances: dict[str, int], statuses: dict[str, str]) -> Refusal | None:
        debit, credit, amount_minor = transfer.debit, transfer.credit, transfer.amount_minor
        if debit not in balances or credit not in balances:
            return "account_not_found"
        if transfer.currency != self._currency:
            return "currency_mismatch"
        if "closed" in (statuses[debit], statuses[credit]):
            return "account_closed"
        if statuses[debit] == "frozen":
            return "account_frozen"
        if balances[debit] < amount_minor and (debit == SUSPENSE or debit not in OWN_ACCOUNTS):
            return "insufficient_funds"
        is_too_large = max(amount_minor - balances[debit], balances[credit] + amount_minor) > _BALANCE_MAX
        return "declined" if is_too_large else None

    def accounts(self, names: Sequence[str]) -> list[Account]:
        """Return the linked accounts with these names."""
        query = "SELECT user_name, status, balance FROM accounts WHERE user_name = ANY (%s)"
        rows = self._connect().execute(query, [list(names)])
        return [Account(name, self._currency, status, balance, balance) for name, status, balance in rows]

    def transfers(self, after: int, limit: int) -> list[Posting]:
        """Return up to ``limit`` applied transfers whose position is greater than ``after``, in order."""
        query = f"SELECT position, {_FIELDS} FROM transfers WHERE position > %s AND refusal IS NULL"
        rows = self._connect().execute(f"{query} ORDER BY position LIMIT %s", [after, limit])
        return [Posting(row[0], Transfer(*row[1:])) for row in rows]

    def _connect(self) -> psycopg.Connection[Any]:
        """Return this thread's connection. If it is lost, the current call fails and the next call reconnects."""
        connection: psycopg.Connection[Any] | None = getattr(self._thread, "connection", None)
        if connection is None or connection.closed:
            connection = self._thread.connection = psycopg.connect(self._dsn, autocommit=True, connect_timeout=5)
            # A plan that was prepared while the tables were small would go on reading all of their rows.
            connection.execute("SET enable_seqscan = off")
        return connection
