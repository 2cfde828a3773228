"""The record of the console's host names at the last start or export.

A passkey works only at the host name where it was added, so the operator is warned when a host name disappears.
"""

from collections.abc import Iterator
from contextlib import suppress

from nodes.common.files import atomic_write
from orchestrator.config.topology import ClusterConfig


def check_passkey_hosts(config: ClusterConfig) -> Iterator[str]:
    """Yield a ``problem: remedy`` warning for each recorded host name that is no longer in cluster.yaml."""
    with suppress(FileNotFoundError):
        for host in config.folder.passkey_hosts.read_text().split():
            if host not in config.passkey_hosts:
                yield (
                    f"cluster.yaml moves the console away from {host}, so any passkey that was added there stops"
                    " working: keep that host name, or run `cluster doctor` to see which users are affected"
                )


def record_passkey_hosts(config: ClusterConfig) -> list[str]:
    """Record the host names that are about to take effect, and return the `check_passkey_hosts` warnings."""
    warnings = list(check_passkey_hosts(config))
    if warnings or config.passkey_hosts:
        atomic_write(config.folder.passkey_hosts, "\n".join(config.passkey_hosts).encode())
    return warnings
