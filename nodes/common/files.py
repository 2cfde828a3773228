"""Writes files atomically: to a temporary file in the same directory, which is fsynced and then renamed."""

import errno
import os
import stat
from collections.abc import Iterable
from pathlib import Path

from nodes.common.errors import errors_with_path
from nodes.common.failpoints import failpoint
from nodes.common.platform import fsync, fsync_directory


def open_regular(path: Path | str, flags: int) -> int:
    """Open a file in a directory that others may write to, and return its descriptor. A new file is private.

    Raises OSError unless it is a regular file. A symbolic link would let its author read or overwrite any file of
    this user, and a named pipe would block. This function can serve as the ``opener`` of `open`.
    """
    descriptor = os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600)
    if not stat.S_ISREG(os.fstat(descriptor).st_mode):
        os.close(descriptor)
        raise OSError(errno.EINVAL, "Not a regular file", str(path))
    return descriptor


def atomic_write(path: Path, content: bytes | Iterable[bytes], *, mode: int | None = 0o600) -> None:
    """Write a file durably, so that a crash leaves either the old content or the new.

    For a file without secrets that may be on a share that refuses chmod, pass None as the ``mode``. Raises
    an OSError that names a path.
    """
    with errors_with_path(path):
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        temporary = path.with_name(f".{path.name}.{os.getpid()}.part")
        # Never reuse an existing file: another user may own it, and could read a key that is written into it.
        temporary.unlink(missing_ok=True)
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600 if mode is None else mode)
        try:
            with os.fdopen(descriptor, "wb") as file:
                # The umask may have changed the mode. A confined process may not call fchmod.
                if mode is not None and os.fstat(descriptor).st_mode & 0o777 != mode:
                    os.fchmod(descriptor, mode)
                file.writelines([content] if isinstance(content, bytes) else content)
                file.flush()
                failpoint("up.file.before-fsync")
                fsync(descriptor)
            failpoint("up.file.before-rename")
            temporary.replace(path)
            failpoint("up.file.after-rename")
        except BaseException:
            temporary.unlink(missing_ok=True)
            raise
        fsync_directory(path.parent)
