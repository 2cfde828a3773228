"""Running nodes: one set for each file, and one for each test that does not leave them as it found them."""

import pytest

from tests.support.running_nodes import RunningNodes


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    yield from _start_in(tmp_path_factory.mktemp("nodes"))


@pytest.fixture
def doomed_nodes(tmp_path):
    yield from _start_in(tmp_path)


def _start_in(folder):
    with RunningNodes(folder) as nodes:
        nodes.start()
        yield nodes
