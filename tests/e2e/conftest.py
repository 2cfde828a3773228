import pytest

from tests.support.browser import browser, open_page  # noqa: F401 - fixtures
from tests.support.running_cluster import RunningCluster


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with RunningCluster(tmp_path_factory.mktemp("cluster")) as cluster:
        cluster.run("up")
        yield cluster
