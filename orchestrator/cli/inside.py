"""The image's `cluster` command, which runs on the files of `orchestrator.deploy.operator_files`."""

import json
import os
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from nodes.common.errors import CommandError
from orchestrator.cli.main import main
from orchestrator.config.topology import ADDRESS_OVERRIDES
lazy from orchestrator.config.cluster_yaml import load_config
lazy from orchestrator.deploy.operator_files import extend_operator_certificate, unpack
lazy from orchestrator.deploy.pod_relay import serve_relay
lazy from orchestrator.deploy.processes import BACKUPS_PATH


def run(files: Path) -> None:
    """Run the command in ``sys.argv``, and exit."""
    ADDRESS_OVERRIDES.update(json.loads((files / "addresses.json").read_bytes()))
    if sys.argv[1:] == ["relay"]:
        serve_relay(ADDRESS_OVERRIDES, sys.stdin.buffer, sys.stdout.buffer)
        os._exit(0)  # A thread may hold the lock of stdout.

    backups = Path(os.environ.get("CLUSTER_BACKUPS", BACKUPS_PATH))
    with TemporaryDirectory(prefix="cluster-") as directory:
        folder = unpack(files, Path(directory), backups)
        folder.backups.symlink_to(backups)  # The default destination must outlive the temporary directory.
        os.environ["CLUSTER_FILE"] = str(folder.config)
        try:
            main()
        finally:
            if folder.ca_key.exists():
                extend_operator_certificate(load_config(folder.config), files, backups)


if __name__ == "__main__":
    try:
        run(Path(os.environ.get("CLUSTER_FILES", "/etc/interbank")))
    except CommandError as error:
        sys.exit(f"error: {error}")
    except OSError as error:
        sys.exit(f"error: {error}: this command needs the operator's exported files, and a writable /tmp")
