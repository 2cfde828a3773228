"""A bank's ledger in PostgreSQL. Its tables are defined in migrations/bank."""

from collections.abc import Collection, Mapping
from operator import attrgetter

from nodes.common.failpoints import failpoint
from nodes.core.follow_ons import FollowOns
from nodes.core.history.hash_chain import ChainPage
from nodes.core.ledger import Account, Entry, Hold, LedgerChanges, check_accounts
from nodes.core.models import AttemptKey, IdempotencyKey
from nodes.storage.hold_batch import are_valid, from_rows, to_row
from nodes.storage.interface import BankStore
from nodes.storage.postgres.connection import Connection
from nodes.storage.postgres.store import PostgresStore
from nodes.storage.postgres.tables import ACCOUNT, HOLD_BATCH, JOURNAL, HoldRow, Write, array
from nodes.storage.verify import check_chain, check_holds, sum_journal

_KEY = attrgetter("payment_id", "initiator")
_PAYMENT_ID = attrgetter("payment_id")

_HOLDS_PER_ROW = 32
"""So many fit into a page."""
_FULL_CHECK_ROWS_MAX = 50_000
"""A takeover checks all accounts, and compares them with the whole journal, if there are no more than this."""

_UPDATE_SUMS = """
ON CONFLICT (name) DO UPDATE
SET posted = excluded.posted, held = excluded.held, reserved = excluded.reserved, status = excluded.status
"""
_DELETE_HOLDS = "DELETE FROM hold_batch USING fence WHERE number = ANY (?::bigint[])"
_DELETE_FROM_OUTBOX = "DELETE FROM outbox USING fence WHERE key = ANY (?::text[])"
_STORE_IN_OUTBOX = """
INSERT INTO outbox SELECT batch.* FROM fence, unnest(?::text[], ?::text[]) AS batch
ON CONFLICT (key) DO UPDATE SET record = excluded.record
"""
_STORE_PROOF = """
INSERT INTO gateway_proof SELECT 1, decode(?::text, 'hex') FROM fence
ON CONFLICT (id) DO UPDATE SET proof = excluded.proof
"""
_NEWEST_POSTED = """
SELECT payment_id, payer, epoch FROM journal
WHERE sequence > (SELECT max(sequence) FROM journal) - 10000 AND outcome = 2 AND length(payment_id) > 0
ORDER BY sequence DESC LIMIT 1
"""
_JOURNAL_SUMS = """
SELECT name, is_debit, kind, sum(amount_minor), sum(released_minor)
FROM journal, LATERAL (VALUES (debit_account, true), (credit_account, false)) AS side (name, is_debit)
WHERE outcome = 2 GROUP BY name, is_debit, kind ORDER BY max(sequence)
"""


class PostgresBankStore(PostgresStore, BankStore):
    """A bank's ledger, as used by the replica that holds the lease."""

    async def _load(self) -> list[str]:
        last_sequence = await self._load_newest("journal")
        rows, errors = await read_holds(self._connection)
        self._rows = {number: {hold.key: hold for hold in holds} for number, holds in rows.items()}
        self._row_of = {key: number for number, holds in self._rows.items() for key in holds}
        self._last_row = max(rows, default=0)
        holds = [hold for row in rows.values() for hold in row]
        errors += await check_chain(self, self.read_entries, last_sequence)
        errors += await self._check_accounts(holds, last_sequence)
        return errors + check_holds(holds, await self._select_payments(JOURNAL, self._row_of))

    async def _check_accounts(self, holds: list[Hold], last_sequence: int) -> list[str]:
        accounts, journal, others = await self.read_accounts("", _FULL_CHECK_ROWS_MAX), None, dict[str, int]()
        if len(accounts) == _FULL_CHECK_ROWS_MAX:  # Check those with holds, and leave the others to an audit.
            accounts = await self.load_accounts(
                {name for hold in holds for name in (hold.debit_account, hold.credit_account)}
            )
            for account in accounts:
                others[account.currency] = others.get(account.currency, 0) - account.posted
        elif last_sequence <= _FULL_CHECK_ROWS_MAX:
            rows = await self._connection.execute(_JOURNAL_SUMS)
            journal = sum_journal((row[0], row[1], row[2], int(row[3]), int(row[4])) for row in rows)
        return list(check_accounts(accounts, holds, journal, others))

    # -- writes -----------------------------------------------------------------

    async def commit(self, changes: LedgerChanges, chain: ChainPage) -> None:
        failpoint("bank.batch.before-write")
        if changes.holds:
            failpoint("bank.hold.before-commit")
        if changes.entries:
            failpoint("bank.entry.before-commit")
        await self._write(
            *self._add_to_chain(chain),
            *self._change_holds(changes.released, changes.holds),
            JOURNAL.insert(changes.entries),
            ACCOUNT.insert(changes.accounts, _UPDATE_SUMS),
            *(_change_outbox(changes.outbox) if changes.outbox else ()),
            (_STORE_PROOF, [changes.proof.hex()]) if changes.proof else None,
        )
        if changes.entries:
            self._newest_id = max(self._newest_id, *map(_PAYMENT_ID, changes.entries))
        failpoint("bank.batch.after-commit")

    def _change_holds(self, released: Collection[IdempotencyKey], placed: Collection[Hold]) -> list[Write | None]:
        """Delete the rows in which a hold has ended, and insert what is left of them with the new holds."""
        changed = set()
        for key in released:
            if (number := self._row_of.pop(key, None)) is not None:
                del self._rows[number][key]
                changed.add(number)
        holds = [*(hold for number in sorted(changed) for hold in self._rows.pop(number).values()), *placed]
        expected, rows = len(self._row_of) + len(placed), []
        for start in range(0, len(holds), _HOLDS_PER_ROW):
            batch = holds[start : start + _HOLDS_PER_ROW]
            self._last_row = number = self._last_row + 1
            self._rows[number] = dict(zip(map(_KEY, batch), batch, strict=True))
            self._row_of |= dict.fromkeys(self._rows[number], number)
            rows.append(HoldRow(number, *to_row(batch)))
        if len(self._row_of) != expected or not are_valid(placed):
            self._lose("a payment can have only one hold, and a hold needs a payment ID and a positive amount")
        return [(_DELETE_HOLDS, [array(changed)]) if changed else None, HOLD_BATCH.insert(rows)]

    # -- reads ------------------------------------------------------------------

    async def load_accounts(self, names: Collection[str]) -> list[Account]:
        return await ACCOUNT.select_in(self._connection, "name", [name for name in names if "\0" not in name])

    async def load_entries(self, keys: Collection[IdempotencyKey]) -> dict[IdempotencyKey, Entry]:
        entries = sorted(await self._select_payments(JOURNAL, keys), key=attrgetter("epoch"))
        found = {entry.key: entry for entry in entries}
        return {key: found[key] for key in found.keys() & keys} if found else {}

    async def load_follow_ons(self, references: Collection[IdempotencyKey]) -> dict[IdempotencyKey, FollowOns]:
        return await JOURNAL.sum_follow_ons(self._connection, references)

    async def holds(self) -> list[Hold]:
        return oldest_first((await read_holds(self._connection))[0])

    async def gateway_proof(self) -> bytes:
        rows = await self._connection.execute("SELECT proof FROM gateway_proof WHERE id = 1")
        return bytes(rows[0][0]) if rows else b""

    async def outbox(self) -> dict[str, str]:
        return dict(await self._connection.execute("SELECT key, record FROM outbox"))

    async def own_accounts(self) -> list[Account]:
        return await ACCOUNT.select(self._connection, "WHERE name > '@' AND name < 'A'")

    async def read_accounts(self, after: str, limit: int) -> list[Account]:
        return await ACCOUNT.select(self._connection, "WHERE name > $1 ORDER BY name LIMIT $2", after, limit)

    async def count_customers(self) -> int:
        return int(await self._connection.value("SELECT count(*) FROM account WHERE name NOT LIKE '@%'"))

    async def entries_of(self, payment_id: bytes) -> list[Entry]:
        return await JOURNAL.select(self._connection, "WHERE payment_id = $1 ORDER BY payer, epoch", payment_id)

    async def read_entries(self, after: int, until: int) -> list[Entry]:
        return await JOURNAL.select_range(self._connection, after, until)

    async def load_openings(self, users: Collection[str]) -> list[Entry]:
        clauses = "WHERE payment_id = '' AND payer = ANY ($1::text[])"
        return await JOURNAL.select(self._connection, clauses, array(users))

    async def read_openings(self, after: str, limit: int) -> list[Entry]:
        clauses = "WHERE payment_id = '' AND payer > $1 ORDER BY payer LIMIT $2"
        return await JOURNAL.select(self._connection, clauses, after, limit)

    async def newest_posted(self) -> AttemptKey | None:
        newest = await self._connection.execute(_NEWEST_POSTED)
        return AttemptKey(*newest[0]) if newest else None


def _change_outbox(changes: Mapping[str, str | None]) -> list[Write]:
    stored = {key: record for key, record in changes.items() if record is not None}
    deleted = changes.keys() - stored
    return [(_DELETE_FROM_OUTBOX, [array(deleted)]), (_STORE_IN_OUTBOX, [array(stored), array(stored.values())])]


async def read_holds(connection: Connection) -> tuple[dict[int, list[Hold]], list[str]]:
    """Return the stored holds by the number of their row, and an error for each damaged row."""
    return from_rows(await connection.execute("SELECT number, holds, checksum FROM hold_batch ORDER BY number"))


def oldest_first(rows: dict[int, list[Hold]]) -> list[Hold]:
    """Return the holds of all rows, in the order in which they were placed."""
    return sorted((hold for holds in rows.values() for hold in holds), key=attrgetter("at_us"))
