"""Setup and fixtures for all tests. ARCHITECTURE.md says where a new test goes."""

import os
import signal
from pathlib import Path

import pytest

from tests.support.clock import Clock

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    # A shell that runs tests in the background makes them ignore SIGINT. The processes that tests start would
    # inherit that, and not end when a test sends them Ctrl-C.
    signal.signal(signal.SIGINT, signal.default_int_handler)

# Python's readline, which pytest loads, sets this for all processes that it starts. Tables would be made to fit.
os.environ.pop("COLUMNS", None)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Begin with the files that take longest, so that no worker is left alone with one at the end."""
    slow = {
        item.path for item in items if item.get_closest_marker("cluster") or item.get_closest_marker("timeout")
    }
    items.sort(key=lambda item: item.path not in slow)


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def written_back(monkeypatch: pytest.MonkeyPatch) -> list[tuple[Path, int, int]]:
    """Collect what the kernel is asked to write to the disk: the file, from which byte, and its size then."""
    asked, advise = [], os.posix_fadvise

    def note(descriptor: int, start: int, length: int, advice: int) -> None:
        advise(descriptor, start, length, advice)
        assert (length, advice) == (0, os.POSIX_FADV_DONTNEED)
        asked.append((Path(f"/proc/self/fd/{descriptor}").resolve(), start, os.fstat(descriptor).st_size))

    monkeypatch.setattr(os, "posix_fadvise", note)
    return asked
