"""The commands in the directory of a bank that runs on its own host, which has no cluster.yaml."""

import json

import pytest

from orchestrator.admin.bank import status
from orchestrator.config.cluster_yaml import load_config
from orchestrator.deploy.remote_host import export_bank
from orchestrator.pki.certificates import ensure_certificates
from tests.support.lazy_names import replace_everywhere

CONFIG = "gateway: {address: 127.0.0.3:1001}\nbanks: {SBI: {address: 127.0.0.2:1002, runs: elsewhere}}\n"


@pytest.fixture
def directory(tmp_path):
    """Export SBI below the cluster's directory, on whose cluster.yaml no command may fall back."""
    (tmp_path / "cluster.yaml").write_text(CONFIG)
    list(ensure_certificates(config := load_config(tmp_path / "cluster.yaml")))
    return export_bank(config, "SBI", tmp_path / "SBI").parent


@pytest.mark.parametrize(
    "command",
    [
        *(
            "init",
            "up",
            "down",
            "restart SBI",
            "apply",
            "retire SBI",
            "shell",
            "ps",
            "events",
            "metrics",
            "doctor",
        ),
        *(
            "user ls",
            "account ls",
            "payment ls",
            "indoubt ls",
            "settlement",
            "settlement show 1",
            "books",
            "audit",
        ),
        *("reconcile SBI", "backup", "ship", "keys save keys.gpg", "recover", "recover SBI", "certs ls"),
        *("export SBI", "chaos ls"),
    ],
)
def test_an_operators_command_says_where_it_belongs_and_writes_nothing(run, directory, command):
    files = set(directory.rglob("*"))
    code, _, stderr = run(*command.split(), folder=directory)
    assert code == 1
    assert f"{directory} belongs to the bank SBI" in stderr
    assert set(directory.rglob("*")) == files


@pytest.mark.parametrize("place", [".", "logs"])
def test_status_asks_as_the_bank_at_the_addresses_in_the_start_script(run, directory, monkeypatch, place):
    asked = []

    def fetch_status(gateway, nodes, tls):
        asked.append((gateway, *nodes))
        return status.BankStatus(tls.identity.name)

    replace_everywhere(monkeypatch, "orchestrator.admin.bank.status.fetch_status", fetch_status)
    code, stdout, _ = run("status", "-o", "json", folder=directory / place)
    assert (code, json.loads(stdout)["bank"]) == (0, "SBI")
    assert asked == [("127.0.0.3:1001", "127.0.0.2:1002")]


def test_logs_shows_the_banks_own_log(run, directory):
    assert "./start" in run("logs", folder=directory).stderr
    (directory / "logs/SBI.log").write_text('{"ts": "2027-01-05T10:00:00.000000Z", "event": "started"}\n')
    for nodes in ([], ["sbi"]):
        line = json.loads(run("logs", *nodes, "-o", "json", folder=directory).stdout)
        assert (line["node"], line["event"]) == ("SBI", "started")
