"""Writes files atomically: to a temporary file beside the target, synced, then renamed into place."""

import os
from pathlib import Path

from nodes.common.failpoints import failpoint
from nodes.storage.sqlite.database import fsync_directory
from orchestrator.output.errors import errors_with_path

_HALF_WRITTEN = ".part"


def atomic_write(path: Path, content: bytes, *, mode: int = 0o600) -> None:
    """Write a file so that a crash leaves the old one or the new one, never a part."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    beside = path.with_name(f".{path.name}.{os.getpid()}{_HALF_WRITTEN}")
    # Never reuse an existing file: it may belong to another user, who could read the key written into it.
    beside.unlink(missing_ok=True)
    descriptor = os.open(beside, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
    try:
        with errors_with_path(path), os.fdopen(descriptor, "wb") as file:
            os.fchmod(file.fileno(), mode)
            file.write(content)
            file.flush()
            failpoint("up.file.before-fsync")
            os.fsync(file.fileno())
        failpoint("up.file.before-rename")
        beside.replace(path)
        failpoint("up.file.after-rename")
    except BaseException:
        beside.unlink(missing_ok=True)
        raise
    fsync_directory(path.parent)


def find_half_written(*folders: Path) -> list[Path]:
    """Return the temporary files of `atomic_write` that a crash left behind."""
    return sorted(path for folder in folders for path in folder.rglob(f".*{_HALF_WRITTEN}"))
