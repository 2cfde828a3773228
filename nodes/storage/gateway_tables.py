"""The gateway's tables as plain rows, which is how the stores write them and how the commit log copies them.

Apart from its decisions and its hash chain, the gateway has two sorts of tables:

    chained     Rows are only added, and each belongs to one entry of the hash chain. They can therefore be read
                again at any time, together with the decisions of that entry.
    unchained   Rows may be updated or deleted. Each commit that changes them gets the next *serial*, and a copy of
                its changes stays in the table ``recent_commit`` for a while. A reader that is further behind needs
                a snapshot of these tables.

A new table must be added to `TABLES`, and its writes to `row_changes`. The commit log and the recovery then cover
it without any code of their own. tests/unit/storage/test_gateway_tables.py fails for a table that is not listed.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from itertools import takewhile
from typing import Any, NamedTuple

from msgspec import Struct, ValidationError, convert, msgpack
from msgspec.structs import replace

from nodes.core.hash_chain import ChainHead, ChainPage, genesis_head
from nodes.core.heuristic import Resolution
from nodes.core.models import Contradiction
from nodes.core.records import GATEWAY, RECORDS_PAGE, LogPosition, Recovery, RegisteredFile
from nodes.core.registry import UserRow
from nodes.storage.columns import Columns
from nodes.storage.gateway_rows import WindowRow, windows_to_rows
from nodes.storage.interface import GatewayChanges, RowChange, Session
from nodes.storage.registry import AccountRow, ChangeRow, IdentityRow, NoteRow, PasswordRow, Query, VersionRow

Select = Callable[..., Awaitable[list[Any]]]
"""Takes a table's name, clauses with the placeholders $1, $2 and so on, and their values. Returns its records."""

RECENT_COMMIT = "recent_commit"
RECENT_COMMITS_KEPT = 1024
READ_POSITION = """
SELECT coalesce(recent.timeline, 0), coalesce(recent.serial, 0), epoch.number,
    head.number, head.last_sequence, head.hash, head.version
FROM (SELECT coalesce(max(number), 0) AS number FROM epoch) AS epoch
LEFT JOIN (
    SELECT timeline, serial FROM recent_commit ORDER BY timeline DESC, serial DESC LIMIT 1
) AS recent ON true
LEFT JOIN (SELECT * FROM chain_entry ORDER BY number DESC LIMIT 1) AS head ON true
"""
_RECENT_PAGE = 100


class RecentCommit(Struct):
    """The unchained `RowChange` values of one commit, as MessagePack."""

    slot: int
    timeline: int
    serial: int
    changes: bytes


class TableSpec(NamedTuple):
    """The record in each row of a table. ``key`` has the columns of an unchained table that identify a row."""

    record: type[Struct]
    key: tuple[str, ...] = ()
    renamed: Mapping[str, str] = {}
    """See `nodes.storage.columns.Columns`."""


TABLES: Mapping[str, TableSpec] = {
    "recovery": TableSpec(Recovery),
    "resolution": TableSpec(Resolution, renamed={"commit": "is_commit"}),
    "settlement_window": TableSpec(WindowRow),
    "registry_change": TableSpec(ChangeRow),
    "user_record": TableSpec(UserRow),
    "contradiction": TableSpec(Contradiction, ("payment_id", "payer", "epoch", "received")),
    "registered_file": TableSpec(RegisteredFile, ("user", "name")),
    "session": TableSpec(Session, ("token_id",)),
    "user_account": TableSpec(AccountRow, ("user", "bank")),
    "user_identity": TableSpec(IdentityRow, ("user",)),
    "password": TableSpec(PasswordRow, ("user",)),
    "registry_note": TableSpec(NoteRow, ("name",)),
    "credential_version": TableSpec(VersionRow, ("user",)),
    RECENT_COMMIT: TableSpec(RecentCommit, ("slot",)),
}
CHAINED = tuple(name for name, spec in TABLES.items() if not spec.key)
UNCHAINED = tuple(name for name, spec in TABLES.items() if spec.key and name != RECENT_COMMIT)
_COLUMNS = {name: Columns(name, spec.record, **spec.renamed) for name, spec in TABLES.items()}


# -- writing --------------------------------------------------------------------


def row_changes(changes: GatewayChanges) -> list[RowChange]:
    """Return what a commit writes, apart from its decisions, its hash chain and what derives from those."""
    found = list(changes.rows)
    for table, records in (
        ("recovery", changes.recoveries),
        ("resolution", changes.resolutions),
        ("settlement_window", changes.windows and windows_to_rows(changes.windows)),
        ("registered_file", changes.files),
        ("contradiction", changes.contradictions),
    ):
        if records:
            found.append(RowChange(table, records))
    if changes.registry:
        found += [RowChange(*insert) for insert in changes.registry.inserts()]
    if sessions := changes.sessions:
        found.append(RowChange("session", list(sessions.created), deleted=list(sessions.ended)))
    return found


def on_conflict(change: RowChange) -> str:
    """Return the ``ON CONFLICT`` clause for the rows of a change. A conflict in a chained table is an error."""
    if not (key := TABLES[change.table].key):
        return ""
    if not change.updated:
        return "ON CONFLICT DO NOTHING"
    updates = ", ".join(f'"{column}" = excluded."{column}"' for column in change.updated)
    return f"ON CONFLICT ({_quote(key)}) DO UPDATE SET {updates}"


def with_serial(changes: GatewayChanges, timeline: int, serial: int) -> GatewayChanges:
    """Return a commit that also records its unchained changes in ``recent_commit``, under this serial."""
    unchained = msgpack.encode([change for change in row_changes(changes) if change.table in UNCHAINED])
    row = RecentCommit(serial % RECENT_COMMITS_KEPT, timeline, serial, unchained)
    return replace(
        changes, rows=[*changes.rows, RowChange(RECENT_COMMIT, [row], ("timeline", "serial", "changes"))]
    )


def with_types(changes: Iterable[RowChange]) -> list[RowChange]:
    """Turn the rows of decoded changes into records. Raises `msgspec.ValidationError`.

    The names of tables and columns become part of SQL statements, so only known names pass.
    """
    typed = []
    for change in changes:
        if change.table not in TABLES or not set(change.updated) <= set(_COLUMNS[change.table].names):
            raise ValidationError(f"this release does not know the table {change.table!r}, or one of its columns")
        typed.append(replace(change, rows=[convert(row, TABLES[change.table].record) for row in change.rows]))
    return typed


# -- reading --------------------------------------------------------------------


def position_from_row(row: Sequence[Any]) -> LogPosition:
    """Return the position that `READ_POSITION` has found."""
    timeline, serial, epoch, *head = row
    return LogPosition(timeline, serial, ChainHead(*head) if head[0] else genesis_head(GATEWAY), epoch)


class TableReader:
    """Reads past commits from either database, a bounded page at a time."""

    def __init__(self, query: Query, select: Select) -> None:
        self._query = query
        self._select = select

    async def position(self) -> LogPosition:
        """Return the position of the newest commit."""
        return position_from_row((await self._query(READ_POSITION))[0])

    async def has_entry(self, head: ChainHead) -> bool:
        """Return whether the hash chain contains this entry."""
        return not head.number or await self._select("chain_entry", "WHERE number = $1", head.number) == [head]

    async def read_chained(self, after: ChainHead, until: int, size: int = RECORDS_PAGE) -> GatewayChanges:
        """Return the chain entries that follow ``after``, up to the number ``until``, and all that they cover.

        Unless a single entry covers more, that is at most ``size`` decisions, and about as many users.
        """
        many_users = f"SELECT entry FROM user_record WHERE entry > $1 ORDER BY entry LIMIT 1 OFFSET {size}"  # noqa: S608
        until = min([until, *(entry for (entry,) in await self._query(many_users, after.number))])
        following = f"WHERE number > $1 AND number <= $2 ORDER BY number LIMIT {size // 2}"
        first, *others = await self._select("chain_entry", following, after.number, until)
        entries = [
            first,
            *takewhile(lambda entry: entry.last_sequence <= after.last_sequence + size, others),
        ]
        covered = "WHERE entry > $1 AND entry <= $2 ORDER BY entry"
        numbers, sequences = (after.number, entries[-1].number), (after.last_sequence, entries[-1].last_sequence)
        checkpoints = await self._select("peer_checkpoint", f"{covered}, node", *numbers)
        rows = [RowChange(table, await self._select(table, covered, *numbers)) for table in CHAINED]
        return GatewayChanges(
            await self._select("decision", "WHERE sequence > $1 AND sequence <= $2 ORDER BY sequence", *sequences),
            chain=ChainPage(entries, [(row.entry, row.checkpoint) for row in checkpoints]),
            rows=[change for change in rows if change.rows],
        )

    async def read_recent(self, after: int, until: LogPosition) -> list[list[RowChange]]:
        """Return the unchained changes of the next serials, one list for each. It is empty if they are gone."""
        clauses = f"WHERE timeline = $1 AND serial > $2 AND serial <= $3 ORDER BY serial LIMIT {_RECENT_PAGE}"
        rows = await self._select(RECENT_COMMIT, clauses, until.timeline, after, until.serial)
        return [
            with_types(msgpack.decode(row.changes, type=list[RowChange]))
            for serial, row in enumerate(rows, after + 1)
            if row.serial == serial
        ]

    async def snapshot(self, tables: Iterable[str] = UNCHAINED) -> AsyncIterator[RowChange]:
        """Yield changes that replace the contents of unchained tables. Each must be committed by itself.

        The tables may change between two pages. Repeating all later commits then still gives the right contents.
        """
        for table in tables:
            yield RowChange(table, is_cleared=True)
            key = TABLES[table].key
            marks = ", ".join(f"${number + 1}" for number in range(len(key)))
            order = f"ORDER BY {_quote(key)} LIMIT {RECORDS_PAGE}"
            page = await self._select(table, order)
            while page:
                yield RowChange(table, page)
                last = _COLUMNS[table].get(page[-1], key)
                page = await self._select(table, f"WHERE ({_quote(key)}) > ({marks}) {order}", *last)


def _quote(columns: Iterable[str]) -> str:
    return ", ".join(f'"{column}"' for column in columns)
