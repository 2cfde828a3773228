"""Finds out whether a commit log or a backup would survive the loss of the disk that contains the databases."""

from pathlib import Path

from orchestrator.config.cluster_yaml import SUPERVISED, ClusterConfig


def is_beside_databases(config: ClusterConfig, path: Path) -> bool:
    """Return whether ``path`` is on the same file system as a local database, or would be created there."""
    has_local_data = any(node.database in ("", SUPERVISED) for node in config.nodes.values())
    return _find_device(path) == _find_device(config.folder.state) and has_local_data


def explain_misplaced_backups(config: ClusterConfig, directory: Path) -> str:
    """Return why ``directory`` seems not to be on a disk for backups, as ``problem: remedy``, or an empty string.

    The mount point of a disk that is not mounted is an ordinary directory, so a backup into it would succeed.
    """
    folder = config.folder
    # The databases of a deployment are elsewhere, and nobody needs a second disk to try the demo.
    if config.deployment or (config.demo and directory == folder.backups):
        return ""
    if is_beside_databases(config, directory):
        return (
            f"{directory} is on the same disk as the databases, so one failure can destroy both: mount the"
            " backups' disk, or choose another disk with `cluster backup --into`"
        )
    if (last := folder.read_last_backup()) and last.parent == directory and not last.exists():
        return f"the last backup is no longer at {last}: unless you moved it, check that the right disk is mounted"
    return ""


def _find_device(path: Path) -> int:
    path = path.resolve()
    return next(filter(Path.exists, (path, *path.parents))).stat().st_dev
