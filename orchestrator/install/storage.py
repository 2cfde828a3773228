"""Gives the cluster access to its off-site storage. This runs as the service's user."""

import os
import socket
import subprocess
from contextlib import suppress
from pathlib import Path

from nodes.common.errors import CommandError
from nodes.common.files import atomic_write
from orchestrator.backup.restic import RepositoryMissing, Restic, ResticFailed, WrongPassword, ssh_destination
from orchestrator.backup.ship import identify_address
from orchestrator.config.topology import ClusterConfig
from orchestrator.pki.offsite_keys import (
    ENVIRONMENT,
    KNOWN_HOSTS,
    PASSWORD,
    SSH_KEY,
    ensure_offsite_keys,
    read_environment,
    resolve_address,
)
from orchestrator.supervisor.jobs.shipments import ShipmentRecord, read_shipments, write_shipments

_S3_VARIABLES = "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"
_CONNECT_TIMEOUT_S = 15


def is_known(config: ClusterConfig) -> bool:
    """Return whether the cluster has ever opened the repository that cluster.yaml names."""
    with suppress(CommandError):
        return read_shipments(config.folder).repository == identify_address(resolve_address(config))
    return False


def require_reachable(config: ClusterConfig) -> None:
    """Raise `CommandError` if the storage is an SFTP server that accepts no connection. Changes nothing."""
    if not (address := resolve_address(config)).startswith("sftp:"):
        return
    lines = _run("ssh", "-G", "--", ssh_destination(address)).stdout.splitlines()
    settings = {name: value for name, _, value in (line.partition(" ") for line in lines)}
    if "hostname" in settings and not settings.keys() & {"proxyjump", "proxycommand"}:
        host, port = settings["hostname"], int(settings["port"])
        try:
            socket.create_connection((host, port), _CONNECT_TIMEOUT_S).close()
        except OSError as error:
            raise CommandError(
                f"the storage {host} cannot be reached at port {port} ({error.strerror or error}): check its"
                " name and the network, and repeat this command"
            ) from None


def list_questions(config: ClusterConfig) -> list[str]:
    """Create the keys for the storage, and return the names of the secrets that `connect` needs."""
    keys = config.folder.offsite_keys
    for directory in config.folder.root.resolve(), keys.parent:
        directory.mkdir(mode=0o700, exist_ok=True)
    ensure_offsite_keys(config)
    if (address := resolve_address(config)).startswith("s3:"):
        return list(_S3_VARIABLES)  # Empty answers keep the variables that are there.
    if not address.startswith("sftp:"):
        return []
    if not (keys / SSH_KEY).exists():
        (staged := keys / f"{SSH_KEY}.part").unlink(missing_ok=True)
        _run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(staged)).check_returncode()
        Path(f"{staged}.pub").replace(keys / f"{SSH_KEY}.pub")
        staged.replace(keys / SSH_KEY)
    options = *_ssh_options(keys), "-oBatchMode=yes", "-i", str(keys / SSH_KEY)
    is_authorized = not _run("ssh", *options, "-s", "--", ssh_destination(address), "sftp").returncode
    return [] if is_authorized else [f"{ssh_destination(address)}'s password"]


def connect(config: ClusterConfig, answers: list[str]) -> None:
    """Use the answers to `list_questions`, and create the repository unless it exists. Raises `CommandError`."""
    folder, address = config.folder, resolve_address(config)
    keys = folder.offsite_keys
    if address.startswith("sftp:") and answers:
        _authorize(keys, ssh_destination(address), answers[0])
    elif any(answers):
        variables = read_environment(keys) | dict(zip(_S3_VARIABLES, answers, strict=True))
        atomic_write(keys / ENVIRONMENT, "".join(f"{name}={text}\n" for name, text in variables.items()).encode())
    folder.state.mkdir(mode=0o700, exist_ok=True)
    restic = Restic(keys, folder.shipment_cache)
    try:
        try:
            restic.list_snapshots()
        except RepositoryMissing:
            restic.run("init")
    except WrongPassword:
        raise CommandError(
            f"{config.offsite} already contains a repository, which may belong to a lost cluster: bring that"
            " cluster back with --keys FILE, or choose another repository. If you have created this one yourself,"
            f" put its password into {keys / PASSWORD}"
        ) from None
    except ResticFailed as error:
        raise CommandError(
            f"the storage cannot be used ({error.cause}): correct its address, or write restic's variables for it"
            f" into {keys / ENVIRONMENT}, and repeat this command"
        ) from None
    recovered_s = read_shipments(folder).recovered_s
    write_shipments(folder, ShipmentRecord(repository=identify_address(address), recovered_s=recovered_s))


def _authorize(keys: Path, destination: str, password: str) -> None:
    public, askpass = keys / f"{SSH_KEY}.pub", keys / "askpass.part"
    cause = "no password was given"
    if password:
        (Path.home() / ".ssh").mkdir(mode=0o700, exist_ok=True)  # ssh-copy-id keeps its temporary files there.
        atomic_write(askpass, b"#!/bin/sh\nexec printenv STORAGE_PASSWORD\n", mode=0o700)
        variables = {"SSH_ASKPASS": str(askpass), "SSH_ASKPASS_REQUIRE": "force", "STORAGE_PASSWORD": password}
        options = *_ssh_options(keys), "-o", "NumberOfPasswordPrompts=1"
        # Unlike ssh, ssh-copy-id does not understand a URL.
        target, _, port = destination.removeprefix("ssh://").partition(":")
        options += ("-p", port) if port else ()
        result = _run("ssh-copy-id", "-f", "-s", "-i", str(public), *options, target, **variables)
        askpass.unlink()
        if not result.returncode:
            return
        cause = result.stderr.strip().rpartition("\n")[2]
    raise CommandError(
        f"the cluster's key was not authorized at {destination} ({cause}): repeat this command with the right"
        f" password, or after you have added this line to that account's authorized_keys:\n\n{public.read_text()}"
    )


def _ssh_options(keys: Path) -> tuple[str, ...]:
    options = "StrictHostKeyChecking=accept-new", f"UserKnownHostsFile={keys / KNOWN_HOSTS}", "ConnectTimeout=30"
    return tuple(word for option in options for word in ("-o", option))


def _run(*command: str, **variables: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(  # noqa: S603
        command, env=os.environ | variables, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False
    )
