"""The faults of the pytest fixture. The examples of docs/how-to/testing.md test the rest of it."""

import json

import pytest

from interbank.testing import Cluster, ClusterError
from tests.support.running_cluster import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster]


def test_the_faults_of_the_fixture_last_as_long_as_their_block(tmp_path):
    with Cluster(tmp_path, ROOT / "cluster") as cluster:
        cluster.up()
        with cluster.pause("SBI"), cluster.delay("HDFC->gateway", 0.25):
            active = json.loads(cluster.run("chaos", "ls", "-o", "json").stdout)
        assert (active["paused"], [fault["delay_s"] for fault in active["faults"]]) == (["SBI"], [0.25])
        assert json.loads(cluster.run("chaos", "ls", "-o", "json").stdout) == {"faults": [], "paused": []}
        with pytest.raises(ClusterError, match="no connection AXIS->gateway"), cluster.cut("AXIS->gateway"):
            pass
