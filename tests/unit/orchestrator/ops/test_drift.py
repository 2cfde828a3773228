"""Changes to cluster.yaml since `up`: each node that differs is named, with what to do."""

import pytest

from orchestrator.config.cluster_yaml import load_config
from orchestrator.ops.drift import find_drift, find_lost_books

UP = {"gateway": "localhost:1000", "HDFC": "localhost:1001", "SBI": "localhost:1002"}
TAKEN = "`cluster down`, then `cluster up` applies cluster.yaml"
STARTED = "`cluster up` starts it while the others keep running"


@pytest.mark.parametrize(
    ("running", "said"),
    [
        (UP, []),
        (
            {name: UP[name] for name in ("gateway", "HDFC")},
            [f"SBI is in cluster.yaml, but not in the running cluster: {STARTED}"],
        ),
        (
            {"gateway": UP["gateway"], "HDFC": UP["HDFC"], "SBIN": "localhost:1003"},
            [
                f"SBI is in cluster.yaml, but not in the running cluster: {TAKEN}",
                f"SBIN is running, but is not in cluster.yaml: {TAKEN}",
            ],
        ),
        (
            {**UP, "SBI": "localhost:9"},
            [f"SBI runs at localhost:9, but cluster.yaml has localhost:1002: {TAKEN}"],
        ),
        ({**UP, "AXIS": "localhost:1003"}, [f"AXIS is running, but is not in cluster.yaml: {TAKEN}"]),
    ],
    ids=["none", "added", "renamed", "moved", "removed"],
)
def test_each_node_that_differs_is_named_with_what_to_do(tmp_path, running, said):
    banks = "".join(f"  {name}: {{address: '{UP[name]}'}}\n" for name in ("HDFC", "SBI"))
    (tmp_path / "cluster.yaml").write_text(f"gateway: {{address: '{UP['gateway']}'}}\nbanks:\n{banks}")
    nodes = [{"name": name, "address": address, "state": "RUNNING"} for name, address in running.items()]
    assert find_drift(load_config(tmp_path / "cluster.yaml"), nodes) == said


def test_a_running_test_cluster_cannot_take_another_bank(tmp_path):
    """Its links are made when it starts."""
    (tmp_path / "cluster.yaml").write_text("profile: test\nbanks: {SBI: {address: localhost:1002}}")
    config = load_config(tmp_path / "cluster.yaml")
    [line] = find_drift(config, [{"name": "gateway", "address": config.gateway.address, "state": "RUNNING"}])
    assert line == f"SBI is in cluster.yaml, but not in the running cluster: {TAKEN}"


def test_a_bank_that_runs_here_but_is_declared_elsewhere_is_named(tmp_path):
    (tmp_path / "cluster.yaml").write_text("banks: {SBI: {address: localhost:1002, runs: elsewhere}}")
    config = load_config(tmp_path / "cluster.yaml")
    gateway = {"name": "gateway", "address": config.gateway.address, "state": "RUNNING"}
    sbi = {"name": "SBI", "address": "localhost:1002"}
    assert find_drift(config, [gateway, {**sbi, "state": "REMOTE"}]) == []
    [line] = find_drift(config, [gateway, {**sbi, "state": "BACKOFF"}])
    assert line == f"SBI runs here, unlike in cluster.yaml: {TAKEN}"


def test_the_books_of_a_removed_bank_are_named(tmp_path):
    """No audit is complete without them."""
    (tmp_path / "cluster.yaml").write_text("banks: {HDFC: {address: 'localhost:1001'}}\n")
    (tmp_path / "state").mkdir()
    for name in ("gateway", "HDFC", "AXIS", "SBI"):
        (tmp_path / "state" / f"{name}.db").touch()
    nodes = [{"name": name, "address": ""} for name in ("gateway", "HDFC", "SBI")]
    [line] = find_lost_books(load_config(tmp_path / "cluster.yaml"), nodes)
    assert line.startswith(f"{tmp_path}/state/AXIS.db matches no bank in cluster.yaml")
