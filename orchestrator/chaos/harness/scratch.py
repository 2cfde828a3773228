"""Scratch clusters: created by a command for itself, on free ports, in their own folder, and removed with it.

The command holds the only write end of a pipe (`supervision.processes.Lifeline`); when the pipe ends,
the supervisor stops all nodes. So the cluster ends with its command, even after a kill -9, which
leaves only the folder behind.
"""

import json
import secrets
import shutil
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from nodes.security.passwords import hash_password
from orchestrator.chaos.harness.driven import DrivenCluster
from orchestrator.config.paths import ClusterFolder
from orchestrator.config.ports import reserve_port
from orchestrator.output.errors import sigterm_as_ctrl_c
from orchestrator.supervisor.process import Lifeline


@dataclass(frozen=True, slots=True)
class Shape:
    """What a cluster is made of. Each user has an account at every bank."""

    name: str
    banks: Sequence[str]
    openings: Mapping[str, str]
    """The opening balance of each user's accounts, as written in users.json: ``1,000.00``."""
    settings: str = ""
    """Additional lines for cluster.yaml."""


class ScratchCluster(DrivenCluster):
    """A scratch cluster, with one password for all its users. Nothing runs before `up`."""

    lifeline_fd: int
    """For other processes that must end together with the cluster's creator."""

    def __init__(self, root: Path, shape: Shape, lifeline_fd: int) -> None:
        root.mkdir(exist_ok=True)
        folder, password = ClusterFolder(root), secrets.token_hex(16)
        folder.config.write_text(_write_config(shape))
        (root / "users.json").write_text(_write_users(shape, password))
        super().__init__(folder, password, lifeline_fd)


class ScratchFolder:
    """A folder for scratch clusters and other files of their creator; created by `scratch_folder`."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self._is_kept = False
        self._lifeline = Lifeline()
        self._clusters: list[ScratchCluster] = []

    def make_cluster(self, shape: Shape, at: str = ".") -> ScratchCluster:
        """Write the files of a new cluster into the folder, or into a subfolder."""
        cluster = ScratchCluster(self.root / at, shape, self._lifeline.read_fd)
        self._clusters.append(cluster)
        return cluster

    def keep(self) -> None:
        """Keep the folder after the end."""
        self._is_kept = True

    def close(self) -> None:
        """Stop all clusters and remove the folder, unless it is to be kept."""
        try:
            for cluster in self._clusters:
                cluster.down()
        finally:
            self._lifeline.close()
        if not self._is_kept:
            shutil.rmtree(self.root)


@contextmanager
def scratch_folder(parent: Path, purpose: str) -> Iterator[ScratchFolder]:
    """Provide a folder for clusters; at the end they are stopped and the folder is removed.

    SIGTERM interrupts the work inside it as Ctrl-C does. After an error the folder is kept and
    named in a note on the error.
    """
    scratch = ScratchFolder(Path(tempfile.mkdtemp(prefix=f"cluster-{purpose}-", dir=parent)))
    with sigterm_as_ctrl_c():
        try:
            yield scratch
        except Exception as error:
            scratch.keep()
            error.add_note(f"the cluster's folder is kept: {scratch.root}")
            raise
        finally:
            scratch.close()


def _write_config(shape: Shape) -> str:
    return "\n".join(
        [
            f"name: {shape.name}",
            f"gateway: {{address: localhost:{reserve_port()}}}",
            *([shape.settings] if shape.settings else []),
            "banks:",
            *(f"  {bank}: {{address: localhost:{reserve_port()}}}" for bank in shape.banks),
            "",
        ]
    )


def _write_users(shape: Shape, password: str) -> str:
    known = {"role": "customer", "password_hash": hash_password(password)}
    users = [
        {"name": user, **known, "accounts": dict.fromkeys(shape.banks, opening)}
        for user, opening in shape.openings.items()
    ]
    return json.dumps({"users": users})
