"""Hot reload of files that change while a node runs, by polling their metadata several times a second.

An invalid file changes nothing: its previous contents stay in use, and the node's status shows a warning until the
file is fixed.
"""

import asyncio
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from nodes.common.errors import ConfigError, TransientError

POLL_INTERVAL_S = 0.2

_DONE = object()

FileVersions = tuple[tuple[int, int, int] | None, ...]
"""For each file its inode, ctime (which a change of mode also updates) and size, or None if it is missing."""

Reload = Callable[[], Iterator[None] | None]
"""Loads changed files, and raises `ConfigError` if they are invalid.

A reload that would block the event loop for too long is a generator. Each poll advances it by one step.
"""


def file_versions(*paths: Path) -> FileVersions:
    """Return a value that changes whenever one of the files does."""
    return tuple(map(_version, paths))


def _version(path: Path) -> tuple[int, int, int] | None:
    try:
        stat = path.stat()
    except OSError:
        return None
    return stat.st_ino, stat.st_ctime_ns, stat.st_size


@dataclass(slots=True)
class _Watched:
    paths: tuple[Path, ...]
    reload: Reload
    versions: FileVersions | None = None
    remaining_steps: Iterator[None] | None = None
    error: str = ""


class FileWatch:
    """The watched files of one process. ``on_error`` is called once with each new error message."""

    def __init__(self, on_error: Callable[[str], None]) -> None:
        self._on_error = on_error
        self._watched: list[_Watched] = []

    @property
    def errors(self) -> list[str]:
        """A message for each watched file that is invalid."""
        return [watched.error for watched in self._watched if watched.error]

    def add(self, reload: Reload, *paths: Path, loaded: FileVersions | None = None) -> None:
        """Call ``reload`` whenever one of ``paths`` changes.

        The first poll calls it too, because the files may have changed since start-up, unless ``loaded`` gives
        their versions from before they were first loaded.
        """
        self._watched.append(_Watched(paths, reload, loaded))

    def poll(self) -> bool:
        """Reload the files that have changed. Return False if a reload has steps left."""
        for watched in self._watched:
            versions = file_versions(*watched.paths)
            has_changed = versions != watched.versions
            if not has_changed and watched.remaining_steps is None:
                continue
            # Recorded before the reload, so that the next poll sees a change made during it.
            watched.versions = versions
            try:
                if has_changed:
                    watched.remaining_steps = watched.reload()
                if watched.remaining_steps is None or next(watched.remaining_steps, _DONE) is _DONE:
                    watched.remaining_steps, watched.error = None, ""
            except ConfigError as error:
                is_new = watched.error != str(error)
                watched.remaining_steps, watched.error = None, str(error)
                if isinstance(error, TransientError):
                    watched.versions = None  # the next poll retries
                if is_new:
                    self._on_error(watched.error)
        return all(watched.remaining_steps is None for watched in self._watched)

    async def run(self) -> None:
        """Poll until cancelled. An unfinished reload gets half of the event loop's time."""
        delay_s = POLL_INTERVAL_S
        while True:
            await asyncio.sleep(delay_s)
            started_s = time.monotonic()
            delay_s = POLL_INTERVAL_S if self.poll() else time.monotonic() - started_s
