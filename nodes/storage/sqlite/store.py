"""The code that the gateway's SQLite store and the banks' SQLite stores share."""

from contextlib import AbstractContextManager, suppress
from functools import partial
from pathlib import Path

import apsw

from nodes.common.file_watch import FileWatch
from nodes.core.history.hash_chain import ChainHead, ChainPage, PeerCheckpoint, genesis_head
from nodes.storage.columns import CheckpointRow
from nodes.storage.errors import CorruptDatabase, DamagedPage
from nodes.storage.interface import Store
from nodes.storage.sqlite.checksums import as_damage, committed_frames, damage_marker, verify_pages, verify_wal
from nodes.storage.sqlite.database import close_database, copy_database, without_wal
from nodes.storage.sqlite.swap import guard_database
from nodes.storage.sqlite.tables import CHAIN_ENTRY, PEER_CHECKPOINT

_PAGES_PER_CHECK = 2000


class SqliteStore(Store):
    """The only connection to the database of ``node``. ``path`` is None if the database is in memory."""

    def __init__(self, connection: apsw.Connection, node: str, path: Path | None) -> None:
        self._connection = connection
        self._execute = connection.execute
        self._node = node
        self._path = path
        self.commits = 0
        connection.set_commit_hook(self._count_commit)

    def _count_commit(self) -> bool:
        self.commits += 1
        return False  # True would roll back.

    def _add_to_chain(self, page: ChainPage) -> None:
        if page.entries:
            CHAIN_ENTRY.insert(self._connection, page.entries)
        if page.checkpoints:
            PEER_CHECKPOINT.insert(self._connection, [CheckpointRow(*each) for each in page.checkpoints])

    async def chain_head(self) -> ChainHead:
        newest = CHAIN_ENTRY.select(self._connection, "ORDER BY number DESC LIMIT 1")
        return newest[0] if newest else genesis_head(self._node)

    async def chain_entry(self, number: int) -> ChainHead | None:
        if number == 0:
            return genesis_head(self._node)
        return next(iter(CHAIN_ENTRY.select(self._connection, "WHERE number = ?", number)), None)

    async def read_chain(self, after: int, until: int) -> ChainPage:
        connection = self._connection
        entries = CHAIN_ENTRY.select(connection, "WHERE number > ? AND number <= ? ORDER BY number", after, until)
        rows = PEER_CHECKPOINT.select(
            connection, "WHERE entry > ? AND entry <= ? ORDER BY entry, node", after, until
        )
        return ChainPage(entries, [(row.entry, row.checkpoint) for row in rows])

    async def newest_checkpoint(self, node: str) -> PeerCheckpoint | None:
        # It must use the primary key: the table grows without bound, and every handshake needs this row.
        newest = PEER_CHECKPOINT.select(self._connection, "WHERE node = ? ORDER BY entry DESC LIMIT 1", node)
        return newest[0].checkpoint if newest else None

    def bulk_load(self) -> AbstractContextManager[None]:
        return without_wal(self._connection)

    def diagnose(self, error: Exception) -> CorruptDatabase | None:
        if self._path is None or not (damage := as_damage(self._path, error)):
            return None
        with suppress(OSError):
            damage_marker(self._path).touch(0o600)
        return damage

    def check_pages(self, first: int) -> int:
        if self._path is None:
            return 0
        connection = self._connection
        remaining = range(first, connection.pragma("page_count") + 1)
        try:
            verify_pages(
                connection, remaining[:_PAGES_PER_CHECK], verify_wal(connection, committed_frames(connection))
            )
        except apsw.Error as error:
            if damage := self.diagnose(error):
                raise damage from error
            raise
        return next(iter(remaining[_PAGES_PER_CHECK:]), 0)

    def discard_cache(self) -> None:
        self._connection.release_memory()

    def guard(self, watch: FileWatch) -> None:
        if self._path is not None:
            guard_database(watch, self._path, partial(copy_database, self._connection))
            watch.add(partial(_require_unmarked, self._path), damage_marker(self._path))

    async def close(self) -> None:
        close_database(self._connection)


def _require_unmarked(path: Path) -> None:
    if damage_marker(path).exists():
        raise DamagedPage(path, "an audit has found a page that does not match its checksum")
