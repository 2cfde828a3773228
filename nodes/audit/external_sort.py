"""Sorts more than fits into memory: in sorted runs on disk, merged while they are read."""

import pickle
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from heapq import merge
from itertools import islice
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, Any

_RUN_LENGTH = 200_000
"""How many items are in memory at once: some 100 MB."""
_PAGE_LENGTH = 1000


@contextmanager
def sorting_in(folder: Path) -> Iterator[Callable[..., Iterator[Any]]]:
    """Yield a function that works like `sorted` with ``key``. Its result is valid within the block.

    Its temporary files in ``folder`` have no names, so they are gone at the end, even after a crash.
    """
    with ExitStack() as files:
        yield partial(_sort, folder, files)


def _sort(folder: Path, files: ExitStack, items: Iterable[Any], *, key: Callable[[Any], Any]) -> Iterator[Any]:
    left, runs = iter(items), []
    while run := list(islice(left, _RUN_LENGTH)):
        runs.append(files.enter_context(TemporaryFile(dir=folder)))  # noqa: SIM115 - closed with the rest
        run.sort(key=key)
        for start in range(0, len(run), _PAGE_LENGTH):
            pickle.dump(run[start : start + _PAGE_LENGTH], runs[-1])
    return merge(*map(_read, runs), key=key)


def _read(run: IO[bytes]) -> Iterator[Any]:
    end = run.tell()
    run.seek(0)
    while run.tell() < end:
        yield from pickle.load(run)  # noqa: S301 - written by this process, and nobody else can open it
