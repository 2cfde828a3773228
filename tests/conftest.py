"""Setup and fixtures for all tests. docs/development.md says where a new test goes."""

import os
import signal

import pytest

from tests.support.postgres import postgres  # noqa: F401 - a fixture
from tests.support.timing import Clock

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    # A shell that runs tests in the background makes them ignore SIGINT. The processes that tests start would
    # inherit that, and not end when a test sends them Ctrl-C.
    signal.signal(signal.SIGINT, signal.default_int_handler)

# Python's readline, which pytest loads, sets this for all processes that it starts. Tables would be made to fit.
os.environ.pop("COLUMNS", None)
# Many container images set this. Each process that a test starts would compile the project again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Begin with the files that take longest, so that no worker is left alone with one at the end."""
    slow = {
        item.path for item in items if item.get_closest_marker("cluster") or item.get_closest_marker("timeout")
    }
    items.sort(key=lambda item: item.path not in slow)


@pytest.fixture
def clock() -> Clock:
    return Clock()
