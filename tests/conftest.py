"""Setup and fixtures for all tests. CONTRIBUTING.md says where a new test goes."""

import gc
import os
import re
import signal
from datetime import UTC
from pathlib import Path

import pytest

from interbank.deadlines import DEFAULT_PAYMENT_TIMEOUT_S, scale_deadlines
from nodes.common import clock as node_clock
from nodes.common.local_time import set_zone
from tests.support import fork_server, forked_popen
from tests.support.postgres import postgres  # noqa: F401 - a fixture
from tests.support.running_cluster import PYTHON_PATH
from tests.support.timing import PAYMENT_TIMEOUT_S, Clock
from tests.support.tools import pytest_make_collect_report, pytest_runtest_makereport  # noqa: F401 - hooks

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    # A shell that runs tests in the background makes them ignore SIGINT. The processes that tests start would
    # inherit that, and not end when a test sends them Ctrl-C.
    signal.signal(signal.SIGINT, signal.default_int_handler)

# Python's readline, which pytest loads, sets this for all processes that it starts. Tables would be made to fit.
os.environ.pop("COLUMNS", None)
# Many container images set this. Each process that a test starts would compile the project again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
forked_popen.install()


_ALL_IN_CI = tuple(f"{Path(__file__).parent}/{name}/" for name in ("unit", "integration/security"))
_FORKING = tuple(
    f"{Path(__file__).parent}/{name}/"
    for name in ("compatibility", "e2e", "history", "integration", "integrations", "simulation/books")
)
"""The other folders test how processes start, or are the long proofs and the benchmarks."""
_SLOW_FILE = re.compile(rb"^pytestmark = .*\bmark\.(slow|release)\b", re.MULTILINE)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Keep `make test` from importing the files of which it would run nothing."""
    is_quick = config.getoption("markexpr") == "not slow and not release"
    if is_quick and collection_path.match("test_*.py") and _SLOW_FILE.search(collection_path.read_bytes()):
        return True
    return None  # False would overrule `norecursedirs` and --ignore.


def pytest_itemcollected(item: pytest.Item) -> None:
    """Make CI run all unit tests and all attacks, even the slow ones, unless they are ``exhaustive``."""
    if str(item.path).startswith(_ALL_IN_CI) and not item.get_closest_marker("exhaustive"):
        item.add_marker("ci")


@pytest.hookimpl(trylast=True)  # after -m has deselected tests
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Begin with the files that take longest, so that no worker is left alone with one at the end.

    Those are the files that ask for the longest timeout, and then the other files that start processes.
    """
    weights: dict[Path, tuple[float, bool]] = {}
    for item in items:
        timeout = item.get_closest_marker("timeout")
        starts_processes = item.path.parent.name == "e2e" or item.get_closest_marker("cluster") is not None
        weight = (timeout.args[0] if timeout else 0, starts_processes)
        weights[item.path] = max(weight, weights.get(item.path, weight))
    items.sort(key=lambda item: weights[item.path], reverse=True)


def pytest_sessionstart() -> None:
    """Pause the garbage collector while the tests are imported, because almost all of those objects stay alive."""
    gc.set_threshold(2_000_000)


def pytest_collection_finish() -> None:
    """Keep the garbage collector from scanning every test and module again, and run it seldom, as nodes do."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(20_000, 10, 10)


@pytest.hookimpl(tryfirst=True)  # before any fixture
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Give this process the deadlines of a test cluster, and choose how the test's processes start."""
    os.environ.pop(forked_popen.VARIABLE, None)
    markers = {marker.name for marker in item.iter_markers()}
    # The quick tests start too few processes to repay the servers' own imports.
    if str(item.path).startswith(_FORKING) and "slow" in markers and "real_processes" not in markers:
        os.environ.update(fork_server.forking_variables(PYTHON_PATH))
    # The simulator's time is virtual, so it needs no slack.
    is_simulated = item.path.is_relative_to(Path(__file__).with_name("simulation"))
    scale_deadlines(DEFAULT_PAYMENT_TIMEOUT_S if is_simulated else PAYMENT_TIMEOUT_S)


@pytest.fixture(autouse=True)
def _reset_process_clock() -> None:
    """Undo the start of the clock by an earlier test that has run the ``main`` of a node in this process."""
    vars(node_clock.clock).update(vars(node_clock.Clock()))


@pytest.fixture(autouse=True)
def _reset_time_zone() -> None:
    """Give this process the time zone of a test cluster, whichever zone an earlier test has adopted."""
    set_zone(UTC)


@pytest.fixture
def clock() -> Clock:
    return Clock()
