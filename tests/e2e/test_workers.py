"""The workers for every kind of transaction outlast their sessions, as a soak test of an hour needs."""

from contextlib import closing

import pytest

from interbank import OutcomeUnknown
from orchestrator.lab.harness import kinds
from orchestrator.lab.harness.cluster import ClusterSpec, TempCluster
from orchestrator.lab.harness.workload import COMMITTED, History

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster]


def test_a_worker_learns_an_outcome_though_its_session_ended_while_that_was_unknown(tmp_path):
    def authorize(timeout):
        order = "buyer@HDFC", "shop@HDFC", "1.00", "INR"
        return buyer.call(lambda client: client.authorize(*order, idempotency_key="order", timeout=timeout))

    with (
        TempCluster(ClusterSpec(["HDFC"], kinds.BALANCES), tmp_path) as cluster,
        closing(kinds.BuyerWorker("buyer", kinds.BUYER, cluster, History(), seed=0)) as buyer,
    ):
        cluster.up()
        buyer.call(lambda client: client.balances())
        cluster.control("pause", "gateway", hold=True)
        with pytest.raises(OutcomeUnknown):
            authorize(timeout=0.3)
        cluster.control("resume", "gateway")
        with cluster.connect(kinds.BUYER) as other:
            other.logout(everywhere=True)
        assert authorize(timeout=30).outcome == COMMITTED
