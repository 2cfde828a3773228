"""What is specific to Linux stays in one module, and the portable ways keep their promises."""

import errno
import fcntl
import os
import re
from pathlib import Path

import pytest

from nodes.common import platform

ROOT = Path(__file__).parents[4]
LINUX_ONLY = re.compile(
    r"prctl|[Pp]idfd|/proc\b|/sys/|/dev/shm|O_PATH|O_TMPFILE|PEERCRED|prlimit|\.rlimit\(|BOOTTIME|setpriority"
    r"|fdatasync|os\.fsync|SOCK_CLOEXEC|SOCK_NONBLOCK|epoll|inotify|eventfd|memfd|pipe2|os\.waitid|os\.sched_"
    r"|io_counters|net_connections|cpu_affinity|sys\.platform|\b127\.(?!0\.0\.[01]\b)\d+\.\d|^\s*(if ! )?flock ",
    re.MULTILINE,
)


def test_no_other_file_uses_what_only_linux_has():
    files = {
        ROOT / "cluster",
        *(ROOT / "client").rglob("*.py"),
        *(ROOT / "nodes").rglob("*.py"),
        *(ROOT / "orchestrator").rglob("*.py"),
    }
    files -= {*(ROOT / "orchestrator/install").glob("*.py")}  # Only the Debian package runs these.
    found = {path.relative_to(ROOT).as_posix() for path in files if LINUX_ONLY.search(path.read_text())}
    assert found == {"nodes/common/platform.py"}


@pytest.mark.parametrize(
    ("failure", "expected"), [(None, ["full"]), (errno.ENOTSUP, ["full", "plain"]), (errno.EIO, ["full", "error"])]
)
def test_fsync_flushes_the_drive_where_it_can_and_hides_no_failure(monkeypatch, failure, expected):
    calls = []

    def full(*_):
        calls.append("full")
        if failure:
            raise OSError(failure, "failed")

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", full)
    monkeypatch.setattr(os, "fsync", lambda _: calls.append("plain"))
    try:
        platform.fsync(0)
    except OSError:
        calls.append("error")
    assert calls == expected


@pytest.mark.parametrize("is_linux", {platform.IS_LINUX, False})
def test_a_process_is_told_from_another_and_from_none(monkeypatch, is_linux):
    monkeypatch.setattr(platform, "IS_LINUX", is_linux)
    assert platform.process_start(os.getpid()) == platform.process_start(os.getpid()) != platform.process_start(1)
    with pytest.raises((FileNotFoundError, ProcessLookupError)):
        platform.process_start(2**30)


@pytest.mark.parametrize(
    ("group", "files", "cores"),
    [
        ("0::/a/b", {"a/b/cpu.max": "max 100000"}, 6),
        ("0::/a/b", {"a/b/cpu.max": "max 100000", "a/cpu.max": "400000 100000"}, 3),
        ("0::/", {"cpu.max": "50000 100000"}, 1),
        ("1:cpu:/a", {"cpu/cpu.cfs_quota_us": "300000", "cpu/cpu.cfs_period_us": "100000"}, 2),
        ("1:cpu:/", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"}, 6),
    ],
)
def test_background_threads_respect_the_affinity_and_the_cpu_quota(tmp_path, monkeypatch, group, files, cores):
    monkeypatch.setattr(platform, "IS_LINUX", True)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(6), raising=False)
    for path, text in [("proc/self/cgroup", group), *((f"sys/fs/cgroup/{name}", files[name]) for name in files)]:
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_text(text)
    assert platform.count_background_cores(tmp_path) == cores


@pytest.mark.skipif(not platform.IS_LINUX, reason="only the Debian package needs it")
def test_a_memory_file_needs_no_support_from_the_build_of_python(monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    with os.fdopen(platform.open_memory_file(b"secret"), "rb") as file:
        assert (file.read(), os.get_inheritable(file.fileno())) == (b"secret", False)
