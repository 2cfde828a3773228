"""The parts of `cluster install` that touch the cluster's files, and that therefore run as the service's user.

Root passes a `Job` in an anonymous file, and reads an `Answer` from stdout.
"""

import asyncio
import os
import shutil
import subprocess
import sys
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import click
from msgspec import Struct, json, structs

from interbank.names import split_address
from nodes.common.errors import CommandError, ConfigError
from nodes.common.files import atomic_write
from nodes.common.platform import descriptor_path, open_memory_file, set_parent_death_signal
from nodes.security.mail_server import LoginRefused, MailError, MailSettings
from nodes.storage.errors import DatabaseError
from orchestrator.admin.storage.disks import find_backup_directory, read_backup_place
from orchestrator.backup.keys import Keys, find_keys
from orchestrator.config.cluster_yaml import load_config, parse_config
from orchestrator.config.installation import Installation
from orchestrator.config.paths import CONFIG_NAME, ClusterFolder
from orchestrator.config.topology import ClusterConfig
from orchestrator.deploy.host import describe_sites
from orchestrator.install import lost_machine, nginx, storage
from orchestrator.install.layout import DIRECTORY
from orchestrator.install.plan import Cluster, Publication, Stage
from orchestrator.output.errors import sigterm_as_ctrl_c
from orchestrator.supervisor.jobs.backup_monitor import find_newest_backup
from orchestrator.supervisor.jobs.shipments import read_shipments
from orchestrator.supervisor.lifecycle.down import stop_cluster


class Job(Struct, frozen=True, kw_only=True):
    """The name of a method of `Worker`, and everything that the administrator has provided."""

    task: str = ""
    directory: str = str(DIRECTORY)
    actor: str = ""
    installation: Installation | None = None
    keys: bytes | None = None
    """The key file, without its encryption."""
    backup: str | None = None
    manifests: bytes | None = None
    answers: list[str] = []
    accepts_loss: bool = False
    repairs: bool = False
    """See `orchestrator.install.plan.Request.repairs`."""


class Answer(Struct, frozen=True):
    """The result of a task."""

    error: str = ""
    cluster: Cluster | None = None
    questions: list[str] = []


class Worker:
    """The tasks. Each raises `CommandError`, `ConfigError`, `DatabaseError` or OSError."""

    def __init__(self, job: Job) -> None:
        self._job, self._folder = job, ClusterFolder(Path(job.directory))
        self._key_file = descriptor_path(open_memory_file(job.keys or b""))

    def inspect(self) -> Answer:
        """Report the facts, and change nothing."""
        job, folder, stage = self._job, self._folder, self._find_stage()
        facts: dict[str, Any] = {"stage": stage, "is_recovery_unfinished": folder.installing.exists()}
        if stage is Stage.EXISTS:
            config = load_config(folder.config)
            facts["has_run"] = folder.ca_certificate.exists()
            if job.installation:
                facts["differences"] = job.installation.list_differences(folder.config)
            elif job.keys and self._keys().cluster_id != folder.read_cluster_id():
                facts["differences"] = ["--keys"]
        elif job.keys and stage is not Stage.REMAINS:
            if folder.read_cluster_id() not in ("", self._keys().cluster_id):
                return Answer(cluster=Cluster(**facts, differences=["--keys"]))
            found = lost_machine.preview(folder, self._keys(), job.manifests)
            config, facts["is_download_outdated"] = found.config, found.is_later_than(folder)
            facts["silence_s"] = found.newest and time.time() - found.newest.time_s
        elif job.installation and stage is Stage.EMPTY:
            config = self._config()
            if config.offsite:
                storage.require_reachable(config)
            if (mail := config.mail_settings) and not nginx.resolves(host := split_address(mail.server)[0]):
                raise CommandError(
                    f"the mail server {host} does not resolve: correct --mail-server, and repeat this command"
                )
        else:
            return Answer(cluster=Cluster(**facts))
        return Answer(cluster=self._describe(config, Cluster(**facts)))

    def _find_stage(self) -> Stage:
        folder = self._folder
        has_started = folder.supervisor_lock.exists() or folder.passkey_hosts.exists()
        if folder.installing.exists() and not has_started:
            is_done = folder.ca_certificate.exists() and not folder.restoring.exists()
            return Stage.RECOVERED if is_done else Stage.RECOVERING
        if not folder.config.exists():
            return Stage.REMAINS if folder.has_data else Stage.EMPTY
        # An administrator may provide a cluster.yaml with other paths than those in the backup.
        is_provided = self._job.keys and not (folder.has_data or (folder.root / "users.json").exists())
        return Stage.EMPTY if is_provided else Stage.EXISTS

    def _describe(self, config: ClusterConfig, cluster: Cluster) -> Cluster:
        folder, mail, shipments = self._folder, config.mail_settings, read_shipments(self._folder)
        paths = filter(None, (config.commit_log_root, config.backup_directory))
        disks = [path for path in paths if not folder.relative(path)]
        # A disk that hangs must not keep an upgrade from starting the cluster.
        examined = disks if self._job.repairs or not cluster.has_run else []
        closed = [path for path in examined if not _is_writable(path)]
        has_backup = read_backup_place(folder) is not None
        if has_backup and self._job.repairs and not closed:
            has_backup = find_newest_backup(find_backup_directory(config)) is not None
        if self._job.backup and not os.access(self._job.backup, os.R_OK | os.X_OK):
            closed.append(Path(self._job.backup))
        members = [member for member in (*config.members, *config.web_members) if member.is_local]
        has_password = mail and mail.password_file.exists() and mail.password_file.stat().st_size
        if mail and has_password and (self._job.repairs or self._job.installation):
            with suppress(MailError):  # Another password would not help.
                has_password = _can_log_in(mail)
        return structs.replace(
            cluster,
            name=config.operator_name,
            publication=Publication(*describe_sites(config)),
            ports=[split_address(member.config.listen_address)[1] for member in members],
            disks=list(map(str, disks)),
            closed=list(dict.fromkeys(map(str, closed))),
            storage=config.offsite,
            knows_storage=storage.is_known(config),
            mail_server=mail.server if mail else "",
            lacks_mail_password=bool(mail and not has_password),
            has_backup=has_backup,
            has_shipped=shipments.setting == config.offsite and shipments.has_backup and shipments.shipped_s > 0,
        )

    def _config(self) -> ClusterConfig:
        if self._job.installation and not self._folder.config.exists():
            return parse_config(self._job.installation.render(self._folder.root), self._folder.config)
        return load_config(self._folder.config)

    def _keys(self) -> Keys:
        return find_keys(ClusterFolder(Path("/nonexistent")), self._key_file)

    def prepare_storage(self) -> Answer:
        """Create the keys for the storage, and ask for what is needed to authorize them."""
        return Answer(questions=storage.list_questions(self._config()))

    def connect_storage(self) -> None:
        """Create the off-site repository."""
        storage.connect(self._config(), self._job.answers)

    def create(self) -> None:
        """Write the files of a new cluster. cluster.yaml comes last, because it says that the cluster exists."""
        assert self._job.installation
        root = self._folder.root.resolve()
        if self._find_stage() is not Stage.EMPTY:
            raise CommandError(f"{root} already contains a cluster")
        root.mkdir(mode=0o700, exist_ok=True)
        shutil.rmtree(staged := root / "new.part", ignore_errors=True)
        for path in sorted(self._job.installation.write(staged), key=lambda path: path.name == CONFIG_NAME):
            if not (root / path.name).exists():
                atomic_write(root / path.name, path.read_bytes())
        shutil.rmtree(staged)

    def set_mail_password(self) -> None:
        """Store the only answer as the mail server's password, if the server accepts it."""
        if not (mail := self._config().mail_settings):
            return
        password = f"{self._job.answers[0]}\n".encode()
        advice = f"The settings are in {self._folder.config}. To postpone mail, give an empty password"
        try:
            password_file = descriptor_path(open_memory_file(password))
            is_accepted = _can_log_in(replace(mail, password_file=password_file))
        except MailError as error:
            raise CommandError(f"{error}, and repeat this command. {advice}") from None
        if not is_accepted:
            raise CommandError(
                f"the mail server {mail.server} refuses this password for {mail.username or mail.sender}: repeat"
                f" this command with the right one, or set `mail.username`. {advice}"
            )
        atomic_write(mail.password_file, password)

    def recover(self) -> None:
        """Recover the cluster of a lost machine, but never one that has run here."""
        job, folder = self._job, self._folder
        if self._find_stage() in (Stage.EXISTS, Stage.REMAINS):
            raise CommandError(f"{folder.root} already contains a cluster")
        backup = Path(job.backup) if job.backup else None
        options = lost_machine.make_options(job.actor, self._key_file, backup, accepts_loss=job.accepts_loss)
        lost_machine.recover(folder, lost_machine.preview(folder, self._keys(), job.manifests), options)

    def require_silence(self) -> None:
        """Fail if a recovered cluster is about to start while the old machine still runs."""
        if self._find_stage() is Stage.RECOVERED:
            lost_machine.require_silence(self._folder, self._keys())

    def finish_recovery(self) -> None:
        """Record that the recovered cluster is audited, backed up and shipped."""
        self._folder.installing.unlink(missing_ok=True)

    def back_up_checkout(self) -> None:
        """Take a backup with the installation's own release if possible, so that this release can read it."""
        script = self._folder.root / "cluster"
        program = [str(script)] if script.is_file() else [sys.executable, "-I", "-m", "orchestrator"]
        command = [*program, "backup", "--file", str(self._folder.config)]
        result = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603
        if result.returncode:
            raise CommandError(f"the backup has failed, so nothing was moved.\n\n{result.stdout}{result.stderr}")

    def adopt(self) -> None:
        """Stop a cluster that was started by hand, and make its directory the package's."""
        root = self._folder.root
        stop_cluster(self._folder, watch=lambda _: None)
        if (root / "cluster").is_symlink():
            (root / "cluster").unlink()
        if DIRECTORY.resolve() != root.resolve():
            if DIRECTORY.exists():
                DIRECTORY.rmdir()
            DIRECTORY.symlink_to(root)


def _can_log_in(mail: MailSettings) -> bool:
    """Return whether the mail server accepts the password. Raises `MailError` for any other problem."""
    try:
        asyncio.run(mail.check())
    except LoginRefused:
        return False
    return True


def _is_writable(path: Path) -> bool:
    """Return whether this user can write to a directory, or could create it."""
    for candidate in (path, *path.parents):
        if os.path.lexists(candidate):
            return os.access(candidate, os.R_OK | os.W_OK | os.X_OK)
    return False


def _main() -> None:
    set_parent_death_signal()
    with os.fdopen(int(sys.argv[1]), "rb") as file:
        job = json.decode(file.read(), type=Job)
    try:
        with sigterm_as_ctrl_c():
            answer = getattr(Worker(job), job.task)() or Answer()
    except (CommandError, ConfigError, DatabaseError, OSError) as error:
        answer = Answer(str(error))
    except click.Abort, KeyboardInterrupt:
        answer = Answer("the command was interrupted: repeat it to finish the work")
    sys.stdout.buffer.write(json.encode(answer))


if __name__ == "__main__":
    _main()
