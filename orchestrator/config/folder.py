"""Where a cluster keeps its files: beside its cluster.yaml and nowhere else.

Bank names consist of permitted characters only (`interbank.names`), so they are safe in paths.
"""

import os
from dataclasses import dataclass
from pathlib import Path

from interbank.names import is_bank_name
from orchestrator.output.errors import CommandError, errors_with_path
from orchestrator.proxy.addresses import GATEWAY

CONFIG_NAME = "cluster.yaml"
_HOME = "CLUSTER_HOME"
"""Set by the start script to the checkout that contains it."""


def find_config() -> Path:
    """Return the nearest cluster.yaml, in this folder or above, else that of the checkout that runs this command.

    If there is none, return where it would be in this folder. A file above that belongs to another user is
    ignored: whoever put it into a shared folder would receive the passwords of users who pay from there.
    In a folder with a cluster's books only its own cluster.yaml counts, even if it is missing: any other
    would start a different cluster.
    """
    with errors_with_path(Path()):  # this folder may have been deleted
        here = Path.cwd() / CONFIG_NAME
    if _is_there(ClusterFolder(here.parent).database("gateway")):
        return here
    above = (folder / CONFIG_NAME for folder in Path.cwd().parents)
    ours = (path for path in above if _is_there(path) and path.stat().st_uid in (0, os.getuid()))
    home = (Path(os.environ[_HOME]) / CONFIG_NAME,) if _HOME in os.environ else ()
    return next((path for path in (here, *ours, *home) if _is_there(path)), here)


def _is_there(path: Path) -> bool:
    """Return whether the file exists; False in a folder closed to us, where `sudo -u` may leave people."""
    return os.access(path, os.F_OK) and path.is_file()


@dataclass(frozen=True, slots=True)
class ClusterFolder:
    """The folder of one cluster; ``root`` is absolute."""

    root: Path
    config_name: str = CONFIG_NAME

    @property
    def config(self) -> Path:
        """The configuration that people edit."""
        return self.root / self.config_name

    @property
    def certs(self) -> Path:
        """Certificates and keys."""
        return self.root / "certs"

    @property
    def logs(self) -> Path:
        """The nodes' logs, and transactions.json with a line for each payment."""
        return self.root / "logs"

    @property
    def state(self) -> Path:
        """Databases, the outbox, the supervisor's lock and socket."""
        return self.root / "state"

    # -- certificates -----------------------------------------------------------

    @property
    def ca_certificate(self) -> Path:
        """The certificate of the authority that signs; of both authorities while one replaces the other."""
        return self.certs / "ca" / "ca.crt"

    @property
    def ca_key(self) -> Path:
        """The authority's key; whoever has it can impersonate anyone."""
        return self.certs / "ca" / "ca.key"

    @property
    def next_authority(self) -> Path:
        """Key and certificate of the next authority, during a replacement."""
        return self.certs / "ca" / "next.pem"

    @property
    def revoked(self) -> Path:
        """The identities whose certificates are revoked."""
        return self.certs / "ca" / "revoked.json"

    @property
    def token_key(self) -> Path:
        """The key that signs users' tokens."""
        return self.certs / "gateway" / "token.key"

    def certificate(self, name: str) -> Path:
        """Return the certificate of a node or a client: ``HDFC``, ``operator``, ``shell``."""
        return self.certs / _find_kind(name) / f"{name}.crt"

    def key(self, name: str) -> Path:
        """Return the key of that certificate."""
        return self.certs / _find_kind(name) / f"{name}.key"

    # -- state ------------------------------------------------------------------

    def database(self, node: str) -> Path:
        """Return a node's database."""
        return self.state / f"{node}.db"

    def accounts(self, bank: str) -> Path:
        """Return the file with the accounts that a bank should open."""
        return self.state / f"{bank}.accounts.json"

    @property
    def bank_list(self) -> Path:
        """The banks that the gateway admits, and their addresses."""
        return self.state / "banks.json"

    @property
    def outbox(self) -> Path:
        """Payments of shells whose outcome is not known yet."""
        return self.state / "outbox.db"

    @property
    def restoring(self) -> Path:
        """Exists while the books of a backup replace those of the cluster."""
        return self.state / "restoring"

    @property
    def shell_history(self) -> Path:
        """The shell's input history; never a password."""
        return self.state / "shell_history"

    def crash_order(self, process: str) -> Path:
        """Return where a process of a test cluster looks for an order to crash; see `crash_registry`."""
        return self.state / "crash" / f"{process}.order"

    @property
    def supervisor_lock(self) -> Path:
        """The process that holds it owns the cluster."""
        return self.state / "supervisor.lock"

    @property
    def control_socket(self) -> Path:
        """The socket on which the supervisor takes commands."""
        return self.state / "control.sock"


def _find_kind(name: str) -> str:
    return GATEWAY if name == GATEWAY else "bank" if is_bank_name(name) else "client"


def require_certificates(folder: ClusterFolder) -> None:
    """Raise `CommandError` if no certificates exist yet; then there is no cluster to call."""
    if not folder.certs.exists():
        raise CommandError(
            f"{folder.root} has no certificates yet: `cluster up` creates them, and starts the cluster"
        )
