"""Gives directories on the second disk to the service's user. Root follows no symbolic link while it does so."""

import os
from contextlib import ExitStack, suppress
from fnmatch import fnmatch
from pathlib import Path

from nodes.common.errors import CommandError
from nodes.common.location import MANIFEST
from orchestrator.config.paths import BACKUP_NAME_PATTERN

_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
_SIGNS = BACKUP_NAME_PATTERN, MANIFEST, ".owner", "gateway", "gateway-[0-9]"
"""A directory of backups or of commit logs contains one of these."""
_LOST_AND_FOUND = "lost+found"


def is_used(path: Path) -> bool:
    """Return whether a directory contains more than an empty file system does."""
    return path.is_dir() and any(entry.name != _LOST_AND_FOUND for entry in path.iterdir())


def hand_over(path: Path, uid: int, gid: int) -> None:
    """Create an absolute path for a user, or give it the cluster's files that are already there.

    The files on a disk that has survived its machine belong to that machine's user ID, and so may the directories
    above them. Raises `CommandError` if the path contains a link, or files that are not a cluster's.
    """
    with ExitStack() as stack:
        chain = [os.open("/", _DIRECTORY)]
        stack.callback(os.close, chain[0])
        for name in path.parts[1:]:
            with suppress(FileExistsError):
                os.mkdir(name, 0o700, dir_fd=chain[-1])
            try:
                chain.append(os.open(name, _DIRECTORY, dir_fd=chain[-1]))
            except OSError as error:
                raise CommandError(
                    f"{path} cannot be used ({error.strerror}): no part of it may be a file or a symbolic link"
                ) from None
            stack.callback(os.close, chain[-1])
        *parents, leaf = chain
        names, former = set(os.listdir(leaf)) - {_LOST_AND_FOUND}, os.fstat(leaf).st_uid  # noqa: PTH208
        if names and not any(fnmatch(name, sign) for name in names for sign in _SIGNS):
            raise CommandError(f"{path} contains files that are not a cluster's: move them away")
        for _, directories, files, fd in os.fwalk(dir_fd=leaf, topdown=False):
            for name in (*files, *directories):
                status = os.stat(name, dir_fd=fd, follow_symlinks=False)
                # A hard link could lead to a file elsewhere.
                if status.st_uid == former != uid and (name in directories or status.st_nlink == 1):
                    os.chown(name, uid, gid, dir_fd=fd, follow_symlinks=False)
        # The directory itself comes last, because its owner tells a repetition whose files to take.
        for parent in reversed(parents):
            status = os.fstat(parent)
            # Only a cluster's files show that their owner was the service. An empty directory can be anybody's.
            is_ours = bool(names) if former else len(os.listdir(parent)) == 1  # noqa: PTH208
            if status.st_uid != former or status.st_mode & 0o001 or not is_ours:
                break
            os.fchown(parent, uid, gid)
        os.fchown(leaf, uid, gid)
