"""Rereads files that change while a node runs, and keeps the previous contents when the new ones are unusable.

No notification is needed: a node looks at its files several times a second (one system call each) and loads what
is new. An unusable file changes nothing. It is logged, and remains a warning in the node's status until it is
fixed.
"""

import asyncio
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from nodes.common.errors import ConfigError, TransientError

LOOK_EVERY_S = 0.2

_DONE = object()

Stamps = tuple[tuple[int, int, int] | None, ...]
"""Identifies the versions of files: inode, time of last change (also of the mode) and size; None if missing."""


def stamp_files(*paths: Path) -> Stamps:
    """Return a value that changes when one of the files does."""
    return tuple(map(_stamp, paths))


def _stamp(path: Path) -> tuple[int, int, int] | None:
    try:
        found = path.stat()
    except OSError:
        return None
    return found.st_ino, found.st_ctime_ns, found.st_size


@dataclass(slots=True)
class _Watched:
    paths: tuple[Path, ...]
    reread: Callable[[], Iterator[None] | None]
    stamps: Stamps | None = None
    left: Iterator[None] | None = None
    """The remaining work for the latest change."""
    fault: str = ""


class FileWatch:
    """The files of one process. ``report`` is called with each fault when it is found."""

    def __init__(self, report: Callable[[str], None]) -> None:
        self.written: Sequence[Any] = ()
        """Files that are written, not read. Their ``fault`` is reported too when one cannot be written."""
        self._report = report
        self._watched: list[_Watched] = []

    @property
    def faults(self) -> list[str]:
        """Files that are unusable, whose previous contents stay in use, and files that cannot be written."""
        return [file.fault for file in (*self._watched, *self.written) if file.fault]

    def add(
        self,
        reread: Callable[[], Iterator[None] | None],
        *paths: Path,
        read: Stamps | None = None,
    ) -> None:
        """Call ``reread`` when one of ``paths`` has changed. It raises `ConfigError` if they are not usable.

        The first look calls it too, since the files may have changed since they were first read, unless ``read``
        has their stamps from before that. Work that would block a node for too long is a generator: each look
        advances it to its next ``yield``.
        """
        self._watched.append(_Watched(paths, reread, read))

    def look(self) -> bool:
        """Reread what has changed since the last look; return whether that is finished."""
        for watched in self._watched:
            stamps = stamp_files(*watched.paths)
            has_changed = stamps != watched.stamps
            if not has_changed and watched.left is None:
                continue
            # Before reading: changes during the read are seen by the next look.
            watched.stamps = stamps
            try:
                if has_changed:
                    watched.left = watched.reread()
                if watched.left is None or next(watched.left, _DONE) is _DONE:
                    watched.left, watched.fault = None, ""
            except ConfigError as error:
                is_known = watched.fault == str(error)
                watched.left, watched.fault = None, str(error)
                if isinstance(error, TransientError):
                    watched.stamps = None  # the next look tries again
                if not is_known:
                    self._report(watched.fault)
        return all(watched.left is None for watched in self._watched)

    async def run(self) -> None:
        """Look several times a second, until cancelled; while work remains, use half of the time for it."""
        rest_s = LOOK_EVERY_S
        while True:
            await asyncio.sleep(rest_s)
            began_s = time.monotonic()
            rest_s = LOOK_EVERY_S if self.look() else time.monotonic() - began_s
