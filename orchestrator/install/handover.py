"""Lending the service's user the files that the administrator names, such as those in her private home.

The command works on copies in memory. The copy of /home/ann/a.csv is STAGE/home/ann/a.csv, so the command can
show the real name by omitting STAGE. The service can replace any copy, for example with a link or a FIFO.
"""

import os
import pwd
import re
import shutil
import stat
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, BinaryIO

import click

from nodes.common.errors import CommandError
from nodes.common.platform import descriptor_path, fsync_directory
from orchestrator.install.terminal import start_detached

_LINKS_MAX = 40
_NO_STREAMS = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
_DOCUMENT = re.compile(r"\w[\w.-]*\.(csv|xml|html|jsonl?)")
"""The names that a command may choose in a directory of the administrator's. No shell runs such a file."""
_DESCRIPTOR = re.compile(r"/dev/std(in|out|err)|/(dev|proc/self)/fd/\d+")


class _ServicePath(CommandError):
    """The service can decide where a path leads, so root must leave the path alone."""


class Handover:
    """The files of one command. ``stage`` is an empty directory, in a directory that only root can change."""

    def __init__(self, stage: Path, user: pwd.struct_passwd) -> None:
        self._stage, self._user = stage, user
        self._size_max = shutil.disk_usage(stage).free // 2
        self._advice = f"choose a place that belongs to the user {user.pw_name}, such as {user.pw_dir}"
        self._outputs: dict[Path, bytes | None] = {}
        """The files that the command may write, each with its present content."""
        self._streams: set[Path] = set()
        self._directories: list[Path] = []

    def lend(self, name: str, kind: click.Path) -> Path:
        """Return the absolute path that the command must use instead of ``name``. Raises `CommandError`.

        A ``kind`` that need not exist is an output if it is a file, or a directory that is declared ``writable``.
        Any other directory stays where it is, so the service's user must be able to reach it.
        """
        path = Path(os.path.abspath(name))  # noqa: PTH100 - `resolve` would follow the service's links
        try:
            has_parent, mode = bool(_find_mode(path.parent, self._user)), _find_mode(path, self._user)
        except _ServicePath:
            return path
        if kind.exists and not mode:
            raise CommandError(f"{path} does not exist")
        if mode and not (kind.dir_okay if stat.S_ISDIR(mode) else kind.file_okay):
            raise CommandError(f"{path} is not a {'file' if kind.file_okay else 'directory'}")
        if mode and not (stat.S_ISREG(mode) or stat.S_ISDIR(mode)):
            _require_own_stream(path, path.stat())
        if kind.exists and kind.file_okay and not stat.S_ISDIR(mode):
            if stat.S_ISREG(mode) and _may("-r", path, self._user):
                return path
            self._copy_in(path)
        elif not kind.dir_okay:
            if not has_parent or not (mode or os.access(path.parent, os.W_OK)):
                raise CommandError(f"{path} cannot be written, because its directory is missing or read-only")
            self._copy_of(path).parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._outputs[path] = self._copy_in(path) if stat.S_ISREG(mode) else None
            if mode and not stat.S_ISREG(mode):
                self._streams.add(path)
        elif kind.writable and not kind.exists:
            self._create_directory(path)
        else:
            return self._require_access(path)
        return self._copy_of(path)

    def release(self) -> None:
        """Give the copies to the service's user. From now on, root must distrust them."""
        for directory, _, files in os.walk(self._stage, topdown=False):
            for name in (*files, ""):
                os.chown(Path(directory, name), self._user.pw_uid, self._user.pw_gid)

    def collect(self) -> None:
        """Copy each new or changed output to its real place. Raises `CommandError`."""
        documents, problems = [], []
        for directory in self._directories:
            with suppress(FileNotFoundError):
                names = os.listdir(descriptor := self._open_copy(directory, os.O_DIRECTORY))  # noqa: PTH208
                os.close(descriptor)
                documents += [directory / name for name in sorted(names) if _DOCUMENT.fullmatch(name)]
        for path in (*self._outputs, *documents):
            try:
                self._deliver(path)
            except (CommandError, OSError) as error:
                problems.append(f"{path} was not written after all: {getattr(error, 'strerror', error)}")
        if problems:
            raise CommandError("\n".join(problems))

    def _copy_of(self, path: Path) -> Path:
        return self._stage / path.relative_to(path.anchor)

    def _copy_in(self, path: Path) -> bytes:
        with path.open("rb") as file:
            content = self._read(file, path)
        (copy := self._copy_of(path)).parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        copy.touch(mode=0o600)
        copy.write_bytes(content)
        return content

    def _read(self, file: BinaryIO, path: Path) -> bytes:
        content = bytearray()
        while chunk := file.read(1 << 20):
            content += chunk
            if len(content) > self._size_max:
                raise CommandError(f"{path} is too large to be copied: {self._advice}")
        return bytes(content)

    def _create_directory(self, path: Path) -> None:
        for directory in (*reversed(path.parents), path):
            if not _find_mode(directory, self._user):
                directory.mkdir(mode=0o700)
                with suppress(PermissionError):  # The file system of a USB stick may have no owners.
                    os.lchown(directory, *_find_administrator())
        if not os.access(path, os.W_OK):
            raise CommandError(f"{path} is read-only")
        self._copy_of(path).mkdir(mode=0o700, parents=True, exist_ok=True)
        self._directories.append(path)

    def _require_access(self, path: Path) -> Path:
        nearest = next(each for each in (path, *path.parents) if os.path.lexists(each))
        if not _may("-r" if nearest == path else "-w", nearest, self._user):
            raise CommandError(f"the cluster cannot use {path}: {self._advice}")
        return path

    def _open_copy(self, path: Path, flags: int = 0) -> int:
        try:
            return _open_below(self._stage, path, flags)
        except FileNotFoundError:
            raise
        except OSError:
            raise _tampered() from None

    def _deliver(self, path: Path) -> None:
        try:
            descriptor = self._open_copy(path)
        except FileNotFoundError:
            return
        status = os.fstat(descriptor)
        if not stat.S_ISREG(status.st_mode) or status.st_uid != self._user.pw_uid:
            os.close(descriptor)
            raise _tampered()
        with os.fdopen(descriptor, "rb") as copy:
            content = self._read(copy, path)
        if path in self._streams:
            with path.open("ab") as stream:
                _require_own_stream(path, os.fstat(stream.fileno()))  # The name may lead elsewhere by now.
                stream.write(content)
        elif path not in self._outputs and (mode := _find_mode(path, self._user)):
            # The command has chosen this name, and may be captured.
            if not stat.S_ISREG(mode) or path.read_bytes() != content:
                raise CommandError("another file has this name, so delete it or choose another directory")
        elif content != self._outputs.get(path):
            _replace(path, content)


@contextmanager
def open_named(path: Path, user: pwd.struct_passwd) -> Iterator[Path]:
    """Yield a path with which root itself can read what the administrator has named. Raises `CommandError`.

    If the service's ``user`` controls any part of ``path``, no part of it may be a symbolic link.
    """
    path, is_safe = Path(os.path.abspath(path)), False  # noqa: PTH100
    with suppress(_ServicePath):
        is_safe = bool(_find_mode(path, user))
    try:
        descriptor = os.open(path, os.O_PATH) if is_safe else _open_below(Path("/"), path, 0)
    except OSError as error:
        raise CommandError(
            f"{path} cannot be used ({error.strerror}): the service can change this path, so name one without"
            " symbolic links"
        ) from None
    try:
        yield descriptor_path(descriptor)
    finally:
        os.close(descriptor)


def _open_below(root: Path, path: Path, flags: int) -> int:
    """Open ``path`` inside ``root`` without following any link, or waiting for a FIFO. Raises OSError."""
    descriptor = os.open(root, os.O_DIRECTORY | os.O_NOFOLLOW)
    for index, name in enumerate(path.parts[1:], start=2):
        kind, parent = flags if index == len(path.parts) else os.O_DIRECTORY, descriptor
        try:
            descriptor = os.open(name, kind | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=parent)
        finally:
            os.close(parent)
    return descriptor


def _find_mode(path: Path, user: pwd.struct_passwd) -> int:
    """Return the ``st_mode`` of what ``path`` leads to, or 0 if it is missing. Raises `_ServicePath`.

    The service can still take a name that is missing, as in /tmp, so root may only rename a file to that name.
    """
    if _DESCRIPTOR.fullmatch(str(path)):
        return stat.S_IFIFO if path.exists() else 0
    place, rest, links, mode = Path("/"), list(path.parts[1:]), 0, stat.S_IFDIR
    while rest:
        place = Path(os.path.normpath(place / rest.pop(0)))
        try:
            mode = (status := place.lstat()).st_mode
        except FileNotFoundError, NotADirectoryError:
            return 0
        # In a sticky directory, nobody can replace another user's file.
        is_shared = stat.S_ISDIR(mode) and mode & (stat.S_IWGRP | stat.S_IWOTH) and not mode & stat.S_ISVTX
        if status.st_uid == user.pw_uid or (is_shared and _may("-w", place, user)):
            raise _ServicePath(f"{place} is under the control of the service")
        if stat.S_ISLNK(mode):
            if (links := links + 1) > _LINKS_MAX:
                raise CommandError(f"{path} is a loop of symbolic links")
            place, rest, mode = place.parent, [*place.readlink().parts, *rest], stat.S_IFDIR
    return mode


def _may(test: str, path: Path, user: pwd.struct_passwd) -> bool:
    with start_detached(["/usr/bin/test", test, str(path)], **_NO_STREAMS, **as_user(user)) as process:
        return process.wait() == 0


def as_user(user: pwd.struct_passwd) -> dict[str, Any]:
    """Return the arguments with which `subprocess` starts a process as ``user``."""
    return {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": os.getgrouplist(user.pw_name, user.pw_gid)}


def _replace(path: Path, content: bytes) -> None:
    """Write a private file of the administrator's, without following a link at ``path``."""
    descriptor, temporary = tempfile.mkstemp(dir=path.parent, prefix=".cluster-")
    try:
        with os.fdopen(descriptor, "wb") as file:
            with suppress(PermissionError):
                os.fchown(descriptor, *_find_administrator())
            file.write(content)
            file.flush()
            os.fsync(descriptor)
        Path(temporary).replace(path)
        fsync_directory(path.parent)
    finally:
        Path(temporary).unlink(missing_ok=True)


def _require_own_stream(path: Path, status: os.stat_result) -> None:
    if status.st_uid not in (0, _find_administrator()[0]) and not _DESCRIPTOR.fullmatch(str(path)):
        raise CommandError(f"{path} is a pipe or a device of another user: choose another name")


def _find_administrator() -> tuple[int, int]:
    return int(os.environ.get("SUDO_UID", os.getuid())), int(os.environ.get("SUDO_GID", os.getgid()))


def _tampered() -> CommandError:
    return CommandError(
        "a process of the service has tampered with the command's output, so see"
        " docs/how-to/incident-response.md#stop-a-captured-process"
    )
