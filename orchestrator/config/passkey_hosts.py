"""The console's host names as of the last start or export. A passkey works only at the host where it was added."""

from collections.abc import Iterator
from contextlib import suppress

from orchestrator.config.cluster_yaml import ClusterConfig
from orchestrator.config.files import atomic_write


def check_passkey_hosts(config: ClusterConfig) -> Iterator[str]:
    """Yield a warning of the form ``problem: remedy`` for each recorded host that cluster.yaml no longer has."""
    with suppress(FileNotFoundError):
        for host in config.folder.passkey_hosts.read_text().split():
            if host not in config.passkey_hosts:
                yield (
                    f"cluster.yaml moves the console away from {host}, so any passkey that was added there stops"
                    " working: keep that host name, or see which users are affected with `cluster doctor`"
                )


def record_passkey_hosts(config: ClusterConfig) -> list[str]:
    """Record the hosts that are about to take effect, and return the warnings of `check_passkey_hosts`."""
    warnings = list(check_passkey_hosts(config))
    if warnings or config.passkey_hosts:
        atomic_write(config.folder.passkey_hosts, "\n".join(config.passkey_hosts).encode())
    return warnings
