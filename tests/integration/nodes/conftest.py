"""Running nodes: `nodes` is shared by the tests of a file, and `fresh_nodes` is for a test that damages them."""

import pytest

from tests.support.running_nodes import RunningNodes


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    yield from _start_in(tmp_path_factory.mktemp("nodes"))


@pytest.fixture
def fresh_nodes(tmp_path):
    yield from _start_in(tmp_path)


def _start_in(folder):
    with RunningNodes(folder) as nodes:
        nodes.start()
        yield nodes
