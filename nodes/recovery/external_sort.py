"""A stable merge sort for more items than fit into memory.

Source: Knuth, The Art of Computer Programming, volume 3, section 5.4 (external sorting).
"""

import pickle
from collections.abc import Callable, Iterable, Iterator
from heapq import merge
from itertools import islice
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, Any, Generic, NamedTuple, TypeVar

Item = TypeVar("Item")

_RUN_LENGTH = 40_000
"""The number of items that are sorted in memory, which takes about 25 MB."""
_PAGE_LENGTH = 200
"""The number of items that a merge reads from each run at a time."""
_FAN_IN = 32
"""The number of runs that are merged into a longer run. It bounds the open files and their pages in memory."""


class _Run(NamedTuple):
    """A file of sorted items. ``level`` counts the merges that the items have been through."""

    file: IO[bytes]
    level: int


class ExternalSort(Generic[Item]):
    """Call `add` any number of times, then iterate once to get the items ordered by ``key``, and then `close`.

    The files in ``folder`` have no names, so not even a crash leaves them behind. All methods raise OSError.
    """

    def __init__(self, folder: Path, key: Callable[[Item], Any]) -> None:
        self._folder, self._key = folder, key
        self._runs: list[_Run] = []
        self._buffer: list[Item] = []
        self._count = 0

    def add(self, items: Iterable[Item]) -> None:
        """Add items. Items with equal keys keep the order in which they were added."""
        for item in items:
            self._buffer.append(item)
            self._count += 1
            if len(self._buffer) >= _RUN_LENGTH:
                self._spill()

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[Item]:
        buffer, self._buffer = self._buffer, []
        return merge(*map(_read_run, self._runs), sorted(buffer, key=self._key), key=self._key)

    def close(self) -> None:
        """Release the files."""
        for run in self._runs:
            run.file.close()

    def _spill(self) -> None:
        runs = self._runs
        runs.append(self._write_run(iter(sorted(self._buffer, key=self._key)), 0))
        self._buffer = []
        while len(runs) >= _FAN_IN and runs[-_FAN_IN].level == runs[-1].level:
            merged = merge(*map(_read_run, runs[-_FAN_IN:]), key=self._key)
            runs[-_FAN_IN:] = [self._write_run(merged, runs[-1].level + 1)]

    def _write_run(self, items: Iterator[Item], level: int) -> _Run:
        file = TemporaryFile(dir=self._folder)  # noqa: SIM115 - `_read_run` or `close` closes it
        try:
            while page := list(islice(items, _PAGE_LENGTH)):
                pickle.dump(page, file)
        except BaseException:
            file.close()
            raise
        return _Run(file, level)


def _read_run(run: _Run) -> Iterator[Any]:
    """Yield the items of a run, and then free its disk space."""
    with run.file as file:
        end = file.tell()
        file.seek(0)
        while file.tell() < end:
            yield from pickle.load(file)  # noqa: S301 - this process wrote it, and no other can open it
