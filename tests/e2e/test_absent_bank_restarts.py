"""A cluster starts, restarts and changes its certificates while the gateway refuses one bank."""

import pytest

from tests.support.running_cluster import RunningCluster

pytestmark = pytest.mark.slow


def test_a_bank_that_has_lost_its_database_stalls_no_command_for_the_others(tmp_path):
    with RunningCluster(tmp_path) as cluster:
        cluster.run("up")
        cluster.run("down")
        for path in tmp_path.glob("state/SBI.db*"):
            path.unlink()
        assert "hint: cluster recover SBI" in cluster.run("up", expect=None).stdout
        before = cluster.nodes()["gateway"].pid
        cluster.run("restart", "--rolling")
        assert cluster.nodes()["gateway"].pid != before
        cluster.run("apply")
        cluster.run("certs", "rotate")
        cluster.shell("alice", "pay bob@HDFC 1 from ICICI")
