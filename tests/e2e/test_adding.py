"""`up` starts a bank that was added to cluster.yaml while the cluster runs, and the other nodes go on."""

import json
import signal
from os import kill

import pytest

from orchestrator.config.ports import reserve_port
from tests.support.watching import wait_until

pytestmark = pytest.mark.cluster


def edit(path, old, new):
    text = path.read_text()
    assert text.count(old) == 1
    path.write_text(text.replace(old, new))


def starts(cluster):
    return {name: (node["pid"], node["starts"]) for name, node in cluster.nodes().items()}


@pytest.fixture(scope="module")
def added(cluster):
    """Add AXIS, with an account of alice, and return the process of each node before that."""
    before = starts(cluster)
    users = json.loads((cluster.folder / "users.json").read_text())
    next(user for user in users["users"] if user["name"] == "alice")["accounts"]["AXIS"] = "10.00"
    (cluster.folder / "users.json").write_text(json.dumps(users))
    address = f"localhost:{reserve_port()}"
    edit(cluster.folder / "cluster.yaml", "  SBI:\n", f"  AXIS:\n    address: {address}\n  SBI:\n")
    assert "`cluster up` starts it while the others keep running" in cluster.run("doctor", expect=None).stdout
    assert "added to the running cluster: AXIS\n" in cluster.run("up").stderr
    return before


def test_the_added_bank_serves_and_no_other_node_was_restarted(cluster, added):
    now = starts(cluster)
    assert now.pop("AXIS")[1] == 1
    assert now == added
    paid = cluster.shell_json("alice", "pay bob@HDFC 4 from AXIS")["payment"]
    assert paid["state"] == "committed"
    cluster.run("audit")


def test_a_restarted_gateway_still_knows_the_added_bank(cluster, added):
    """Otherwise, it would refuse payments to the bank for good."""
    kill(cluster.nodes()["gateway"]["pid"], signal.SIGKILL)
    wait_until(lambda: cluster.nodes()["gateway"]["is_ready"], "the gateway is back")
    assert cluster.shell_json("alice", "pay bob@HDFC 4 from AXIS")["payment"]["state"] == "committed"


def test_a_renamed_bank_is_not_added(cluster, added):
    edit(cluster.folder / "cluster.yaml", "  AXIS:\n", "  AXES:\n")
    edit(cluster.folder / "users.json", '"AXIS"', '"AXES"')
    said = cluster.run("up", expect=None).stderr
    assert "AXES is in cluster.yaml, but not in the running cluster: `cluster down`, then" in said
    assert "AXES" not in cluster.nodes()
    audited = cluster.run("audit", expect=1).stderr
    assert audited.startswith("error: the gateway has banks that are not known here: AXIS\n")
    assert "error: AXIS is running, but is not in cluster.yaml: `cluster down`" in audited
