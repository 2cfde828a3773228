"""Hot reload of files that change while a node runs, by polling their metadata several times a second.

An invalid file changes nothing: its previous contents stay in use, and the node's status shows a warning until the
file is fixed.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

from nodes.common.errors import ConfigError, TransientError
from nodes.common.tasks import cancel_all

POLL_INTERVAL_S = 0.2

_DONE = object()

Step = TypeVar("Step")

FileVersions = tuple[tuple[int, int, int] | None, ...]
"""For each file its inode, ctime (which a change of mode also updates) and size, or None if it is missing."""

Reload = Callable[[], Iterator[None] | Coroutine[None, None, None] | None]
"""Loads changed files, and raises `ConfigError` if they are invalid.

A reload that would block the event loop for too long is a generator. Each poll advances it by one step.
One that awaits is a coroutine, which runs as a task. A change meanwhile is loaded once that has ended.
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


async def paced(steps: AsyncIterator[Step]) -> AsyncIterator[Step]:
    """Pass on the steps of a reload, and pause after each for as long as it took, so that the node can serve."""
    started_s = time.monotonic()
    async for step in steps:
        yield step
        await asyncio.sleep(time.monotonic() - started_s)
        started_s = time.monotonic()


@dataclass(slots=True)
class _Watched:
    paths: tuple[Path, ...]
    reload: Reload
    versions: FileVersions | None = None
    remaining_steps: Iterator[None] | None = None
    task: asyncio.Task[None] | None = None
    error: str = ""

    def advance(self) -> None:
        """Start or continue the reload, if one is due. Raises `ConfigError`."""
        if self.task is not None:
            if self.task.done():
                ended, self.task = self.task, None
                ended.result()
                self.error = ""
            return
        versions = file_versions(*self.paths)
        if versions != self.versions:
            # Recorded before the reload, so that the next poll sees a change made during it.
            self.versions = versions
            steps = self.reload()
            if isinstance(steps, Coroutine):
                self.task = asyncio.create_task(steps)
                return
            self.remaining_steps = steps or iter(())
        if self.remaining_steps is not None and next(self.remaining_steps, _DONE) is _DONE:
            self.remaining_steps, self.error = None, ""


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
            try:
                watched.advance()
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
        try:
            while True:
                await asyncio.sleep(delay_s)
                started_s = time.monotonic()
                delay_s = POLL_INTERVAL_S if self.poll() else time.monotonic() - started_s
        finally:
            await cancel_all(*(watched.task for watched in self._watched if watched.task))
