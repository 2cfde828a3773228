"""Exports everything that a bank on another host needs, start script included, to a folder that can be copied.

The folder is laid out like a cluster's, so the bank starts with the same flags as here. Its books and logs
are kept there too; a later export leaves them alone.
"""

import os
import shlex
from pathlib import Path

from orchestrator.config.config import ClusterConfig
from orchestrator.config.files import atomic_write
from orchestrator.config.folder import ClusterFolder, require_certificates
from orchestrator.output.errors import CommandError
from orchestrator.pki.authority import load_authority, load_trusted
from orchestrator.pki.certificates import diagnose_leaf, list_leaves
from orchestrator.pki.x509 import certificate_pem
from orchestrator.supervisor.planning import command_bank

START = "start"


def export_bank(config: ClusterConfig, name: str, target: Path) -> Path:
    """Write everything that the bank ``name`` needs into ``target``; return the path of its start script."""
    folder = config.folder
    if name not in config.elsewhere:
        raise CommandError(
            f"{folder.config} has no bank {name[:40]!r} with `runs: elsewhere`; known banks elsewhere:"
            f" {', '.join(config.elsewhere) or 'none'}"
        )
    require_certificates(folder)
    there = ClusterFolder(target)
    copies = {
        there.key(name): folder.key(name),
        there.certificate(name): folder.certificate(name),
        there.revoked: folder.revoked,
        there.accounts(name): folder.accounts(name),
    }
    for path in copies.values():
        if not path.exists():
            raise CommandError(f"{path} is missing: `cluster up` creates it")
    target.mkdir(mode=0o700, parents=True, exist_ok=True)
    _require_own(target)
    for path in (there.certs, there.logs):
        path.mkdir(mode=0o700, exist_ok=True)
    atomic_write(there.ca_certificate, _choose_trusted(config))
    for copy, path in copies.items():
        atomic_write(copy, path.read_bytes())
    atomic_write(target / START, _write_start(config, name).encode(), mode=0o700)
    return target / START


def _require_own(target: Path) -> None:
    """Refuse a folder in which others could replace the exported key, authority or `start` script."""
    found = target.stat()
    if found.st_uid not in (0, os.getuid()) or found.st_mode & 0o022:
        raise CommandError(
            f"{target} can be changed by others: run `chmod 700` on it, or choose a folder of your own"
        )


def _choose_trusted(config: ClusterConfig) -> bytes:
    """Return the authorities that the bank should trust: an old one only while nodes here need it."""
    signs = load_authority(config.folder)
    here = [leaf for leaf in list_leaves(config) if not leaf.is_elsewhere]
    if (
        signs is None
        or config.folder.next_authority.exists()
        or any(diagnose_leaf(leaf, signs.certificate) for leaf in here)
    ):
        return certificate_pem(*load_trusted(config.folder))
    return certificate_pem(signs.certificate)


def _write_start(config: ClusterConfig, name: str) -> str:
    """Return a script that starts the bank from whatever folder the script is in."""
    _, *words = command_bank(config, ClusterFolder(Path()), name)
    return f"""#!/bin/sh
# Runs the bank {name} of {config.name} until SIGTERM. PYTHON must be a Python that has this project, such as
# .venv/bin/python of a checkout in which ./cluster was run once.
cd "$(dirname "$0")" && umask 077 && exec "${{PYTHON:-python3}}" {shlex.join(words)}
"""
