"""The cluster of `cluster init --replicated` on free ports, with its supervised PostgreSQL server."""

import re
from pathlib import Path

from interbank.deadlines import scale_deadlines
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import init_folder
from orchestrator.config.ports import assign_free_ports
from tests.support.running_cluster import RunningCluster, remove_sbi, require_postgres, with_payment_timeout
from tests.support.timing import PAYMENT_TIMEOUT_S


class ReplicatedCluster(RunningCluster):
    """``run("up")`` starts it, and as a context manager it is stopped at the end. Skips without PostgreSQL."""

    def __init__(
        self,
        folder: Path,
        *,
        is_test: bool = False,
        is_web: bool = False,
        has_sbi: bool = True,
        lease_duration: str = "1.5s",
        payment_timeout_s: float = PAYMENT_TIMEOUT_S,
    ) -> None:
        require_postgres()
        self.folder = folder
        path, _ = init_folder(folder, is_replicated=True, has_web=is_web)
        assign_free_ports(path, always=True)
        text = re.sub(r"(?m)^( +)replicas: .*\n", rf"\g<0>\1lease_duration: {lease_duration}\n", path.read_text())
        text = f"allow_demo_passwords: true\n{with_payment_timeout(text, payment_timeout_s)}"
        if is_web:
            text = re.sub(r"# (?=demo: |webhooks: )", "", text)
        path.write_text(text.replace("# profile: standard", "profile: test") if is_test else text)
        if not has_sbi:
            remove_sbi(folder)
        self.config = load_config(path)
        scale_deadlines(payment_timeout_s)
        if is_web:
            self.api_url, self.console_url = (each.url for each in self.config.web.values())

    def leader(self, node: str) -> str | None:
        """Return the replica that leads ``node``, such as ``HDFC-2``, as of the last health check."""
        replicas = [each for each in self.nodes().values() if each.node == node and each.replica]
        return next((each.name for each in replicas if each.replica["is_leader"]), None)
