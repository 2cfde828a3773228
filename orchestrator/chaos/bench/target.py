"""The cluster that a load runs on: a scratch cluster with the history that the load needs, or the running one."""

import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from nodes.audit.checks import AuditReport
from orchestrator.chaos.bench.loads import Load
from orchestrator.chaos.bench.orders import Order
from orchestrator.chaos.harness.driven import DrivenCluster
from orchestrator.chaos.harness.scratch import ScratchCluster, Shape, scratch_folder
from orchestrator.config.paths import ClusterFolder
from orchestrator.ops.audit import audit_files, audit_running, bank_databases
from orchestrator.ops.drift import find_payers_banks
from orchestrator.output.errors import CommandError
from orchestrator.supervisor.process import module_command

_OPENING = "10,000,000,000.00"
_WARM_UP_SHARE = 0.1
_WARM_UP_MIN_S = 0.5


@dataclass(frozen=True, slots=True)
class Target:
    """A serving cluster and its payers. Without ``payees``, each payer pays between their own accounts."""

    cluster: DrivenCluster
    payers: list[str]
    payees: int
    banks: list[str]
    audit: Callable[[], AuditReport]
    """Compares all records after the load. It may stop the cluster, so call nothing there afterwards."""

    def order(self, load: Load, for_s: float) -> Order:
        """Return the generator's order for this load."""
        config = self.cluster.config
        return Order(
            address=config.gateway.address,
            files=self.cluster.tls_files,
            payers=self.payers,
            payees=self.payees,
            banks=self.banks,
            password=self.cluster.password,
            currency=config.currency,
            load=load,
            warm_up_s=max(_WARM_UP_MIN_S, for_s * _WARM_UP_SHARE),
            for_s=for_s,
        )


def find_running(folder: ClusterFolder, user: str, password: str) -> Target:
    """Return the cluster that runs in a folder; ``user`` pays from each of their accounts to the next."""
    cluster = DrivenCluster(folder, password)
    banks = find_payers_banks(cluster.config, user)
    return Target(cluster, [user], 0, banks, lambda: audit_running(cluster.config))


@contextmanager
def scratch_target(load: Load, parent: Path) -> Iterator[Target]:
    """Provide a serving scratch cluster for a load, with the cleanup of `scratch_folder`.

    Raises `CommandError`.
    """
    payers = [f"payer-{number}" for number in range(load.payers)]
    banks = [f"BANK{number:02}" for number in range(1, load.banks + 1)]
    shape = Shape("bench.local", banks, dict.fromkeys(payers, _OPENING), "liveness: {hung_after: 5m}")
    with scratch_folder(parent, "bench") as scratch:
        cluster = scratch.make_cluster(shape)
        cluster.up(lambda: _preload(cluster, load))
        yield Target(cluster, payers, load.payees, banks, lambda: _audit(cluster))


def _audit(cluster: ScratchCluster) -> AuditReport:
    """Audit the files, which is faster than asking the nodes and shows what is really on disk."""
    cluster.down()
    return audit_files(cluster.folder, bank_databases(cluster.config, {}))


def _preload(cluster: ScratchCluster, load: Load) -> None:
    """Open the payees' accounts and write the payment history; raises `CommandError`."""
    folder = cluster.folder
    command = module_command(
        "nodes.recovery.preload",
        payees=load.payees,
        payments=load.history,
        gateway=folder.database("gateway"),
        transactions=folder.logs / "transactions.json",
        lifeline_fd=cluster.lifeline_fd,
    )
    for bank in cluster.config.banks:
        command += ("--bank", bank, str(folder.database(bank)), str(folder.accounts(bank)))
    done = subprocess.run(command, stderr=subprocess.PIPE, pass_fds=(cluster.lifeline_fd,), text=True, check=False)
    if done.returncode:
        raise CommandError(f"cannot write the earlier payments: {done.stderr.strip()}")
