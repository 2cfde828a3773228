"""A gateway with a stale database does not presume abort, because it may lack the decision to commit."""

import shutil
import signal

import pytest

from tests.support.in_process_cluster import InProcessCluster
from tests.support.logs import read_lines
from tests.support.running_nodes import RunningNodes
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster]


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


def test_one_bank_stops_a_gateway_that_lacks_only_its_last_payment(tmp_path):
    database, copy = tmp_path / "gateway.db", tmp_path / "copy.db"
    with RunningNodes(tmp_path) as nodes:
        del nodes.banks["SBI"]
        nodes.start("gateway", "HDFC", "ICICI")
        nodes.kill("gateway", signal.SIGTERM)
        nodes.processes["gateway"].wait()
        shutil.copy(database, copy)
        nodes.start("gateway")
        with nodes.client() as alice:
            alice.pay("bob@HDFC", 1)
        nodes.totals()  # The banks have now posted the payment.
        nodes.kill("HDFC")
        nodes.kill("ICICI")
        nodes.kill("gateway", signal.SIGTERM)
        nodes.processes["gateway"].wait()
        copy.replace(database)
        for path in list(tmp_path.glob("*commit-log*")):
            if path.suffix != ".key":
                shutil.rmtree(path) if path.is_dir() else path.unlink()
        nodes.spawn("HDFC")
        nodes.spawn("gateway")
        wait_until(lambda: "HDFC" in nodes.status("gateway").gateway.diverged_banks, "the proof of HDFC")
        assert any(warning.startswith("its database is stale") for warning in nodes.status("gateway").warnings)
