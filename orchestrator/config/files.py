"""Atomic file writes: to a temporary file in the same folder, fsynced, then renamed into place."""

import errno
import os
from pathlib import Path

from nodes.common.failpoints import failpoint
from nodes.common.platform import fsync, fsync_directory
from orchestrator.output.errors import errors_with_path


def atomic_write(path: Path, content: bytes, *, mode: int = 0o600) -> None:
    """Write a file durably, so that a crash leaves either the old content or the new."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    temporary = path.with_name(f".{path.name}.{os.getpid()}.part")
    # Never reuse an existing file: another user may own it, and could read a key that is written into it.
    temporary.unlink(missing_ok=True)
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    try:
        with errors_with_path(path), os.fdopen(descriptor, "wb") as file:
            os.fchmod(descriptor, mode)
            file.write(content)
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


def chmod_own(path: Path, mode: int) -> bool:
    """Change a mode and return True, unless the path is another user's or read-only, like a mounted secret."""
    if path.stat().st_uid != os.geteuid():
        return False
    try:
        path.chmod(mode)
    except OSError as error:
        if error.errno != errno.EROFS:
            raise
        return False
    return True


def is_folder_exposed(path: Path) -> bool:
    """Return whether a folder of keys is open to other users. Root may let the members of a group read it."""
    status = path.stat()
    return bool(status.st_mode & (0o027 if status.st_uid == 0 else 0o077))
