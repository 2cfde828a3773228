"""Runs restic with a time limit and a memory limit, and turns its failures into errors that contain no secret."""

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

import psutil

from nodes.common.errors import CommandError
from orchestrator.config.offsite_address import may_leak_password
from orchestrator.pki.offsite_keys import (
    ENVIRONMENT,
    KNOWN_HOSTS,
    PASSWORD,
    SSH_KEY,
    has_restic,
    read_address,
    read_environment,
)

LOG, BACKUP = "log", "backup"
"""The tags of the two kinds of snapshot."""
SERIAL = "serial-"
"""The prefix of the tag that numbers the snapshots."""
MARK = "mark-"
"""The prefix of the tag that says how far the history had reached (`orchestrator.backup.marks`)."""
RESPONSE_TIMEOUT_S = 60.0
TRANSFER_TIMEOUT_S = 4 * 3600.0

_KILL_WAIT_S = 5.0
_MEMORY_LIMIT = "MEMORY_LIMIT_MIB"
"""The variable in certs/offsite/environment that changes the limit."""
_MEMORY_LIMIT_MIB = 768
"""The storage chooses the cost of deriving the key, and could otherwise use up the memory that the nodes need."""
_CRASHED = 2
"""The exit code of a Go program that cannot allocate memory, or crashes for another reason."""
_INCOMPLETE = 3
"""restic's exit code for a snapshot that lacks some of its files."""
_LAUNCHER = """
import os, resource, sys
from nodes.common.platform import set_parent_death_signal
set_parent_death_signal()
if os.getppid() == int(sys.argv[1]):
    hard = resource.getrlimit(resource.RLIMIT_DATA)[1]
    limit = int(sys.argv[2]) if hard == resource.RLIM_INFINITY else min(hard, int(sys.argv[2]))
    resource.setrlimit(resource.RLIMIT_DATA, (limit, limit))
    os.execvp(sys.argv[3], sys.argv[3:])
"""
"""Keeps restic from outliving the command's lock. A ``preexec_fn`` can crash once the command has used gRPC."""
_INHERITED = re.compile(r"PATH|HOME|USER|TMPDIR|SSH_AUTH_SOCK|SSL_CERT_(FILE|DIR)|(?i:(https?|no)_proxy)")
"""Credentials are not inherited, because shipping would then work with a secret that the saved keys lack."""
_SSH_OPTIONS = "BatchMode=yes", "ConnectTimeout=30", "ServerAliveInterval=15"
_SECRET_LENGTH_MIN = 8


class RepositoryMissing(CommandError):
    """There is no repository at the address, or its storage cannot be reached."""


class WrongPassword(CommandError):
    """There is a repository at the address, but the password does not open it."""


class ResticFailed(CommandError):
    """restic has reported the error ``cause``, other than a repository that cannot be found or unlocked."""

    def __init__(self, command: str, cause: str) -> None:
        advice = "correct that problem, or see docs/how-to/backup.md#replace-a-damaged-repository"
        super().__init__(f"`restic {command}` failed ({cause}): {advice}")
        self.cause = cause


class SnapshotIncomplete(ResticFailed):
    """restic has saved a snapshot, but could not read all of its files."""


class Snapshot(NamedTuple):
    """A snapshot in the repository. ``time_s`` is a Unix time."""

    time_s: float
    id: str
    host: str
    tags: frozenset[str]
    names: frozenset[str] = frozenset()
    """The entries at the top of the snapshot."""

    @property
    def serial(self) -> int:
        """The number that orders the snapshots, because a clock may be wrong. Before release 3.1.1, it was 0."""
        return max(
            (int(match[1]) for tag in self.tags if (match := re.fullmatch(rf"{SERIAL}(\d+)", tag))), default=0
        )

    @property
    def series(self) -> tuple[str, frozenset[str]]:
        """A value that the snapshots of one kind, one owner and one timeline share."""
        return self.host, frozenset(tag for tag in self.tags if not tag.startswith((SERIAL, MARK)))

    @property
    def backups(self) -> frozenset[str]:
        """The names of the backups in a snapshot of the kind `BACKUP`, without their markers."""
        return frozenset(name for name in self.names if not name.startswith(".keep-"))


def find_newest(snapshots: list[Snapshot], tag: str) -> Snapshot | None:
    """Return the last of these snapshots that has ``tag``."""
    return next((snapshot for snapshot in reversed(snapshots) if tag in snapshot.tags), None)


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
        limit = variables.get(_MEMORY_LIMIT, str(_MEMORY_LIMIT_MIB))
        if not re.fullmatch(r"[1-9][0-9]{2,6}", limit):
            raise CommandError(f"{_MEMORY_LIMIT} in {keys / ENVIRONMENT} is invalid: write a number such as 2048")
        self._limit_mib = int(limit)
        # Go then collects its garbage before it reaches the limit, and needs no buffers for further cores.
        self._environment |= {"GOMEMLIMIT": f"{self._limit_mib // 2}MiB", "GOMAXPROCS": "2"}
        self._environment |= variables
        self._environment |= {"RESTIC_REPOSITORY": self.address, "RESTIC_PASSWORD_FILE": str(keys / PASSWORD)}
        self._environment["TZ"] = "UTC"

    def list_snapshots(self, timeout_s: float = 0.0) -> list[Snapshot]:
        """Return all snapshots, oldest first. This writes nothing to the repository."""
        snapshots = (
            Snapshot(
                datetime.fromisoformat(fields["time"]).timestamp(),
                fields["id"],
                fields.get("hostname", ""),
                frozenset(fields.get("tags") or ()),
                frozenset(Path(path).name for path in fields.get("paths") or ()),
            )
            for fields in json.loads(self.run("snapshots", "--json", "--no-lock", timeout_s=timeout_s)) or ()
        )
        return sorted(snapshots, key=lambda snapshot: (snapshot.serial, snapshot.time_s, snapshot.id))

    def run(self, *arguments: str, cwd: Path | None = None, timeout_s: float = 0.0) -> str:
        """Run a command of restic, and return its output. ``timeout_s`` defaults to `RESPONSE_TIMEOUT_S`."""
        code, output, errors = self._execute(arguments, cwd, timeout_s or RESPONSE_TIMEOUT_S)
        if code and "already locked" in errors:
            self.run("unlock")  # This removes only the locks of processes that have died.
            code, output, errors = self._execute(arguments, cwd, timeout_s or RESPONSE_TIMEOUT_S)
        if not code:
            return output
        if "wrong password" in errors:
            raise WrongPassword(
                f"the repository rejects the password, or its key file is damaged: put its password into"
                f" {self._keys / PASSWORD}, or follow docs/how-to/backup.md#replace-a-damaged-repository"
            )
        if code == _CRASHED:
            raise CommandError(
                f"restic has crashed, probably because it needed more than {self._limit_mib} MiB of memory: remove"
                " any file that you do not know from the repository's directory `keys`. If the repository is very"
                f" large, set {_MEMORY_LIMIT} in {self._keys / ENVIRONMENT}"
            )
        cause = self._summarize(errors) or f"exit code {code}"
        if "Is there a repository" in errors:
            raise RepositoryMissing(f"the repository cannot be found ({cause}): mount or repair its storage")
        raise (SnapshotIncomplete if code == _INCOMPLETE else ResticFailed)(arguments[0], cause)

    def _execute(self, arguments: tuple[str, ...], cwd: Path | None, timeout_s: float) -> tuple[int, str, str]:
        launcher = sys.executable, "-I", "-c", _LAUNCHER, str(os.getpid()), str(self._limit_mib * 2**20)
        # A pipe would stay open for as long as any child of restic lives.
        with TemporaryFile("w+", errors="replace") as output, TemporaryFile("w+", errors="replace") as errors:
            process = subprocess.Popen(  # noqa: S603 - no shell is involved
                [*launcher, *self._command, "--quiet", *arguments],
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
        if may_leak_password(self.address):
            return (
                "restic's message is withheld, because it may contain a password; check the address, and"
                " percent-encode each character of its user name and password other than letters and digits"
            )
        text = errors.partition("Is there a repository")[0]
        text = re.sub(r"(?<=://).*@", "", text)
        for secret in self._secrets:
            text = text.replace(secret, "***")
        lines = [line.strip().removeprefix("Fatal: ") for line in text.splitlines() if line.strip()]
        return "; ".join(line[:200] for line in dict.fromkeys([*lines[:1], *lines[-1:]]))


def _kill_tree(process: subprocess.Popen[bytes]) -> None:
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


def ssh_destination(address: str) -> str:
    """Return the argument with which ssh reaches the server of an SFTP repository."""
    return f"ssh://{address.split('/')[2]}" if address.startswith("sftp://") else address.split(":")[1]


def _sftp_options(address: str, keys: Path) -> list[str]:
    """Return the options with which ssh asks no question, notices a dead server, and uses the cluster's key."""
    if not address.startswith("sftp:"):
        return []
    command = ["ssh", *(f"-o{option}" for option in _SSH_OPTIONS)]
    if (keys / SSH_KEY).exists():
        command += ["-i", str(keys / SSH_KEY), "-oStrictHostKeyChecking=accept-new"]
        command.append(f'-oUserKnownHostsFile="{keys / KNOWN_HOSTS}"')
    command += [ssh_destination(address), "-s", "sftp"]
    field = f"sftp.command={shlex.join(command)}".replace('"', '""')  # restic parses this option as CSV.
    return ["--option", f'"{field}"']
