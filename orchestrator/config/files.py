"""Functions that check and repair the permissions of the cluster's files."""

import errno
import os
from pathlib import Path


def chmod_own(path: Path, mode: int) -> bool:
    """Change the mode of a path, and return whether that was possible.

    Returns False if the path belongs to another user or is on a read-only file system, as a mounted secret is.
    """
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
    """Return whether other users can access a directory of keys.

    Read access for the group is allowed if the directory belongs to root.
    """
    status = path.stat()
    return bool(status.st_mode & (0o027 if status.st_uid == 0 else 0o077))
