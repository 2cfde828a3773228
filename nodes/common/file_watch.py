"""Reloads files that change while a node is running, by polling their metadata several times a second.

If a changed file is invalid, the node keeps using its previous contents, and the node's status shows a warning
until the file is fixed.
"""

import asyncio
import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from nodes.common.errors import ConfigError, TransientError
from nodes.common.polling import until_tick_s

POLL_INTERVAL_S = 0.25

FileVersions = tuple[tuple[int, int, int] | None, ...]
"""The inode, ctime and size of each file, or None for a missing file. A change of mode also updates the ctime."""

Reload = Callable[[], None]
"""A function that loads the changed files, and raises `ConfigError` if they are invalid."""


def file_versions(*paths: Path | str) -> FileVersions:
    """Return a value that changes whenever one of the files does."""
    return tuple(map(_version, paths))


def _version(path: Path | str) -> tuple[int, int, int] | None:
    try:
        stat = os.stat(path)  # noqa: PTH116 - pathlib doubles the cost of a poll
    except OSError:
        return None
    return stat.st_ino, stat.st_ctime_ns, stat.st_size


@dataclass(slots=True)
class _Watched:
    paths: tuple[str, ...]
    reload: Reload
    versions: FileVersions | None = None
    error: str = ""


class FileWatch:
    """Watches the files of one process for changes. ``on_error`` is called once for each new error message."""

    def __init__(self, on_error: Callable[[str], None]) -> None:
        self._on_error = on_error
        self._watched: list[_Watched] = []

    @property
    def errors(self) -> list[str]:
        """A message for each watched file that is invalid."""
        return [watched.error for watched in self._watched if watched.error]

    def add(self, reload: Reload, *paths: Path) -> None:
        """Call ``reload`` whenever one of ``paths`` changes.

        The first poll calls it too, because the files may have changed since start-up.
        """
        self._watched.append(_Watched(tuple(map(str, paths)), reload))

    def poll(self) -> None:
        """Reload the files that have changed."""
        for watched in self._watched:
            if (versions := file_versions(*watched.paths)) == watched.versions:
                continue
            # Recorded before the reload, so that the next poll sees a change made during it.
            watched.versions = versions
            try:
                watched.reload()
                watched.error = ""
            except ConfigError as error:
                is_new, watched.error = watched.error != str(error), str(error)
                if isinstance(error, TransientError):
                    watched.versions = None  # the next poll retries
                if is_new:
                    self._on_error(watched.error)

    async def run(self) -> None:
        """Poll until cancelled."""
        while True:
            await asyncio.sleep(until_tick_s(POLL_INTERVAL_S))
            self.poll()
