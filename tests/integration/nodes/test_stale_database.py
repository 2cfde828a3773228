"""A gateway with a stale database does not presume abort, because it may lack the decision to commit."""

import pytest

from tests.support.in_process_cluster import InProcessCluster
from tests.support.running_nodes import RunningNodes, read_lines
from tests.support.timing import wait_until

pytestmark = pytest.mark.cluster


@pytest.mark.parametrize("has_checkpoints", [True, False])
def test_a_committed_payment_is_not_aborted_where_it_is_still_held(tmp_path, has_checkpoints):
    """Without durable peer checkpoints, only the bank that has posted the payment detects the stale database."""
    cluster = InProcessCluster(tmp_path)
    cluster.copy_database("gateway", tmp_path / "copy.db")
    cluster.pay(missed_by="ICICI")
    cluster.stop(flush_checkpoints=has_checkpoints)
    (tmp_path / "copy.db").replace(cluster.paths["gateway"])
    with RunningNodes(tmp_path) as nodes:
        for bank in ("HDFC", "ICICI"):
            nodes.spawn(bank)
            nodes.status(bank)  # the gateway waits only briefly for an unavailable bank
        del nodes.banks["SBI"]
        nodes.spawn("gateway")

        def has_inquired():
            is_resolved = not nodes.status("ICICI").bank.in_doubt
            return is_resolved or any(line["event"] == "inquired" for line in read_lines(tmp_path / "ICICI.log"))

        wait_until(has_inquired, "an inquiry")
        wait_until(lambda: "HDFC" in nodes.status("gateway").gateway.diverged_banks, "the report of HDFC")
        assert nodes.status("ICICI").bank.in_doubt == 1
