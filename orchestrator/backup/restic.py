"""Runs restic with a time limit, and turns its failures into errors that contain no secret."""

import json
import os
import re
import shlex
import subprocess
import sys
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from tempfile import TemporaryFile
from typing import NamedTuple
from urllib.parse import urlsplit

import psutil

from nodes.common.errors import CommandError
from orchestrator.pki.offsite_keys import KNOWN_HOSTS, PASSWORD, SSH_KEY, read_address, read_environment
from orchestrator.supervisor.shipments import has_restic

LOG, BACKUP = "log", "backup"
"""The tags of the two kinds of snapshot."""
RESPONSE_TIMEOUT_S = 60.0
TRANSFER_TIMEOUT_S = 4 * 3600.0

_KILL_WAIT_S = 5.0
_INCOMPLETE = 3
"""restic's exit code for a snapshot that lacks some of its files."""
_LAUNCHER = """
import os, sys
from nodes.common.platform import set_parent_death_signal
set_parent_death_signal()
if os.getppid() == int(sys.argv[1]):
    os.execvp(sys.argv[2], sys.argv[2:])
"""
"""Keeps restic from outliving the command's lock. A ``preexec_fn`` can crash once the command has used gRPC."""
_INHERITED = re.compile(r"PATH|HOME|USER|TMPDIR|SSH_AUTH_SOCK|SSL_CERT_(FILE|DIR)|(?i:(https?|no)_proxy)")
"""Credentials are not inherited, because shipping would then work with a secret that the saved keys lack."""
_SSH_OPTIONS = "BatchMode=yes", "ConnectTimeout=30", "ServerAliveInterval=15"
_SECRET_LENGTH_MIN = 8


class RepositoryMissing(CommandError):
    """There is no repository at the address, or its storage cannot be reached."""


class SnapshotIncomplete(CommandError):
    """restic has saved a snapshot, but could not read all of its files."""


class Snapshot(NamedTuple):
    """A snapshot in the repository. ``time_s`` is a Unix time."""

    time_s: float
    id: str
    host: str
    tags: frozenset[str]
    names: frozenset[str] = frozenset()
    """The entries at the top of the snapshot."""


def find_newest(snapshots: list[Snapshot], tag: str) -> Snapshot | None:
    """Return the newest snapshot that has ``tag``."""
    return max((snapshot for snapshot in snapshots if tag in snapshot.tags), default=None)


class Restic:
    """The repository that the directory ``keys`` describes. All methods raise `CommandError`."""

    def __init__(self, keys: Path, cache: Path) -> None:
        if not has_restic():
            raise CommandError("restic is not installed: install it, for example with `apt install restic`")
        self.address, variables = read_address(keys), read_environment(keys)
        self._keys = keys
        self._command = ["restic", "--cache-dir", str(cache), *_sftp_options(self.address, keys)]
        self._secrets = [value for value in variables.values() if len(value) >= _SECRET_LENGTH_MIN]
        self._environment = {name: value for name, value in os.environ.items() if _INHERITED.fullmatch(name)}
        self._environment |= variables
        self._environment |= {"RESTIC_REPOSITORY": self.address, "RESTIC_PASSWORD_FILE": str(keys / PASSWORD)}
        self._environment["TZ"] = "UTC"

    def list_snapshots(self) -> list[Snapshot]:
        """Return all snapshots, oldest first. This writes nothing to the repository."""
        return sorted(
            Snapshot(
                datetime.fromisoformat(fields["time"]).timestamp(),
                fields["id"],
                fields.get("hostname", ""),
                frozenset(fields.get("tags") or ()),
                frozenset(Path(path).name for path in fields.get("paths") or ()),
            )
            for fields in json.loads(self.run("snapshots", "--json", "--no-lock")) or ()
        )

    def run(self, *arguments: str, cwd: Path | None = None, timeout_s: float = 0.0) -> str:
        """Run a command of restic, and return its output. ``timeout_s`` defaults to `RESPONSE_TIMEOUT_S`."""
        code, output, errors = self._execute(arguments, cwd, timeout_s or RESPONSE_TIMEOUT_S)
        if code and "already locked" in errors:
            self.run("unlock")  # This removes only the locks of processes that have died.
            code, output, errors = self._execute(arguments, cwd, timeout_s or RESPONSE_TIMEOUT_S)
        if not code:
            return output
        if "wrong password" in errors:
            raise CommandError(
                f"the repository rejects the password: put its password into {self._keys / PASSWORD}, or give"
                " this cluster a repository of its own"
            )
        cause = self._summarize(errors) or f"exit code {code}"
        if "Is there a repository" in errors:
            raise RepositoryMissing(f"the repository cannot be found ({cause}): mount or repair its storage")
        error = SnapshotIncomplete if code == _INCOMPLETE else CommandError
        raise error(f"`restic {arguments[0]}` failed ({cause}): correct that problem")

    def _execute(self, arguments: tuple[str, ...], cwd: Path | None, timeout_s: float) -> tuple[int, str, str]:
        # A pipe would stay open for as long as any child of restic lives.
        with TemporaryFile("w+", errors="replace") as output, TemporaryFile("w+", errors="replace") as errors:
            process = subprocess.Popen(  # noqa: S603 - no shell is involved
                [sys.executable, "-I", "-c", _LAUNCHER, str(os.getpid()), *self._command, "--quiet", *arguments],
                cwd=cwd,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=errors,
            )
            try:
                code = process.wait(timeout_s)
            except subprocess.TimeoutExpired:
                raise CommandError(
                    f"the repository does not respond, so `restic {arguments[0]}` was stopped after"
                    f" {timeout_s:.0f} s: check its storage and the network"
                ) from None
            finally:
                if process.returncode is None:
                    _kill_tree(process)
            output.seek(0)
            errors.seek(0)
            return code, output.read(), errors.read()

    def _summarize(self, errors: str) -> str:
        text = errors.partition("Is there a repository")[0]
        text = re.sub(r"(?<=://)\S*@", "", text)
        for secret in self._secrets:
            text = text.replace(secret, "***")
        lines = [line.strip().removeprefix("Fatal: ") for line in text.splitlines() if line.strip()]
        return "; ".join(line[:200] for line in dict.fromkeys([*lines[:1], *lines[-1:]]))


def _kill_tree(process: "subprocess.Popen[bytes]") -> None:
    """Kill restic and its ssh or rclone, which may be in a process group of its own."""
    children = []
    with suppress(psutil.Error):
        children = psutil.Process(process.pid).children(recursive=True)
    process.kill()
    for child in children:
        with suppress(psutil.Error):
            child.kill()
    with suppress(subprocess.TimeoutExpired):  # A process that waits for a hung disk cannot die yet.
        process.wait(_KILL_WAIT_S)


def _sftp_options(address: str, keys: Path) -> list[str]:
    """Return the options with which ssh asks no question, notices a dead server, and uses the cluster's key."""
    if not address.startswith("sftp:"):
        return []
    command = ["ssh", *(f"-o{option}" for option in _SSH_OPTIONS)]
    if (keys / SSH_KEY).exists():
        command += ["-i", str(keys / SSH_KEY), "-oStrictHostKeyChecking=accept-new"]
        command.append(f'-oUserKnownHostsFile="{keys / KNOWN_HOSTS}"')
    is_url = address.startswith("sftp://")
    command += [f"ssh://{urlsplit(address).netloc}" if is_url else address.split(":")[1], "-s", "sftp"]
    field = f"sftp.command={shlex.join(command)}".replace('"', '""')  # restic parses this option as CSV.
    return ["--option", f'"{field}"']
