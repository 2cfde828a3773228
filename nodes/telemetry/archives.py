"""Creates and reads the archives of the permanent logs, which are transactions.json and the audit logs.

When a log is full, it is renamed to ``<name>.<Unix time in ns>``. A background thread then replaces that file with
the compressed ``<name>.<time>.zst``. At any moment an archive can be in either form, so this module always refers
to an archive without the ``.zst`` suffix, and its readers open whichever file exists.

The compression format is Zstandard (RFC 8878). gzip would add several percent to the CPU time of a batched
payment.
"""

import re
import shutil
import threading
import time
from collections.abc import Collection, Iterator
from compression import zstd
from contextlib import contextmanager, suppress
from io import BufferedIOBase
from pathlib import Path

from nodes.common.clock import clock
from nodes.common.errors import print_error
from nodes.common.files import open_regular
from nodes.common.platform import fsync, fsync_directory

MAX_BYTES = 64 * 1024 * 1024
"""The size at which a log is archived."""
_SUFFIX = ".zst"
_ARCHIVE = re.compile(r"(?P<log>.+)\.(?P<time_ns>[0-9]{19})")
_OPTIONS: dict[int, int] = {
    zstd.CompressionParameter.compression_level: 1,
    zstd.CompressionParameter.checksum_flag: 1,
}
_BLOCK_BYTES = 4 * 1024 * 1024
_DAY_NS = 86_400 * 10**9
_EXPIRY_INTERVAL_S = 3600.0
_RETRY_INTERVAL_S = 60.0
_CLOCK_INTERVAL_S = 1.0
"""While the clock is not trusted, as at the start, no archive is deleted."""


class Archiver:
    """Compresses the archives of the log at ``path``, and deletes archives older than ``retention_days``.

    It also finishes any compression that an earlier process left undone. Only the process that writes the log may
    create an archiver for it.
    """

    def __init__(self, path: Path, retention_days: int | None = None) -> None:
        self._path = path
        self._retention_days = retention_days
        self._lock = threading.Lock()
        """Keeps an archive from being set aside while its compressed copy takes its place."""
        self._wake = threading.Event()
        self._is_closed = False
        self._newest_ns = 0
        # A daemon, because compressing a large log may take minutes, and the next process starts again.
        threading.Thread(target=self._run, name="archiver", daemon=True).start()

    def rotate(self) -> None:
        """Turn the current file into an archive. The caller must then open a new file. Raises OSError."""
        newest_ns = self._newest_ns or max(map(archived_at_ns, list_archives(self._path)), default=0)
        self._newest_ns = max(clock.now_us() * 1000, newest_ns + 1)  # in order, even if the clock is set back
        self._path.rename(f"{self._path}.{self._newest_ns}")
        self._wake.set()

    def set_aside(self, file: Path) -> None:
        """Move the current file or an archive out of the log, to a name that is never deleted. Raises OSError."""
        with self._lock:
            move(file, Path(f"{self._path}.set-aside-{time.time_ns()}"))

    def close(self) -> None:
        """Tell the background thread to stop after its current archive, and return without waiting."""
        self._is_closed = True
        self._wake.set()

    def _run(self) -> None:
        while not self._is_closed:
            interval_s = _EXPIRY_INTERVAL_S if clock.is_trusted or not self._retention_days else _CLOCK_INTERVAL_S
            try:
                for archive in list_archives(self._path):
                    self._tidy(archive)
            except OSError as error:
                print_error(f"warning: cannot compress or delete the archives of {self._path}: {error.strerror}")
                interval_s = _RETRY_INTERVAL_S
            self._wake.wait(interval_s)
            self._wake.clear()

    def _tidy(self, archive: Path) -> None:
        age_ns = clock.now_us() * 1000 - archived_at_ns(archive) if clock.is_trusted else 0
        if self._retention_days and age_ns > self._retention_days * _DAY_NS:
            delete(archive)
        elif not self._is_closed:
            with suppress(FileNotFoundError):  # it is already compressed, or has been set aside
                self._compress(archive)

    def _compress(self, archive: Path) -> None:
        partial = archive.with_name(f".{self._path.name}.part")
        with open(archive, "rb", opener=open_regular) as source:
            try:
                with open(partial, "wb", opener=open_regular) as file:
                    with zstd.open(file, "wb", options=_OPTIONS) as compressing:
                        shutil.copyfileobj(source, compressing, _BLOCK_BYTES)
                    file.flush()
                    fsync(file.fileno())
                with self._lock:
                    if archive.exists():
                        partial.replace(f"{archive}{_SUFFIX}")
                        fsync_directory(archive.parent)
                        archive.unlink()
            finally:
                partial.unlink(missing_ok=True)


def move(file: Path, target: Path) -> None:
    """Rename a log file or an archive, in whichever forms it exists. Raises OSError."""
    for suffix in ("", _SUFFIX):
        with suppress(FileNotFoundError):
            Path(f"{file}{suffix}").rename(f"{target}{suffix}")


def delete(file: Path) -> int:
    """Delete a log file or an archive, in all of its forms, and return the bytes freed. Raises OSError."""
    size_bytes = 0
    for path in (file, Path(f"{file}{_SUFFIX}")):
        with suppress(FileNotFoundError):
            size_bytes += path.lstat().st_size
            path.unlink()
    return size_bytes


def list_archives(log: Path) -> list[Path]:
    """Return the archives of the log at ``log``, oldest first."""
    found = {name for name in _list_names(log.parent) if _log_of(name) == log.name != name}
    return [log.with_name(name) for name in sorted(found)]


def list_logs(folder: Path, prefix: str = "") -> list[Path]:
    """Return the logs in a directory whose names start with ``prefix``. A set-aside file counts as a log."""
    return [folder / name for name in sorted(set(map(_log_of, _list_names(folder)))) if name.startswith(prefix)]


def list_files(log: Path) -> list[Path]:
    """Return the archives of a log, oldest first, and then its current file if it has one."""
    has_current = log.exists() or Path(f"{log}{_SUFFIX}").exists()
    return list_archives(log) + [log] * has_current


def list_files_near(log: Path, times_ns: Collection[int], margin_ns: int) -> list[Path]:
    """Like `list_files`, but omit archives that were not written within ``margin_ns`` of any of ``times_ns``.

    An archive was written between the time in the previous archive's name and the time in its own name. If these
    times differ by only one nanosecond, the clock was set back and the names are unreliable, so that archive is
    always included.
    """
    selected, start_ns = [], 0
    for file in list_files(log):
        if file == log:
            selected.append(file)
            continue
        end_ns = archived_at_ns(file)
        if end_ns == start_ns + 1 or any(
            start_ns - margin_ns <= at_ns <= end_ns + margin_ns for at_ns in times_ns
        ):
            selected.append(file)
        start_ns = end_ns
    return selected


def read_log(log: Path, needle: bytes = b"") -> Iterator[bytes]:
    """Like `read_lines`, for all files of a log, oldest first. Only one file is open at a time."""
    for file in list_files(log):
        yield from read_lines(file, needle)


def read_lines(file: Path, needle: bytes = b"") -> Iterator[bytes]:
    """Yield the lines of one file that contain ``needle``, including their line breaks.

    The last line may lack a line break. Raises OSError if the file cannot be read or is a damaged archive.
    """
    with open_file(file) as stream:
        while block := stream.read(_BLOCK_BYTES) + stream.readline():
            end = 0
            while end < len(block) and (at := block.find(needle, end)) >= 0:
                start, end = block.rfind(b"\n", 0, at) + 1, block.find(b"\n", at) + 1 or len(block)
                yield block[start:end]


@contextmanager
def open_file(file: Path) -> Iterator[BufferedIOBase]:
    """Open a log file or an archive, and yield a stream of its uncompressed bytes.

    Raises OSError if the file cannot be read or is a damaged archive.
    """
    stream: BufferedIOBase
    try:
        stream = file.open("rb")
    except FileNotFoundError:
        stream = zstd.ZstdFile(f"{file}{_SUFFIX}")
    try:
        with stream:
            yield stream
    except (zstd.ZstdError, EOFError) as error:
        raise OSError(
            f"{file}{_SUFFIX} is damaged ({error}): replace it with an intact copy, or move it away"
        ) from error


def _list_names(folder: Path) -> list[str]:
    with suppress(FileNotFoundError, NotADirectoryError):
        return [path.name.removesuffix(_SUFFIX) for path in folder.iterdir()]
    return []


def _log_of(name: str) -> str:
    match = _ARCHIVE.fullmatch(name)
    return match["log"] if match else name


def archived_at_ns(archive: Path) -> int:
    """Return the Unix time in an archive's name, in nanoseconds."""
    return int(archive.suffix[1:])
