"""A command waits as long as the payment timeout of its cluster requires."""

import pytest

from interbank.deadlines import deadlines
from orchestrator.config.cluster_yaml import load_config


@pytest.fixture
def slow_cluster(tmp_path):
    path = tmp_path / "cluster.yaml"
    path.write_text("gateway: {payment_timeout: 10m}\nbanks: {HDFC: {address: localhost:1001}}")
    return path


def test_loading_the_configuration_changes_no_deadline(slow_cluster):
    before_s = deadlines.call_s
    load_config(slow_cluster)
    assert deadlines.call_s == before_s


@pytest.mark.parametrize("command", ["account ls", "indoubt ls", "recover SBI"])
def test_a_command_adopts_the_deadlines_of_its_cluster(run, slow_cluster, command):
    run(*command.split(), "-f", str(slow_cluster))
    assert deadlines.call_s == 1500
