"""Detects accidental damage to a database file and to its write-ahead log (WAL).

SQLite's checksum extension is a virtual file system (VFS) that stores a checksum in the last 8 bytes of each page,
and verifies it at every read. It also disables memory-mapped reads. Importing this module installs the extension.

The extension does not cover the WAL. The WAL has its own checksums, but SQLite verifies them only when it opens
the file, and then silently discards all frames from the first invalid one. This module therefore verifies the WAL
as well. The checks raise `apsw.Error`, which `as_damage` translates.

Sources: sqlite.org/cksumvfs.html, sqlite.org/fileformat.html#the_write_ahead_log.
"""

import struct
import threading
from collections.abc import Container, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import apsw
import apsw.sqlite_extra

from nodes.storage.errors import DamagedPage

CHECKSUM_VFS = "cksmvfs"
CHECKSUM_BYTES = 8

_WAL_HEADER_BYTES = 32
_FRAME_HEADER = struct.Struct(">II8s8s")
"""(page number, non-zero in the last frame of a commit, salt, cumulative checksum)."""
_SECTOR_BYTES = 512
_PAGE_BYTES_MAX = 64 * 1024
_LOCK_BYTE_OFFSET = 2**30
"""SQLite never uses the page at this offset."""


def install_checksums() -> None:
    """Wrap the default VFS in the checksum VFS, which becomes the default."""
    with closing(apsw.Connection(":memory:")) as connection:
        apsw.sqlite_extra.load(connection, "cksumvfs")


install_checksums()
_calculator, _calculating = apsw.Connection(":memory:"), threading.Lock()


def has_checksums(connection: apsw.Connection) -> bool:
    """Return whether pages are verified when they are read."""
    return bool(connection.pragma("checksum_verification") == "1")


def as_damage(path: Path, error: BaseException) -> DamagedPage | None:
    """Translate an error from SQLite that means damage to the file. Return None for any other error."""
    if getattr(error, "extendedresult", 0) == apsw.SQLITE_IOERR_DATA:
        return DamagedPage(path, "a page does not match its checksum")
    if isinstance(error, apsw.CorruptError | apsw.NotADBError):
        return DamagedPage(path, error)
    # Damage ends the transaction, so the caller's rollback fails with an error of its own.
    return as_damage(path, error.__context__) if isinstance(error, apsw.Error) and error.__context__ else None


def damage_marker(database: Path) -> Path:
    """Return the path of the file that records damage, and makes the node verify all pages before it starts."""
    return database.with_name(f"{database.name}.damaged")


def verify_pages(connection: apsw.Connection, numbers: range, in_wal: Container[int]) -> bool:
    """Read pages from the file, and return whether any is blank. A blank page always matches its checksum.

    The pages ``in_wal`` are skipped, because an interrupted checkpoint may have left them half written.
    """
    size, has_blank = connection.pragma("page_size"), False
    blank, unused = bytes(size), _LOCK_BYTE_OFFSET // size + 1
    with _open(connection.filename, apsw.SQLITE_OPEN_MAIN_DB) as file:
        file.xRead(100, 0)  # The header switches the verification on.
        for number in numbers:
            if number not in in_wal and number != unused:
                page = file.xRead(size, (number - 1) * size)
                if len(page) < size:
                    raise apsw.CorruptError(f"the file ends before the end of page {number:,}")
                has_blank |= page == blank
    return has_blank


def verify_wal(connection: apsw.Connection, frames: int) -> set[int]:
    """Verify the first ``frames`` frames of the WAL, which must be committed, and return their page numbers."""
    pages: set[int] = set()
    if not frames:
        return pages
    size = _FRAME_HEADER.size + connection.pragma("page_size")
    step = _PAGE_BYTES_MAX // size
    with _open(connection.filename_wal, apsw.SQLITE_OPEN_WAL) as wal:
        checksum = wal.xRead(CHECKSUM_BYTES, _WAL_HEADER_BYTES - CHECKSUM_BYTES)
        for first in range(0, frames, step):
            length = min(step, frames - first) * size
            data = memoryview(wal.xRead(length, _WAL_HEADER_BYTES + first * size).ljust(length, b"\xff"))
            previous, parts = checksum, []
            for start in range(0, length, size):
                number, _, _, checksum = _FRAME_HEADER.unpack_from(data, start)
                pages.add(number)
                parts += [data[start : start + 8], data[start + _FRAME_HEADER.size : start + size]]
            if not _continues(previous, checksum, *parts):
                raise apsw.CorruptError("its write-ahead log does not match its checksums")
    return pages


def committed_frames(connection: apsw.Connection) -> int:
    """Return the number of frames in the WAL that SQLite treats as committed."""
    connection.pragma("user_version")  # The first read opens the WAL.
    return max(0, connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_NOOP)[0])


def require_complete_wal(connection: apsw.Connection, frames: int) -> None:
    """Fail if SQLite has discarded a durable commit after the first ``frames`` frames.

    A power failure can tear only the last commit, because each commit is synced before the next one is written. A
    discarded commit was therefore durable if another frame continues its checksum. Damage to the very last commit
    looks like a power failure, and is found by comparing the database with the commit log and with its peers.
    """
    size = _FRAME_HEADER.size + connection.pragma("page_size")
    with suppress(apsw.CantOpenError), _open(connection.filename_wal, apsw.SQLITE_OPEN_WAL) as wal:
        header = wal.xRead(_WAL_HEADER_BYTES, 0).ljust(_WAL_HEADER_BYTES)
        salts = {header[16:24]}  # Frames with any other salt are left over from before the last checkpoint.
        if not _continues(bytes(CHECKSUM_BYTES), header[24:], header[:24]):
            salts.add(wal.xRead(8, _WAL_HEADER_BYTES + 8))
        previous, follows_commit = header[24:], False
        for offset in range(_WAL_HEADER_BYTES + frames * size, wal.xFileSize() - size + 1, size):
            frame = wal.xRead(size, offset)
            _, ends_commit, salt, checksum = _FRAME_HEADER.unpack_from(frame)
            is_valid = salt in salts and _continues(previous, checksum, frame[:8], frame[_FRAME_HEADER.size :])
            if is_valid and follows_commit:
                raise apsw.CorruptError("its write-ahead log has a damaged commit, which later commits follow")
            is_header_atomic = offset % _SECTOR_BYTES + _FRAME_HEADER.size <= _SECTOR_BYTES
            previous, follows_commit = checksum, bool(ends_commit) and (is_valid or is_header_atomic)


def _continues(previous: bytes, checksum: bytes, *parts: bytes | memoryview) -> bool:
    """Return whether ``parts`` take the WAL's cumulative checksum from ``previous`` to ``checksum``.

    On little-endian machines, pages use the same algorithm, but start from zero. The extension can thus verify a
    synthetic page: zeros, which change nothing, then two words that produce ``previous``, and then the data.
    """
    first, second = struct.unpack(">II", previous)
    seed = struct.pack("<II", first, (second - first) % 2**32)
    length = sum(map(len, parts)) + 2 * CHECKSUM_BYTES
    padding = bytes(max(_SECTOR_BYTES, 1 << (length - 1).bit_length()) - length)
    page = b"".join((padding, seed, *parts, struct.pack("<II", *struct.unpack(">II", checksum))))
    with _calculating:
        return bool(_calculator.execute("SELECT verify_checksum(?)", (page,)).get)


@contextmanager
def _open(name: str, kind: int, mode: int = apsw.SQLITE_OPEN_READONLY) -> Iterator[apsw.VFSFile]:
    """Open a file through SQLite, because closing any other descriptor would release this process's locks."""
    file = apsw.VFSFile("", name, [kind | mode, 0])
    try:
        yield file
    finally:
        file.xClose()
