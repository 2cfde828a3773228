"""Observes the host for `cluster install`, and carries out the plan. This runs as root."""

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import click
from msgspec import DecodeError, json, structs

from interbank.sanitize import escape_unprintable
from nodes.common.errors import CommandError
from nodes.common.platform import open_memory_file
from nodes.health.status import format_age
from orchestrator.admin.monitoring.status import GATEWAY_DOWN
from orchestrator.admin.storage.disks import is_in_memory, is_on_same_disk
from orchestrator.config.paths import ClusterFolder
from orchestrator.config.ports import bind_error
from orchestrator.install import disks, nginx
from orchestrator.install.handover import as_user, open_named
from orchestrator.install.layout import DIRECTORY, HOME, SITE, UNIT, USER
from orchestrator.install.plan import Cluster, Host, Mode, Request, Stage, Step, may_hand_over
from orchestrator.install.terminal import start_detached
from orchestrator.install.user import find_user, make_environment, run_as_user
from orchestrator.install.worker import Answer, Job
from orchestrator.pki.key_file import read_plain_key_file
from orchestrator.supervisor.unit import UNIT_DIRECTORY, find_unit

_HIDDEN = [(name,) for name in ("etc", "root", "tmp", "usr")]
"""The service cannot see these directories, or cannot write to them."""
_RECENT_S = 600
"""A cluster ships at least every five minutes, so one that has been silent for longer than this is gone."""


class Installer:
    """One run of `cluster install`. Creating it changes nothing. All methods raise `CommandError`."""

    def __init__(self, request: Request, job: Job) -> None:
        self._request, self._job = request, job
        if request.mode is Mode.FROM:
            _require_movable(Path(job.directory))
        if not (cluster := self._call("inspect").cluster):
            raise CommandError(f"{job.directory} could not be inspected")
        self.cluster: Cluster = cluster

    def observe(self) -> Host:
        """Return the facts about the host."""
        cluster = self.cluster
        publication = cluster.publication
        hosts = publication.hosts if publication.is_valid else []
        has_certificate = bool(hosts) and nginx.has_certificate(hosts)
        public = {80, *(site.port for site in publication.sites)} if hosts else set()
        ports = {port for port in public if not nginx.holds_port(port)}
        ports |= set() if cluster.has_run else {port for port in cluster.ports if 0 < port < 2**16}
        errors = {port: bind_error(f"0.0.0.0:{port}") or bind_error(f"[::]:{port}") for port in ports}
        paths = list(map(Path, cluster.disks))
        if self._request.mode is Mode.NEW:  # A captured service could report other directories as closed.
            paths = list(map(Path, dict.fromkeys((*cluster.disks, *cluster.closed))))
        if cluster.stage is Stage.EXISTS:
            paths = list(map(Path, cluster.closed)) if self._request.repairs else []
        return Host(
            is_serving=_is_serving(),
            has_unpackaged_unit=bool(self._list_unpackaged_units()),
            is_moved=DIRECTORY.resolve() == Path(self._job.directory).resolve(),
            is_occupied=DIRECTORY.is_symlink() or disks.is_used(DIRECTORY),
            has_certificate=has_certificate,
            has_site=bool(hosts) and nginx.has_site(publication),
            published=nginx.list_published(),
            nginx_error=nginx.explain_broken() if hosts else "",
            unresolved=[] if has_certificate else [host for host in hosts if not nginx.resolves(host)],
            taken={port: error.cause for port, error in errors.items() if error and error.is_in_use},
            unmounted=[str(path) for path in paths if not _is_on_second_disk(path)],
            used=[str(path) for path in paths if disks.is_used(path)],
        )

    def describe(self, step: Step) -> str:
        """Return the plan's sentence for a step."""
        cluster = self.cluster
        hosts = " and ".join(cluster.publication.hosts)
        source = self._job.backup or "the off-site repository"
        if cluster.silence_s is not None:
            source += f", which was last written {format_age(max(0, cluster.silence_s))} ago"
        is_recent = cluster.silence_s is not None and cluster.silence_s < _RECENT_S
        return escape_unprintable(
            {
                Step.STORAGE: f"Get access to {cluster.storage}, and create the off-site repository.",
                Step.DIRECTORIES: f"Give {' and '.join(cluster.closed)} to the user {USER}.",
                Step.CERTIFICATE: f"Obtain a TLS certificate for {hosts}."
                " This accepts the terms of certbot's authority, by default Let's Encrypt.",
                Step.CREATE: f"Create the cluster {cluster.name} in {DIRECTORY}.",
                Step.MAIL: f"Ask for the password of the mail server {cluster.mail_server}.",
                Step.RECOVER: f"Recover {cluster.name} from {source}."
                + (" Make sure that the old machine is off." if is_recent else ""),
                Step.MOVE: f"Back up and stop {self._job.directory}, delete its unit, and link {DIRECTORY} to it.",
                Step.SITE: f"Publish {hosts} with the nginx site {SITE}, and raise nginx's limits if needed.",
                Step.START: f"Start the service {UNIT}, now and at every boot.",
                Step.AUDIT: "Audit the records.",
                Step.BACKUP: "Take a backup.",
                Step.SHIP: "Ship it off site, and take over the repository."
                if self._request.mode is Mode.KEYS
                else "Ship the backup off site.",
            }[step]
        )

    def perform(self, step: Step) -> None:
        """Take one step."""
        cluster = self.cluster
        match step:
            case Step.STORAGE:
                self._call("connect_storage", answers=list(map(_ask, self._call("prepare_storage").questions)))
            case Step.DIRECTORIES:
                self._hand_over()
            case Step.CERTIFICATE:
                nginx.obtain_certificate(cluster.publication.hosts)
            case Step.CREATE:
                self._call("create")
            case Step.MAIL:
                self._set_up_mail()
            case Step.RECOVER:
                self._recover()
            case Step.MOVE:
                self._move()
            case Step.SITE:
                nginx.install_site(cluster.publication)
            case Step.START:
                self._start()
            case Step.AUDIT:
                _run_cluster("audit")
            case Step.BACKUP:
                _run_cluster("backup")
            case Step.SHIP:
                _run_cluster("ship", *(["--take-over"] if self._request.mode is Mode.KEYS else []))

    def finish(self) -> None:
        """Record that all steps have been taken."""
        if self._request.mode is Mode.KEYS:
            self._call("finish_recovery")

    def _hand_over(self) -> None:
        user = find_user()
        for path in filter(may_hand_over, self.cluster.closed):
            disks.hand_over(Path(path), user.pw_uid, user.pw_gid)

    def _set_up_mail(self) -> None:
        if password := _ask(f"Password for the mail server {self.cluster.mail_server}"):
            self._call("set_mail_password", answers=[password])
        else:
            click.echo("  Mails wait until you repeat this command, and give the password.", err=True)

    def _recover(self) -> None:
        self._call("recover")
        # The plan could not read the newest settings if they were on a disk that belonged to the lost machine.
        recovered = self._call("inspect").cluster
        if recovered and recovered.publication != self.cluster.publication:
            raise CommandError(
                "the cluster is recovered, but its newest settings publish the console differently than this plan:"
                " repeat this command, which shows the remaining steps"
            )

    def _move(self) -> None:
        self._call("back_up_checkout")
        for unit in (units := self._list_unpackaged_units()):
            _run("systemctl", "disable", "--now", unit.name)
        _run("usermod", "--shell", "/usr/sbin/nologin", USER)
        self._call("adopt")
        for unit in units:
            unit.unlink()

    def _list_unpackaged_units(self) -> list[Path]:
        """Return the unit that hides the package's, and with ``--from`` also one that has another name."""
        names = {UNIT}
        if self._request.mode is Mode.FROM:
            names.add(find_unit(ClusterFolder(Path(self._job.directory))) or UNIT)
        return [path for name in sorted(names) if (path := UNIT_DIRECTORY / f"{name}.service").is_file()]

    def _start(self) -> None:
        if self._request.mode is Mode.KEYS:
            self._call("require_silence")
        _run("systemctl", "daemon-reload")
        _run("systemctl", "enable", UNIT)
        has_warning = _run_cluster("up", failures=GATEWAY_DOWN)
        if not _is_serving():
            raise CommandError(
                "not all processes serve: correct the cause that `sudo cluster status` shows, and repeat this"
                " command"
            )
        if has_warning:
            click.echo("  The cluster serves, but `sudo cluster status` shows a warning.", err=True)

    def _call(self, task: str, **changes: Any) -> Answer:
        """Run a task of `orchestrator.install.worker.Worker` as the service's user."""
        user = find_user()
        order = json.encode(structs.replace(self._job, task=task, **changes))
        with (
            os.fdopen(open_memory_file(order), "rb") as job,
            start_detached(
                [sys.executable, "-I", "-m", "orchestrator.install.worker", str(job.fileno())],
                stdin=None if task == "recover" else subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                pass_fds=[job.fileno()],
                cwd="/",
                env=make_environment(user),
                umask=0o077,
                **as_user(user),
            ) as process,
        ):
            try:
                output = process.communicate()[0]
            except KeyboardInterrupt:
                process.terminate()
                process.communicate()
                raise
        try:
            answer = json.decode(output, type=Answer)
        except DecodeError:
            raise CommandError("a step has ended unexpectedly: repeat this command to finish the work") from None
        if answer.error:
            raise CommandError("\n".join(map(escape_unprintable, answer.error.splitlines())))
        return answer


def resolve(path: Path) -> Path:
    """Return the real path of a directory that the administrator has named, without the service's links."""
    with open_named(path, find_user()) as opened:
        return opened.readlink()


def read_keys(path: Path) -> bytes:
    """Return the unencrypted key file that the administrator has named."""
    with open_named(path, find_user()) as opened:
        return read_plain_key_file(path, opened=opened)


def pack_manifests(backup: Path) -> bytes:
    """Return a tar archive of backups without their databases, since the service may be unable to read them."""
    command = ["tar", "--create", "--exclude=state", "--exclude=*.part", "."]
    with open_named(backup, find_user()) as opened:
        result = subprocess.run(command, cwd=opened, capture_output=True, check=False)  # noqa: S603
    if result.returncode:
        raise CommandError(f"{backup} cannot be read: {result.stderr.decode(errors='replace').strip()}")
    return result.stdout


def _is_on_second_disk(path: Path) -> bool:
    return not (is_in_memory(path) or is_on_same_disk(path, HOME) or is_on_same_disk(path, Path("/")))


def _is_serving() -> bool:
    if any(nginx.run("systemctl", question, UNIT) for question in ("is-enabled", "is-active")):
        return False
    status = run_as_user(["status", "--output", "json"], input="", capture=True).stdout
    with suppress(DecodeError, KeyError, TypeError):
        return all(node["is_ready"] or node["state"] == "REMOTE" for node in json.decode(status)["nodes"])
    return False


def _require_movable(directory: Path) -> None:
    if directory.stat().st_uid != find_user().pw_uid or directory.parts[1:2] in _HIDDEN:
        raise CommandError(
            f"the service cannot use {directory}: stop that cluster, move its directory below {HOME}, and give"
            f" it to the user {USER}"
        )


def _ask(question: str) -> str:
    """Ask for a secret on the terminal, or else read a line from standard input."""
    if not sys.stdin.isatty():
        return sys.stdin.readline().rstrip("\r\n")
    prompt = f"  {escape_unprintable(question)}"
    return str(click.prompt(prompt, default="", show_default=False, hide_input=True, err=True))


def _run(*command: str) -> None:
    if output := nginx.run(*command):
        raise CommandError(f"`{' '.join(command)}` has failed: correct that, and repeat this command.\n\n{output}")


def _run_cluster(*arguments: str, failures: int = -1) -> int:
    """Run a subcommand, and return its exit code, unless that has one of the bits ``failures``."""
    result = run_as_user(arguments, input="", capture=True)
    if result.returncode in (128 + signal.SIGINT, 128 + signal.SIGTERM):
        raise KeyboardInterrupt
    if result.returncode > 128 or result.returncode & failures:
        lines = (result.stdout + result.stderr).splitlines()
        output = "\n".join(escape_unprintable(line.removeprefix("error: ")) for line in lines)
        raise CommandError(
            f"`cluster {arguments[0]}` has failed: correct that, and repeat this command.\n\n{output}"
        )
    return result.returncode
