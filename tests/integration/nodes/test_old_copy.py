"""A gateway whose file is an old copy leaves alone what banks hold: the decisions may be among what it lacks."""

import pytest

from nodes.storage.sqlite.chain_table import ChainTable
from tests.support.in_process_cluster import InProcessCluster
from tests.support.running_nodes import RunningNodes, read_lines
from tests.support.watching import wait_until

pytestmark = pytest.mark.cluster


@pytest.mark.parametrize("is_noticed_by_all", [True, False])
def test_a_committed_payment_is_not_aborted_where_it_is_still_held(tmp_path, monkeypatch, is_noticed_by_all):
    """If all nodes are killed, only the bank that has posted the payment notices."""
    cluster = InProcessCluster(tmp_path)
    cluster.gateway.copy_to(tmp_path / "copy.db")
    cluster.pay(missed_by="ICICI")
    if not is_noticed_by_all:
        monkeypatch.setattr(ChainTable, "flush_checkpoints", lambda _: None)
    cluster.stop()
    (tmp_path / "copy.db").replace(cluster.paths["gateway"])
    with RunningNodes(tmp_path) as nodes:
        for bank in ("HDFC", "ICICI"):
            nodes.spawn(bank)
            nodes.status(bank)  # the gateway does not wait for long for a bank that is away
        nodes.spawn("gateway", nodes.expect("HDFC", "ICICI"))

        def has_asked():
            is_free = not nodes.status("ICICI").bank.in_doubt
            return is_free or any(line["event"] == "inquired" for line in read_lines(tmp_path / "ICICI.log"))

        wait_until(has_asked, "an inquiry")
        wait_until(lambda: "HDFC" in nodes.status("gateway").gateway.diverged_banks, "HDFC noticing")
        assert nodes.status("ICICI").bank.in_doubt == 1
