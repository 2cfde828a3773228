"""Writing the cluster's files, and their permissions."""

import errno
import os
from pathlib import Path

from nodes.common.files import replace_file
from orchestrator.output.errors import errors_with_path


def atomic_write(path: Path, content: bytes, *, mode: int = 0o600) -> None:
    """Write a file with `replace_file`. Every error names a path."""
    with errors_with_path(path):
        replace_file(path, content, mode=mode)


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
