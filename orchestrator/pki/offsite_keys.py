"""The files in certs/offsite/, which are all that a new machine needs in order to open the off-site repository.

    repository.json   the setting ``backups.offsite``, and the address that it stood for
    password          restic's password, which is generated unless the operator has provided one
    environment       optional: the storage's credentials, as lines of NAME=VALUE
    ssh_key           optional: the private key for an SFTP server
    known_hosts       that server's public key, which ssh records at the first connection

Like the rest of certs/, they are in the key file, and never in a backup.
"""

import json
import os
import re
import secrets
import shutil
from contextlib import suppress
from pathlib import Path

from nodes.common.errors import CommandError
from nodes.common.files import atomic_write
from orchestrator.config.topology import ClusterConfig

REPOSITORY, PASSWORD, ENVIRONMENT, SSH_KEY = "repository.json", "password", "environment", "ssh_key"
KNOWN_HOSTS = "known_hosts"

_ASSIGNMENT = re.compile(r"""(?:export +)?([A-Za-z_]\w*)=(["']?)(.*)\2""")


def ensure_offsite_keys(config: ClusterConfig) -> None:
    """Record the address of the configured repository, and generate a password if there is none.

    Raises `CommandError` if the address is in a variable that has never been set.
    """
    directory, setting = config.folder.offsite_keys, config.offsite
    address, recorded = resolve_address(config), _read_repository(directory)
    if not re.match(r"\w+:", address):
        # Release 3.1.0 shipped to such a path, so the key file must still lead a recovery there.
        address = str(config.folder.root / address)
    if recorded != {setting: address}:
        atomic_write(directory / REPOSITORY, json.dumps({setting: address}).encode())
    if not (directory / PASSWORD).exists():
        atomic_write(staged := directory / f"{os.getpid()}.part", f"{secrets.token_urlsafe(32)}\n".encode())
        with suppress(FileExistsError):  # A concurrent command may already have used its own password.
            os.link(staged, directory / PASSWORD)
        staged.unlink()


def resolve_address(config: ClusterConfig) -> str:
    """Return the address for which the setting stands, which may contain a secret or be invalid.

    Raises `CommandError` if the address is in a variable that has never been set.
    """
    directory, setting = config.folder.offsite_keys, config.offsite
    if not setting.startswith("env:"):
        return setting
    name = setting.removeprefix("env:")
    # Neither an operator's shell nor a recovered machine has the supervisor's environment.
    address = read_environment(directory).get(name) or os.environ.get(name)
    if not (address := address or _read_repository(directory).get(setting, "")):
        raise CommandError(f"`backups.offsite` needs the variable {name}: set it in {directory / ENVIRONMENT}")
    return address


def has_restic() -> bool:
    """Return whether restic is installed."""
    return shutil.which("restic") is not None


def read_address(directory: Path) -> str:
    """Return the repository's address, which may contain a secret, or an empty string if none is recorded."""
    return next(iter(_read_repository(directory).values()), "")


def read_environment(directory: Path) -> dict[str, str]:
    """Return the variables in the file ``environment``. Raises `CommandError` if a line is malformed."""
    path, variables = directory / ENVIRONMENT, {}
    lines = path.read_text(errors="replace").splitlines() if path.exists() else []
    for number, line in enumerate(map(str.strip, lines), 1):
        if match := _ASSIGNMENT.fullmatch(line):
            variables[match[1]] = match[3]
        elif line and not line.startswith("#"):
            raise CommandError(f"line {number} of {path} is invalid: write NAME=VALUE")
    return variables


def _read_repository(directory: Path) -> dict[str, str]:
    with suppress(FileNotFoundError, ValueError, TypeError):
        return dict(json.loads((directory / REPOSITORY).read_bytes()))
    return {}
