"""Opens the files of an upload, and the ZIP files in which banks deliver their daily statements.

Files are read in chunks, and nothing is written to the disk.
"""

import io
import zipfile
import zlib
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from pathlib import Path, PurePosixPath
from typing import IO, NamedTuple

from interbank.sanitize import escape_unprintable

UPLOAD_BYTES_MAX = 150_000_000
"""The size of all files of an upload, once they are unpacked. A real entry has up to 3 kB."""
PARTS_MAX = 1000
"""The most statements in one upload, which is enough for the daily files of two years."""
TOO_LARGE = f"the files are larger than {UPLOAD_BYTES_MAX // 10**6} MB in all; import fewer days at a time"

_CHUNK_BYTES = 64 * 1024
_NAME_MAX = 100
_ZIP_STARTS = b"PK\x03\x04", b"PK\x05\x06"
_DIRECTORY_RECORD = b"PK\x01\x02"
_IS_ENCRYPTED = 0x1
_JUNK = "__MACOSX", ".DS_Store", "Thumbs.db", "desktop.ini"
_UNPACK = "unpack it, and choose the statements themselves"
_DAMAGED = "the ZIP file is damaged; download it again"
_DAMAGE = zipfile.BadZipFile, zlib.error, EOFError, NotImplementedError, OverflowError, ValueError, OSError

File = tuple[str, bytes | Path | IO[bytes]]
"""The name and the content of a file. It is read twice, so a stream must be seekable."""


class Member(NamedTuple):
    """A file that is no ZIP file. Read its ``chunks``, which may raise `ValueError`, before the next member."""

    name: str
    """Short, and safe to show."""
    size_bytes: int
    chunks: Iterator[bytes]


def unpack(files: Iterable[File]) -> Iterator[Member]:
    """Yield the ``files``, with each ZIP file replaced by its members.

    Raises `ValueError` with a message that names the file.
    """
    total_bytes = 0
    for given, content in files:
        with _open(content) as stream:
            for member in _list_members(_show(given), stream):
                if (total_bytes := total_bytes + member.size_bytes) > UPLOAD_BYTES_MAX:
                    raise ValueError(f"{member.name}: {TOO_LARGE}")
                yield member


def _open(content: bytes | Path | IO[bytes]) -> AbstractContextManager[IO[bytes]]:
    if isinstance(content, Path):
        return content.open("rb")
    return io.BytesIO(content) if isinstance(content, bytes) else nullcontext(content)


def _read_chunks(stream: IO[bytes]) -> Iterator[bytes]:
    return iter(partial(stream.read, _CHUNK_BYTES), b"")


def _list_members(name: str, stream: IO[bytes]) -> Iterator[Member]:
    size_bytes = stream.seek(0, io.SEEK_END)
    stream.seek(0)
    is_zip = stream.read(4) in _ZIP_STARTS
    stream.seek(0)
    if is_zip and size_bytes <= UPLOAD_BYTES_MAX:
        yield from _list_zip(name, stream)
    else:
        yield Member(name, size_bytes, _read_chunks(stream))


def _list_zip(name: str, stream: IO[bytes]) -> Iterator[Member]:
    # Opening the archive needs memory for each record, whatever number the archive declares. macOS doubles them.
    if sum(chunk.count(_DIRECTORY_RECORD) for chunk in _read_chunks(stream)) > 3 * PARTS_MAX:
        raise ValueError(f"{name}: the ZIP file contains too many files; import fewer days at a time")
    try:
        archive = zipfile.ZipFile(stream)
    except _DAMAGE:
        raise ValueError(f"{name}: {_DAMAGED}") from None
    if not (members := [info for info in archive.infolist() if not _is_junk(info.filename)]):
        raise ValueError(f"{name}: the ZIP file is empty; download days for which the bank has statements")
    for info in members:
        # The library never unpacks more than the declared size.
        yield Member(_show(f"{name}/{info.filename}"), info.file_size, _read_member(archive, info))


def _read_member(archive: zipfile.ZipFile, info: zipfile.ZipInfo) -> Iterator[bytes]:
    if info.flag_bits & _IS_ENCRYPTED:
        raise ValueError(f"the ZIP file is encrypted; {_UNPACK}")
    # The library puts no limit on what the other methods unpack in one step.
    if info.compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):
        raise ValueError(f"the ZIP file is compressed with an unusual method; {_UNPACK}")
    try:
        with archive.open(info) as stream:
            if (head := stream.read(_CHUNK_BYTES))[:4] not in _ZIP_STARTS:
                yield head
                yield from _read_chunks(stream)
                return
    except _DAMAGE:
        raise ValueError(_DAMAGED) from None
    raise ValueError(f"the ZIP file contains another one; {_UNPACK}")


def _is_junk(path: str) -> bool:
    """Return whether a member is a directory, or a file that the operating system has added."""
    steps = PurePosixPath(path.replace("\\", "/")).parts
    return path.endswith(("/", "\\")) or any(step in _JUNK or step.startswith("._") for step in steps)


def _show(name: str) -> str:
    """Keep the end of a long name, in which a bank's daily files differ."""
    name = escape_unprintable(name.encode(errors="replace").decode())
    return name if len(name) <= _NAME_MAX else f"...{name[3 - _NAME_MAX :]}"
