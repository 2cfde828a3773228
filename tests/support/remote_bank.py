"""SBI as a remote bank, whose host is a folder that contains only what `cluster export` wrote."""

import os
import shutil
import subprocess
import sys

from tests.support.running_cluster import DEADLINE_S, RunningCluster
from tests.support.safeguards import decline_safeguards


def move_sbi_elsewhere(cluster: RunningCluster) -> None:
    """Declare, before the cluster's first start, that SBI runs on another host."""
    config, port = cluster.folder / "cluster.yaml", cluster.ports["60053"]
    decline_safeguards(config)
    config.write_text(
        config.read_text().replace(f"localhost:{port}\n", f"127.0.0.2:{port}\n    runs: elsewhere\n")
    )


class Host:
    """The other host: a folder, what was copied into it, and the bank that runs there."""

    def __init__(self, folder):
        self.folder = folder
        self.bank = None

    def copy(self, cluster):
        """Export the bank, and copy the files to this host."""
        cluster.run("export", "SBI", "export")
        shutil.copytree(cluster.folder / "export", self.folder, dirs_exist_ok=True)

    def start(self, *options):
        """Run the exported start script in the background."""
        self.bank = subprocess.Popen(
            [self.folder / "start", *options],
            cwd="/",
            env={**os.environ, "PYTHON": sys.executable},
            stderr=subprocess.PIPE,
        )

    def recover(self):
        """Rebuild the stopped bank's ledger from the running gateway."""
        self.start("--recover")
        _, errors = self.bank.communicate(timeout=DEADLINE_S)
        assert self.bank.returncode == 0, errors

    def stop(self):
        """Stop the bank if it is running."""
        if self.bank is not None:
            self.bank.terminate()
            self.bank.communicate(timeout=DEADLINE_S)
