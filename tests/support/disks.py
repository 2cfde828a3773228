"""Real file systems in image files, which a test can fill, freeze, unmount or cut off from power."""

import fcntl
import os
import struct
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Self

import psutil

from nodes.common.lock import owner_pid
from orchestrator.config.paths import ClusterFolder
from tests.support.forked_popen import is_forking
from tests.support.timing import wait_until
from tests.support.tools import require_programs, skip_for_lack_of

_IMAGE_BYTES = 256 * 1024**2
_EXT4_IOC_SHUTDOWN, _EXT4_GOING_FLAGS_NOLOGFLUSH = 0x8004587D, 2


class Disk:
    """An ext4 file system that is mounted at ``path`` during a ``with`` block. It requires root."""

    def __init__(self, path: Path, size_bytes: int = _IMAGE_BYTES) -> None:
        require_programs("mkfs.ext4", "mount", "fsfreeze")
        if not os.access("/dev/loop-control", os.W_OK):
            skip_for_lack_of("the permission to mount an image file")
        self.path, self._image, self._size_bytes = path, path.with_suffix(".img"), size_bytes

    def __enter__(self) -> Self:
        self.path.mkdir()
        self._image.touch()
        os.truncate(self._image, self._size_bytes)
        subprocess.run(["mkfs.ext4", "-q", "-m0", self._image], check=True)
        self.mount()
        return self

    def __exit__(self, *_: object) -> None:
        subprocess.run(["umount", "--lazy", "--quiet", self.path], check=False)
        self._image.unlink()

    def mount(self) -> None:
        # Without a periodic commit of the journal, a missing fsync cannot go unnoticed by luck.
        subprocess.run(["mount", "-o", "loop,commit=600", self._image, self.path], check=True)

    def unmount(self) -> None:
        command = ["umount", str(self.path)]
        wait_until(lambda: not subprocess.call(command, stderr=subprocess.DEVNULL), "the disk is no longer in use")

    def cut_power(self) -> None:
        """Discard everything that has not been synced, and fail all further calls until the next `mount`.

        Source: the program ``godown`` of xfstests, with which the kernel's developers test power failures.
        """
        descriptor = os.open(self.path, os.O_RDONLY)
        try:
            fcntl.ioctl(descriptor, _EXT4_IOC_SHUTDOWN, struct.pack("I", _EXT4_GOING_FLAGS_NOLOGFLUSH))
        finally:
            os.close(descriptor)

    def cut_power_of(self, cluster: ClusterFolder) -> None:
        """End all processes of a running cluster at once, cut the power, and mount the disk again."""
        assert not is_forking(), "forks are not the supervisor's children: use the marker `real_processes`"
        pid = owner_pid(cluster.supervisor_lock)
        assert pid, "the cluster is not running"
        supervisor = psutil.Process(pid)
        processes = [supervisor, *supervisor.children(recursive=True)]
        for step in (psutil.Process.suspend, psutil.Process.kill):  # No process may react to the death of another.
            for process in processes:
                with suppress(psutil.NoSuchProcess):
                    step(process)
        self.cut_power()
        self.unmount()
        self.mount()

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Make every write hang."""
        subprocess.run(["fsfreeze", "--freeze", self.path], check=True)
        try:
            yield
        finally:
            subprocess.run(["fsfreeze", "--unfreeze", self.path], check=True)

    @contextmanager
    def full(self) -> Iterator[None]:
        """Leave no free block."""
        filler = self.path / "filler"
        with filler.open("ab", buffering=0) as file:
            with suppress(OSError):
                os.posix_fallocate(file.fileno(), 0, self._size_bytes)
            with suppress(OSError):
                while file.write(bytes(1024)):
                    pass
        try:
            yield
        finally:
            filler.unlink()
