"""Unpacks the ZIP files in which banks deliver their daily statements. Nothing is written to the disk."""

import io
import zipfile
import zlib
from collections.abc import Iterable, Iterator
from pathlib import PurePosixPath

from interbank.sanitize import escape_unprintable
from nodes.bank_statements.camt import FILE_BYTES_MAX, PARTS_MAX

UNPACKED_BYTES_MAX = 50_000_000

_NAME_MAX = 100
_ZIP_STARTS = b"PK\x03\x04", b"PK\x05\x06"
_DIRECTORY_RECORD = b"PK\x01\x02"
_IS_ENCRYPTED = 0x1
_JUNK = "__MACOSX", ".DS_Store", "Thumbs.db", "desktop.ini"
_UNPACK = "unpack it, and choose the statements themselves"
_DAMAGE = zipfile.BadZipFile, zlib.error, EOFError, NotImplementedError, OverflowError, ValueError

File = tuple[str, bytes]
"""The name and the content of a file."""


def unpack(files: Iterable[File]) -> Iterator[File]:
    """Yield the ``files``, with each ZIP file replaced by its members. The names are short and safe to show.

    Raises `ValueError` with a message that names the file.
    """
    total_bytes = 0
    for given, data in files:
        name = _show(given)
        for member, content in _read_zip(name, data) if data.startswith(_ZIP_STARTS) else [(name, data)]:
            if (total_bytes := total_bytes + len(content)) > UNPACKED_BYTES_MAX:
                raise ValueError(f"{member}: the files are too large together; import fewer days at a time")
            yield member, content


def _read_zip(name: str, data: bytes) -> Iterator[File]:
    # Opening the archive needs memory for each record, whatever number the archive declares. macOS doubles them.
    if data.count(_DIRECTORY_RECORD) > 3 * PARTS_MAX:
        raise ValueError(f"{name}: the ZIP file contains too many files; import fewer days at a time")
    try:
        archive = zipfile.ZipFile(io.BytesIO(data))
    except _DAMAGE:
        raise ValueError(f"{name}: the ZIP file is damaged; download it again") from None
    if "[Content_Types].xml" in archive.namelist():
        raise ValueError(f"{name}: the file is an Excel workbook or another Office document; download camt.053")
    if not (members := [info for info in archive.infolist() if not _is_junk(info.filename)]):
        raise ValueError(f"{name}: the ZIP file is empty; download days for which the bank has statements")
    for info in members:
        member = _show(f"{name}/{info.filename}")
        if info.flag_bits & _IS_ENCRYPTED:
            raise ValueError(f"{member}: the ZIP file is encrypted; {_UNPACK}")
        # The library puts no limit on what the other methods unpack in one step.
        if info.compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):
            raise ValueError(f"{member}: the ZIP file is compressed with an unusual method; {_UNPACK}")
        try:
            with archive.open(info) as stream:
                content = stream.read(FILE_BYTES_MAX + 1)  # The reader of the statement refuses the extra byte.
        except _DAMAGE:
            raise ValueError(f"{member}: the ZIP file is damaged; download it again") from None
        if content.startswith(_ZIP_STARTS):
            raise ValueError(f"{member}: the ZIP file contains another one; {_UNPACK}")
        yield member, content


def _is_junk(path: str) -> bool:
    """Return whether a member is a directory, or a file that the operating system has added."""
    steps = PurePosixPath(path.replace("\\", "/")).parts
    return path.endswith(("/", "\\")) or any(step in _JUNK or step.startswith("._") for step in steps)


def _show(name: str) -> str:
    """Keep the end of a long name, in which a bank's daily files differ."""
    name = escape_unprintable(name.encode(errors="replace").decode())
    return name if len(name) <= _NAME_MAX else f"...{name[3 - _NAME_MAX :]}"
