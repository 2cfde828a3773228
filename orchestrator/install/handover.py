"""Lending the service's user the files that the administrator names, such as those in her private home.

The command works on copies in memory. The copy of /home/ann/a.csv is STAGE/home/ann/a.csv, so the command can
show the real name by omitting STAGE. The service can replace any copy, for example with a link or a FIFO.
"""

import hashlib
import os
import pwd
import re
import shutil
import stat
import subprocess
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

import click

from nodes.common.errors import CommandError

_LINKS_MAX = 40
_DOCUMENT = re.compile(r"\w[\w.-]*\.(csv|xml|html|json)")
"""The names that a command may choose in the administrator's directory. No shell runs such a file."""


class Handover:
    """The files of one command. ``stage`` is an empty directory that only root can change."""

    def __init__(self, stage: Path, user: pwd.struct_passwd) -> None:
        self._stage, self._user = stage, user
        self._size_max = shutil.disk_usage(stage).free // 2
        self._outputs: dict[Path, bytes | None] = {}
        """The files that the command may write, each with the hash of what was lent."""
        self._directories: list[Path] = []

    def lend(self, name: str, kind: click.Path) -> Path:
        """Return the absolute path that the command must use instead of ``name``. Raises `CommandError`."""
        path = Path(os.path.abspath(name))  # noqa: PTH100 - `resolve` would follow the service's links
        is_output = not kind.exists and (kind.writable or not kind.dir_okay)
        if self._is_controlled_by_service(path) or (kind.exists and self._may("-r", path)):
            return path
        if kind.dir_okay and not is_output and not (kind.exists and path.is_file()):
            return self._require_access(path)
        if (kind.exists and not path.exists()) or (path.is_dir() if kind.file_okay else path.is_file()):
            raise CommandError(f"{path} is not a {'file' if kind.file_okay else 'directory'}")
        if kind.file_okay and not path.parent.is_dir():
            raise CommandError(f"the directory {path.parent} does not exist")
        copy = self._copy_of(path)
        self._create(copy.parent if kind.file_okay else copy)
        if not kind.file_okay:
            self._directories.append(path)
        elif path not in self._outputs and not copy.exists():
            digest = self._copy_in(path) if kind.exists or (path.is_file() and not _is_stream(path)) else None
            if is_output:
                self._outputs[path] = digest
        return copy

    def release(self) -> None:
        """Give the copies to the service's user. From now on, root must distrust them."""
        for directory, _, files in os.walk(self._stage, topdown=False):
            for name in (*files, ""):
                os.chown(Path(directory, name), self._user.pw_uid, self._user.pw_gid)

    def collect(self) -> None:
        """Copy each new or changed output to its real place. Raises `CommandError` and `OSError`."""
        for path, digest in self._outputs.items():
            if (content := self._read_copy(path)) is not None and hashlib.sha256(content).digest() != digest:
                self._deliver(path, content)
        for directory in self._directories:
            with suppress(FileNotFoundError):
                names = os.listdir(descriptor := self._open_copy(directory, os.O_DIRECTORY))  # noqa: PTH208
                os.close(descriptor)
                for path in (directory / name for name in sorted(names) if _DOCUMENT.fullmatch(name)):
                    self._add_document(path)

    def _add_document(self, path: Path) -> None:
        if (content := self._read_copy(path)) is None:
            return
        if os.path.lexists(path):
            if self._is_controlled_by_service(path) or not path.is_file() or path.read_bytes() != content:
                raise CommandError(f"{path} was not written, because it exists: choose another directory")
            return
        for directory in reversed(path.parents):
            if not os.path.lexists(directory):
                directory.mkdir(mode=0o700)
                os.lchown(directory, *_find_administrator())
        self._deliver(path, content)

    def _copy_of(self, path: Path) -> Path:
        return self._stage / path.relative_to(path.anchor)

    def _create(self, directory: Path) -> None:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)

    def _copy_in(self, path: Path) -> bytes:
        with path.open("rb") as file:
            content = self._read(file, path)
        self._copy_of(path).touch(mode=0o600)
        self._copy_of(path).write_bytes(content)
        return hashlib.sha256(content).digest()

    def _read(self, file: BinaryIO, path: Path) -> bytes:
        content = bytearray()
        while chunk := file.read(1 << 20):
            content += chunk
            if len(content) > self._size_max:
                raise CommandError(f"{path} is too large to be copied: {self._advice}")
        return bytes(content)

    def _open_copy(self, path: Path, flags: int = 0) -> int:
        """Open a copy without following a link in any part of its path, and without waiting for a FIFO."""
        descriptor = os.open(self._stage, os.O_DIRECTORY | os.O_NOFOLLOW)
        for index, name in enumerate(path.parts[1:], start=2):
            kind = flags if index == len(path.parts) else os.O_DIRECTORY
            parent = descriptor
            try:
                descriptor = os.open(name, kind | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=parent)
            except FileNotFoundError:
                raise
            except OSError:
                raise _tampered(path) from None
            finally:
                os.close(parent)
        return descriptor

    def _read_copy(self, path: Path) -> bytes | None:
        try:
            descriptor = self._open_copy(path)
        except FileNotFoundError:
            return None
        status = os.fstat(descriptor)
        if not stat.S_ISREG(status.st_mode) or status.st_uid != self._user.pw_uid:
            os.close(descriptor)
            raise _tampered(path)
        with os.fdopen(descriptor, "rb") as file:
            return self._read(file, path)

    def _deliver(self, path: Path, content: bytes) -> None:
        if self._is_controlled_by_service(path):  # It has claimed the name meanwhile, which is possible in /tmp.
            raise _tampered(path)
        if _is_stream(path):
            with os.fdopen(os.open(path, os.O_WRONLY | os.O_APPEND), "wb") as stream:
                stream.write(content)
            return
        try:
            descriptor, temporary = tempfile.mkstemp(dir=path.parent, prefix=".cluster-")
            try:
                with os.fdopen(descriptor, "wb") as file:
                    with suppress(PermissionError):  # A USB stick's file system may have no owners.
                        os.fchown(descriptor, *_find_administrator())
                    file.write(content)
                    file.flush()
                    os.fsync(descriptor)
                Path(temporary).replace(path)
            finally:
                Path(temporary).unlink(missing_ok=True)
        except OSError as error:
            raise CommandError(f"{path} was not written after all: {error.strerror}") from None

    def _is_controlled_by_service(self, path: Path) -> bool:
        """Return whether the service can decide where ``path`` leads. Root must then leave the path alone."""
        place, rest, links = Path("/"), list(path.parts[1:]), 0
        while rest:
            place = Path(os.path.normpath(place / rest.pop(0)))
            try:
                status = place.lstat()
            except (FileNotFoundError, NotADirectoryError):
                return False
            if status.st_uid == self._user.pw_uid:
                return True
            if stat.S_ISLNK(status.st_mode):
                if (links := links + 1) > _LINKS_MAX:
                    raise CommandError(f"{path} is a loop of symbolic links")
                place, rest = place.parent, [*place.readlink().parts, *rest]
            elif stat.S_ISDIR(status.st_mode) and not status.st_mode & stat.S_ISVTX:
                if status.st_mode & (stat.S_IWGRP | stat.S_IWOTH) and self._may("-w", place):
                    return True
        return False

    def _may(self, test: str, path: Path) -> bool:
        if _is_stream(path) and not path.is_dir():
            return False
        user = self._user
        identity = {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": list_groups(user)}
        return subprocess.call(["/usr/bin/test", test, path], **identity) == 0  # type: ignore[arg-type]  # noqa: S603

    def _require_access(self, path: Path) -> Path:
        nearest = next(each for each in (path, *path.parents) if each.exists())
        if not self._may("-x" if nearest == path else "-w", nearest):
            raise CommandError(f"the cluster cannot use the directory {path}: {self._advice}")
        return path

    @property
    def _advice(self) -> str:
        return f"choose a place that belongs to its user, {self._user.pw_name}, such as {self._user.pw_dir}"


def list_groups(user: pwd.struct_passwd) -> list[int]:
    """Return the IDs of all groups of a user."""
    return os.getgrouplist(user.pw_name, user.pw_gid)


def _is_stream(path: Path) -> bool:
    """Return whether ``path`` is a pipe or a device. /dev/stdout is one even if it leads to a regular file."""
    is_descriptor = re.fullmatch(r"/dev/std(in|out|err)|/(dev|proc/self)/fd/\d+", str(path))
    return bool(is_descriptor) or path.is_fifo() or path.is_char_device()


def _find_administrator() -> tuple[int, int]:
    return int(os.environ.get("SUDO_UID", os.getuid())), int(os.environ.get("SUDO_GID", os.getgid()))


def _tampered(path: Path) -> CommandError:
    return CommandError(
        f"{path} was not written, because a process of the service has put something else in its place: treat the"
        " service as compromised, and see docs/how-to/incident-response.md"
    )
