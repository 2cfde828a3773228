"""The units and manifests that an earlier release has exported keep working, or say what to do."""

import runpy
import subprocess
import sys
from contextlib import suppress

import pytest
from click.testing import CliRunner

from interbank import ClientError
from nodes.gateway.main import main as gateway_main
from nodes.http_api.main import main
from orchestrator.config.cluster_yaml import load_config
from orchestrator.ops.admin_client import connect_bank
from orchestrator.supervisor.up import prepare
from tests.support.running_cluster import RunningCluster, environment
from tests.support.timing import wait_until

GATEWAY_OF_1_0 = """
    --users users.json --banks state/banks.json --caps state/caps.json --currency INR
    --token-key certs/gateway/token.key --transactions logs/transactions.json --payment-timeout 2s --time-zone UTC
    --listen localhost:50052 --database state/gateway.db --ca certs/ca/ca.crt --revoked certs/ca/revoked.json
    --certificate certs/gateway/gateway.crt --key certs/gateway/gateway.key --log logs/gateway.log
    --audit logs/audit.log --bic HDFC HDFCINBB
"""
BANK_OF_1_0 = """
    --name HDFC --advertise localhost:60051 --gateway localhost:50052 --accounts state/HDFC.accounts.json
    --listen localhost:60051 --database state/HDFC.db --ca certs/ca/ca.crt --revoked certs/ca/revoked.json
    --certificate certs/bank/HDFC.crt --key certs/bank/HDFC.key --log logs/HDFC.log --audit logs/HDFC.audit.log
"""


def test_the_module_that_exports_of_1_0_run_is_the_command_of_the_api(monkeypatch, capsys):
    monkeypatch.setattr("sys.argv", ["nodes.api", "--help"])
    with pytest.raises(SystemExit) as ended:
        runpy.run_module("nodes.api", run_name="__main__")
    assert ended.value.code == 0
    assert "".join(main.help.split()) in "".join(capsys.readouterr().out.split())  # Click wraps the lines.


def test_the_command_line_of_a_gateway_of_1_0_is_refused_with_the_remedy():
    refused = CliRunner().invoke(gateway_main, GATEWAY_OF_1_0.split())
    assert refused.exit_code == 2
    assert "export the deployment again, start it, and run `cluster apply`" in refused.stderr


@pytest.mark.cluster
def test_the_command_line_of_a_bank_of_1_0_still_starts_it(tmp_path):
    def has_opened_its_ledger():
        assert process.poll() is None
        with suppress(ClientError), connect_bank(config, "HDFC") as bank:
            return bank.status().HasField("bank")

    cluster = RunningCluster(tmp_path)
    config = load_config(tmp_path / "cluster.yaml")
    prepare(config)
    arguments = cluster.with_own_ports(BANK_OF_1_0.replace("60051", cluster.ports["60051"])).split()
    with subprocess.Popen(
        [sys.executable, "-m", "nodes.bank", *arguments], cwd=tmp_path, env=environment()
    ) as process:
        try:
            wait_until(has_opened_its_ledger, "the bank")
        finally:
            process.kill()
