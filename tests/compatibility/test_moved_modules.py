"""The command lines and files of release 2.0 that name a module which has moved since."""

import pkgutil
import subprocess
import sys

import pytest

from interbank.names import PeerKind
from nodes.common.process import EXIT_CONFIG
from orchestrator.config.ledger import LedgerConfig
from tests.support.credentials import Authority

pytestmark = [pytest.mark.slow, pytest.mark.ci]

CONNECTOR = "orchestrator.example.plain_ledger:PlainLedger"


def refusal(command, folder):
    """Return the only line that a command prints. Its exit code must keep systemd from restarting it."""
    arguments = [sys.executable, "-P", "-m", *command.split()]
    result = subprocess.run(arguments, capture_output=True, text=True, check=False, cwd=folder)
    [line] = (result.stdout + result.stderr).splitlines()
    assert result.returncode == EXIT_CONFIG
    return line


@pytest.mark.parametrize(
    "command",
    [
        "orchestrator.console",
        "orchestrator.console --file /etc/interbank/cluster.yaml --tls",
        "orchestrator.cli.recovery_job gateway --backup /backups",
        "orchestrator.cli.recovery_job api --backup /backups",
    ],
)
def test_an_old_command_says_to_export_again(command, tmp_path):
    assert "cluster export" in refusal(command, tmp_path)


def test_a_file_may_keep_the_old_name_of_the_example_connector():
    assert pkgutil.resolve_name(LedgerConfig(connector=CONNECTOR).factory).__name__ == "PlainLedger"


def test_a_bank_that_is_given_the_old_name_reports_the_new_one(tmp_path):
    files = Authority(tmp_path).tls(PeerKind.BANK, "HDFC").files
    line = refusal(
        "nodes.bank --name HDFC --listen localhost:1 --gateway localhost:2 --database db --log log --audit audit"
        f" --ca {files.ca} --certificate {files.certificate} --key {files.key} --ledger {CONNECTOR}",
        tmp_path,
    )
    assert LedgerConfig(connector=CONNECTOR).factory in line
    assert "cluster export" in line
