"""The fixtures of all unit tests, which keep their files in memory."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.fake_cluster import POLICY, FakeCluster
from tests.support.scratch import scratch_directory


@pytest.fixture
def tmp_path(request: pytest.FixtureRequest) -> Iterator[Path]:
    with scratch_directory(request) as path:
        yield path


@pytest.fixture
def closed_at_end(request):
    """Return a function that returns its argument, and closes it when the test is over."""

    def keep(made):
        request.addfinalizer(made.close)
        return made

    return keep


@pytest.fixture
def make_cluster(tmp_path, closed_at_end):
    """Return a factory of `FakeCluster`s with a gateway and HDFC; keywords add nodes or set their flags."""

    def make(folder=tmp_path, *, policy=POLICY, **flags):
        return closed_at_end(FakeCluster(folder, {"gateway": [], "HDFC": [], **flags}, policy))

    return make
