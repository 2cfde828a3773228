"""Changes to cluster.yaml since `up`: each node that differs is named, with what to do."""

from dataclasses import replace

import pytest

from orchestrator.admin.monitoring.drift import check_drift
from orchestrator.config.cluster_yaml import load_config
from tests.support.described import node

UP = {"gateway": "localhost:1000", "HDFC": "localhost:1001", "SBI": "localhost:1002"}
RESTART = "run `cluster down` and then `cluster up` to apply cluster.yaml"
ADD = "run `cluster up` to start it while the other nodes keep running"


@pytest.mark.parametrize(
    ("running", "messages"),
    [
        (UP, []),
        (
            {name: UP[name] for name in ("gateway", "HDFC")},
            [f"SBI is in cluster.yaml, but not in the running cluster: {ADD}"],
        ),
        (
            {"gateway": UP["gateway"], "HDFC": UP["HDFC"], "SBIN": "localhost:1003"},
            [
                f"SBI is in cluster.yaml, but not in the running cluster: {RESTART}",
                f"SBIN is running, but is not in cluster.yaml: {RESTART}",
            ],
        ),
        (
            {**UP, "SBI": "localhost:9"},
            [f"SBI runs at localhost:9, but its address in cluster.yaml is localhost:1002: {RESTART}"],
        ),
        ({**UP, "AXIS": "localhost:1003"}, [f"AXIS is running, but is not in cluster.yaml: {RESTART}"]),
    ],
    ids=["none", "added", "renamed", "moved", "removed"],
)
def test_each_node_that_differs_is_named_with_what_to_do(tmp_path, running, messages):
    banks = "".join(f"  {name}: {{address: '{UP[name]}'}}\n" for name in ("HDFC", "SBI"))
    (tmp_path / "cluster.yaml").write_text(f"gateway: {{address: '{UP['gateway']}'}}\nbanks:\n{banks}")
    nodes = [node(name, address=address) for name, address in running.items()]
    assert list(check_drift(load_config(tmp_path / "cluster.yaml"), nodes)) == messages


def test_a_running_test_cluster_cannot_take_another_bank(tmp_path):
    """Its proxy routes are created when it starts."""
    (tmp_path / "cluster.yaml").write_text("profile: test\nbanks: {SBI: {address: localhost:1002}}")
    config = load_config(tmp_path / "cluster.yaml")
    [line] = check_drift(config, [node("gateway", address=config.gateway.address)])
    assert line == f"SBI is in cluster.yaml, but not in the running cluster: {RESTART}"


def test_a_bank_that_runs_here_but_is_declared_remote_is_named(tmp_path):
    (tmp_path / "cluster.yaml").write_text("banks: {SBI: {address: localhost:1002, runs: elsewhere}}")
    config = load_config(tmp_path / "cluster.yaml")
    gateway = node("gateway", address=config.gateway.address)
    sbi = node("SBI", address="localhost:1002")
    assert list(check_drift(config, [gateway, replace(sbi, state="REMOTE")])) == []
    [line] = check_drift(config, [gateway, replace(sbi, state="BACKOFF")])
    assert line == f"SBI runs here, which does not match cluster.yaml: {RESTART}"
