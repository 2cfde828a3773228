"""Keeps messages that are read over the network once and iterated several times."""

from collections.abc import Iterable, Iterator
from tempfile import SpooledTemporaryFile
from typing import Generic, Self, TypeVar

from google.protobuf.message import Message

Page = TypeVar("Page", bound=Message)

_LENGTH_BYTES = 4


class Spool(Generic[Page]):
    """Stores ``pages`` for repeated iteration. It is a context manager that frees the space on exit.

    Whatever exceeds ``memory_bytes`` goes to an unnamed temporary file.
    """

    def __init__(self, kind: type[Page], pages: Iterable[Page], memory_bytes: int) -> None:
        self._kind = kind
        self._count = 0
        self._file = SpooledTemporaryFile(memory_bytes)  # noqa: SIM115 - closed by the context that this is
        try:
            for page in pages:
                written = page.SerializeToString()
                self._file.write(len(written).to_bytes(_LENGTH_BYTES) + written)
                self._count += 1
        except BaseException:
            self._file.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()

    def pages(self) -> Iterator[Page]:
        """Yield the pages from the start; several iterations may be active at once, in one thread."""
        at = 0
        # Counted, not read until a length of 0: a page may be empty, such as one of links that a recovery gave up.
        for _ in range(self._count):
            length = int.from_bytes(self._read(at, _LENGTH_BYTES))
            at += _LENGTH_BYTES + length
            yield self._kind.FromString(self._read(at - length, length))

    def _read(self, at: int, length: int) -> bytes:
        self._file.seek(at)
        return self._file.read(length)
