"""A bank joins a running cluster.

The guide's test runs this module within `run_isolated`. The operator works at the bridge's address, and the bank
in a directory and a network namespace of its own.
"""

import os
import re
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event
from types import SimpleNamespace

import pytest

from orchestrator.config.ports import reserve_port
from tests.support.guides import Reader, code_blocks
from tests.support.namespaces import BRIDGE_IP, create_network, run_isolated
from tests.support.pages import Visitor
from tests.support.running_cluster import ROOT, RunningCluster
from tests.support.safeguards import decline_safeguards
from tests.support.timing import wait_until
from tests.support.tools import require_programs, skip_for_lack_of

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

BANK_IP = "10.0.0.1"
_PAUSE_S = 0.2
"""Between two of the customer's payments, which leaves the CPU to the guide's commands."""


class Host(Reader):
    """Runs the blocks of one party, with `cluster` on its path, a checkout in its home, and its own network."""

    def __init__(self, folder, *enter):
        super().__init__(SimpleNamespace(folder=folder, with_own_ports=lambda text: text))
        self.folder, self._enter = folder, enter
        (checkout := folder.parent / "checkout").mkdir()
        (checkout / ".venv").symlink_to(sys.prefix)
        launcher = (folder / "cluster").rename(checkout / "cluster")
        if enter:  # The fork server would run the command in the operator's network.
            launcher.write_text(f'#!/bin/sh\nexec {sys.executable} -P -m orchestrator "$@"\n')
        self.functions = f"export HOME={folder.parent} PATH=$PATH:{checkout}\n"

    def run(self, *command, **options):
        return super().run(*self._enter, *command, **options)

    def send(self, pattern, receiver):
        for path in self.folder.glob(pattern):
            shutil.copy(path, receiver.folder)


def keep_paying(cluster, stop):
    """Pay between two other banks without any retry, and return the outcomes."""
    outcomes = []
    with cluster.client("charlie", retry=False) as charlie:
        while not stop.wait(_PAUSE_S):
            outcomes.append(charlie.pay("charlie@ICICI", "bob@HDFC", "0.01", "INR").outcome)
    return outcomes


def follow_the_guide(root):
    create_network({"axis": BANK_IP})
    (root / "hosts").write_text(f"127.0.0.1 localhost\n{BRIDGE_IP} pay.example.org\n{BANK_IP} axis.example.org\n")
    subprocess.run(["mount", "--bind", root / "hosts", "/etc/hosts"], check=True)
    (root / "bank/work").mkdir(parents=True)
    with RunningCluster(root / "operator/payments", has_sbi=False) as cluster, ThreadPoolExecutor() as threads:
        config, port = cluster.folder / "cluster.yaml", cluster.gateway_port
        config.write_text(config.read_text().replace(f"localhost:{port}", f"pay.example.org:{port}"))
        decline_safeguards(config)
        cluster.run("up")
        pids = {name: node.pid for name, node in cluster.nodes().items()}
        operator, bank = Host(cluster.folder), Host(root / "bank/work", "ip", "netns", "exec", "axis")
        payments = threads.submit(keep_paying, cluster, stop := Event())
        try:
            for language, block in code_blocks(ROOT / "docs/how-to/join.md"):
                if language == "yaml":
                    config.write_text(config.read_text().replace("\nbanks:\n", f"\nbanks:\n{block}"))
                else:
                    {"# The operator": operator, "# The bank": bank}[block.partition("\n")[0]].console(block)
                bank.send("*.csr", operator)
                operator.send("*.tar.gz", bank)
        finally:
            stop.set()
        assert set(payments.result()) == {"committed"}
        assert pids.items() <= {name: node.pid for name, node in cluster.nodes().items()}.items()
        assert cluster.report("settlement", "show", "1")["state"] == "settled"
        assert not list(cluster.folder.rglob("AXIS.key"))
        assert len((bank.folder / "AXIS/window-1.csv").read_text().splitlines()) == 1 + 2


@pytest.mark.timeout(600)
def test_the_guide_takes_a_bank_to_its_first_settled_window_while_the_others_keep_paying(tmp_path, monkeypatch):
    require_programs("ip", "unshare")
    if os.geteuid() or subprocess.run(["unshare", "--net", "true"], check=False).returncode:
        skip_for_lack_of("root, with permission to create namespaces")
    monkeypatch.setenv("PYTHONPATH", f"{ROOT}:{ROOT / 'client'}")
    assert run_isolated([sys.executable, "-P", __file__, str(tmp_path)]) == 0


def test_the_running_console_follows_the_banks_and_offers_real_money_only_with_an_iban(tmp_path):
    def log_in(user):
        visitor = Visitor(cluster.console_url)
        assert visitor.post("/login", user=user, password=f"{user}123").status == 303
        return visitor

    def offered(path):
        return set(dave.get(path).texts("select[name=bank] option")) & {"HDFC", "ICICI", "AXIS"}

    def real_money_links():
        links = dave.get(window).select("a[href]")
        return {found[0] for link in links if (found := re.match("/payouts|/reconciliation", link.get("href")))}

    with RunningCluster(tmp_path, is_web=True, has_sbi=False) as cluster:
        config = cluster.folder / "cluster.yaml"
        cluster.run("up")
        dave, pid = log_in("dave"), cluster.nodes()["console"].pid
        window = dave.get("/settlement").form("/close").submit().location
        wait_until(lambda: not real_money_links(), "the screens of a scheme")

        axis = f"  AXIS:\n    address: localhost:{reserve_port()}\n"
        config.write_text(config.read_text().replace("\nbanks:\n", f"\nbanks:\n{axis}"))
        cluster.run("up")
        wait_until(lambda: offered("/payments") == offered("/accounts") == {"HDFC", "ICICI", "AXIS"}, "AXIS")

        account = "    iban: DE89370400440532013000\n    account_holder: Axis\n"
        config.write_text(config.read_text().replace(axis, axis + account))
        cluster.run("apply", "--add-only")
        wait_until(lambda: real_money_links() == {"/payouts", "/reconciliation"}, "the screens for real money")

        cluster.run("retire", "AXIS", "--reason", "merged")
        wait_until(lambda: offered("/accounts") == {"HDFC", "ICICI"}, "the end of AXIS")
        assert cluster.nodes()["console"].pid == pid


if __name__ == "__main__":
    follow_the_guide(Path(sys.argv[1]))
