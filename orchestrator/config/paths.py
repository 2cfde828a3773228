"""The paths of a cluster's files. All of them are in the directory that contains its cluster.yaml.

The names of banks and clients are safe to use in paths, because `interbank.names` restricts their characters.
"""

import json
import os
import re
from contextlib import suppress
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from typing import NamedTuple

from interbank.names import is_bank_name
from nodes.common.errors import CommandError
from nodes.common.location import MANIFEST
from nodes.common.lock import is_held
from nodes.core.process_names import API, GATEWAY, LEDGER, POSTGRES

CONFIG_NAME = "cluster.yaml"
PROXY = "proxy"
"""The name of Envoy's certificate."""
BACKUP_NAME_PATTERN = "????-??-??T??-??-??Z"
"""Matches the default name of a backup. A backup with any other name is never deleted."""
APPLIED_SETTINGS = "settings"
"""The name of the file that `orchestrator.config.applied_settings` describes."""
COMMIT_LOG = "commit-log"
"""The default directory for the gateway's commit logs."""
SANDBOX_MARKER = ".sandbox"
"""A file that contains the path of a sandbox's directory while the sandbox runs, and is empty afterwards."""
README = "README.md"
"""A file that certs/ and logs/ contain in a checkout, even before the first start. A wipe does not delete it."""
_TEMPLATES = (CONFIG_NAME, "users.json")
_DEMO_SETTING = re.compile(r"^( *)(?=demo: true|webhooks: )", re.MULTILINE)
_FIRST_BANK = re.compile(r"^banks:\n.*\n", re.MULTILINE)
_EXAMPLE_LEDGER = """\
    # This bank keeps its money in an example ledger, which is a plain table in a separate PostgreSQL server.
    # `cluster up` starts that server, and funds the accounts from users.json. To connect a real ledger instead,
    # see docs/how-to/own-ledger.md.
    ledger: example
"""
_WEB_SECTION = re.compile(r"(?<=\n\n)(#.*\n)*(api|console):\n( .*\n)+\n")


class Deployment(NamedTuple):
    """The system that runs the nodes instead of this directory's supervisor, such as ``systemd``."""

    target: str
    is_operator_copy: bool = False
    """Whether `cluster export operator` wrote the directory, which then contains only the operator's keys."""
    export: str = ""
    """The directory of the last export, relative to the cluster's directory if it is inside that directory."""
    namespace: str = ""
    """The Kubernetes namespace."""


@dataclass(frozen=True, slots=True)
class ExampleLedger:
    """The files of the PostgreSQL server for a bank with ``ledger: example``, in the directory ``root``."""

    root: Path

    @property
    def name(self) -> str:
        """The name of the server's process, such as ``HDFC-ledger``."""
        return self.root.name

    @property
    def data(self) -> Path:
        """The server's data directory."""
        return self.root / "data"

    @property
    def ca(self) -> Path:
        """The certificate of the CA that signed the server's certificate."""
        return self.root / "ca.crt"

    @property
    def password(self) -> Path:
        """The file with the password of the server's only role."""
        return self.root / "password"

    @property
    def options(self) -> Path:
        """The JSON file with the connector's keyword arguments."""
        return self.root / "options.json"

    @property
    def service_file(self) -> Path:
        """The connection settings for psql, in the format that PGSERVICEFILE expects."""
        return self.root / "pg_service.conf"

    @property
    def linked(self) -> Path:
        """The JSON file that lists the users whose accounts have been linked and funded."""
        return self.root / "linked.json"

    @property
    def port(self) -> Path:
        """The file with the port that `cluster up` has chosen for the server."""
        return self.root / "port"

    def read_port(self) -> int:
        """Return the port that is stored in `port`, or 0 before the first start."""
        return int(self.port.read_text()) if self.port.exists() else 0

    @property
    def address(self) -> str:
        """The address on which the server listens."""
        return f"localhost:{self.read_port()}"


@dataclass(frozen=True, slots=True)
class ClusterFolder:
    """The paths in the directory of one cluster. ``root`` is an absolute path."""

    root: Path
    config_name: str = CONFIG_NAME

    @property
    def config(self) -> Path:
        """The configuration file."""
        return self.root / self.config_name

    @property
    def certs(self) -> Path:
        """The directory for certificates and keys."""
        return self.root / "certs"

    @property
    def logs(self) -> Path:
        """The directory for the logs of all processes, the audit logs and the transaction log."""
        return self.root / "logs"

    @property
    def state(self) -> Path:
        """The directory for the databases, and for the supervisor's lock and socket."""
        return self.root / "state"

    @property
    def backups(self) -> Path:
        """The default directory for backups."""
        return self.root / "backups"

    @property
    def has_data(self) -> bool:
        """Whether the directory contains anything that a cluster leaves behind, or a link to such a thing."""
        traces = self.database(GATEWAY), self.supervisor_lock, self.cluster_id, self.root / COMMIT_LOG
        # Many directories have a `backups` of their own, including /var.
        return (
            any(map(os.path.lexists, traces))
            or self.backups.is_symlink()
            or any(self.backups.glob(f"*/{MANIFEST}"))
        )

    @property
    def is_remote_node(self) -> bool:
        """Whether `cluster export bank` wrote the directory, which has a start script instead of cluster.yaml."""
        # A cluster that has lost its cluster.yaml may have a script of that name too.
        is_cluster = self.config.exists() or self.certificate("operator").exists()
        return (self.root / "start").is_file() and self.ca_certificate.is_file() and not is_cluster

    def has_marker(self, name: str) -> bool:
        """Return whether the file ``name`` contains this directory's path, which is not the case in a copy."""
        with suppress(FileNotFoundError):
            return (self.root / name).read_bytes() == bytes(self.root.resolve())
        return False

    def refuse_sandbox(self, *, unless_running: bool = False) -> None:
        """Raise `CommandError` if the directory is or was a sandbox."""
        if (self.root / SANDBOX_MARKER).exists() and not (unless_running and self.has_marker(SANDBOX_MARKER)):
            raise CommandError(
                f"{self.root} was made a sandbox, whose passwords are publicly known, so it cannot become an"
                " ordinary cluster: run `cluster init` in an empty directory"
            )

    def relative(self, path: Path) -> Path | None:
        """Return ``path`` relative to ``root``, or None if it is outside the cluster's directory."""
        path = Path(os.path.normpath(path))
        return path.relative_to(self.root) if path.is_relative_to(self.root) else None

    # -- certs/ -----------------------------------------------------------------

    @property
    def has_certificates(self) -> bool:
        """Whether certs/ contains any files, which means that the cluster has been started or recovered."""
        return has_content(self.certs)

    @property
    def ca_certificate(self) -> Path:
        """The certificate of the certificate authority (CA). During a rotation, the file contains both CAs."""
        return self.certs / "ca" / "ca.crt"

    @property
    def ca_key(self) -> Path:
        """The CA's private key. Anyone who holds this key can impersonate any node or client."""
        return self.certs / "ca" / "ca.key"

    @property
    def next_authority(self) -> Path:
        """The key and certificate of the next CA, during a rotation."""
        return self.certs / "ca" / "next.pem"

    @property
    def revoked(self) -> Path:
        """The revocation list."""
        return self.certs / "ca" / "revoked.json"

    @property
    def issued_keys(self) -> Path:
        """The record of the keys that the CA has certified."""
        return self.revoked.with_name("issued.json")

    @property
    def signed_revocations(self) -> Path:
        """The most recent revocation list that the CA has signed."""
        return self.revoked.with_suffix(".crl")

    @property
    def cluster_id(self) -> Path:
        """The file with a random ID that distinguishes this cluster in PostgreSQL databases and passkeys."""
        return self.certs / "ca" / "cluster-id"

    def read_cluster_id(self) -> str:
        """Return the ID that is stored in `cluster_id`, or an empty string if the cluster has never started."""
        return self.cluster_id.read_text().strip() if self.cluster_id.exists() else ""

    @property
    def service_names(self) -> Path:
        """The file in which an export for containers records the additional host names of each server."""
        return self.certs / "ca" / "service-names.json"

    def read_service_names(self) -> dict[str, list[str]]:
        """Return the contents of `service_names` by node, which is empty if there has been no such export."""
        try:
            return dict(json.loads(self.service_names.read_bytes())) if self.service_names.exists() else {}
        except ValueError, TypeError:
            raise CommandError(f"{self.service_names} is damaged: delete it, and export again") from None

    @property
    def token_key(self) -> Path:
        """The key that signs users' tokens."""
        return self.certs / "gateway" / "token.key"

    @property
    def commit_log_key(self) -> Path:
        """The HMAC key that authenticates the commit log."""
        return self.token_key.with_name("commit-log.key")

    @property
    def backup_key(self) -> Path:
        """The HMAC key that authenticates the manifests of backups. No node receives this key."""
        return self.certs / "ca" / "backup.key"

    @property
    def hmac_keys(self) -> tuple[Path, Path]:
        """Both HMAC keys."""
        return self.commit_log_key, self.backup_key

    @property
    def saved_keys_digest(self) -> Path:
        """The file with a hash of the keys that `cluster keys save` last saved."""
        return self.certs / "ca" / "saved.sha256"

    @property
    def offsite_keys(self) -> Path:
        """The directory with the address, the password and the credentials of the off-site repository."""
        return self.certs / "offsite"

    def fingerprint(self, hmac_key: Path) -> Path:
        """Return the path of the file with the fingerprint of one of the `hmac_keys`."""
        return self.certs / "ca" / f"{hmac_key.stem}.fingerprint"

    def certificate(self, name: str) -> Path:
        """Return the path of the certificate of a node or a client, such as ``HDFC`` or ``operator``."""
        kind = name if name in (GATEWAY, PROXY, API) else "bank" if is_bank_name(name) else "client"
        return self.certs / kind / f"{name}.crt"

    def key(self, name: str) -> Path:
        """Return the path of the private key of a node or a client."""
        return self.certificate(name).with_suffix(".key")

    def signing_request(self, name: str) -> Path:
        """Return the path of the certificate signing request of a node or a client.

        This file exists instead of the private key if the key was created on another host and stays there.
        """
        return self.certificate(name).with_suffix(".csr")

    def credentials(self, name: str, *, is_replica: bool = False) -> list[Path]:
        """Return the paths of the key and the certificate to export, omitting files that only their host has."""
        if not self.signing_request(name).exists():
            return [self.key(name), self.certificate(name)]
        return [] if is_replica else [self.certificate(name)]

    # -- logs/ ------------------------------------------------------------------

    def transaction_log(self, member: str) -> Path:
        """Return the path of transactions.json for ``gateway``, or for a replica such as ``gateway-1``."""
        return (self.logs if member == GATEWAY else self.logs / member) / "transactions.json"

    def transaction_logs(self) -> list[Path]:
        """Return the existing transaction logs of the gateway and of its replicas."""
        return [*self.logs.glob("transactions.json"), *self.logs.glob(f"{GATEWAY}-*/transactions.json")]

    def audit_log(self, member: str) -> Path:
        """Return the audit log of a node or a replica."""
        if member.startswith(GATEWAY):
            return self.transaction_log(member).with_name("audit.log")
        return self.logs / f"{member}.audit.log"

    # -- state/ -----------------------------------------------------------------

    def database(self, node: str) -> Path:
        """Return the path of a node's SQLite database. The API's stays in state/ until `move_api_database`."""
        path = self.state / f"{node}.db"
        return self.api_database if node == API and not path.exists() else path

    @property
    def api_database(self) -> Path:
        """The SQLite database of the API, which may write only to directories of its own."""
        return self.state / API / f"{API}.db"

    def move_api_database(self) -> None:
        """Move the database of a stopped API from where release 3.0 kept it. A repetition completes the move."""
        if (old := self.database(API)) == (new := self.api_database):
            return
        new.parent.mkdir(mode=0o700, exist_ok=True)
        if new.exists():  # An older release has run here since the last move.
            Path(f"{new}-wal").unlink(missing_ok=True)
            new.unlink()
        for suffix in ("-shm", "-wal", ""):
            with suppress(FileNotFoundError):
                Path(f"{old}{suffix}").replace(f"{new}{suffix}")

    def credential_copies(self, member: str) -> Path:
        """Return the directory in which the supervisor keeps the credentials of a confined process."""
        return self.state / f"{member}.credentials"

    def certificate_store(self, member: str) -> Path:
        """Return the directory in which a process stores the certificates and revocations that it receives."""
        return self.state / f"{member}.certs"

    def maintenance_lock(self, bank: str) -> Path:
        """Return the path of the lock that a command holds while it keeps one bank stopped."""
        return self.state / f"{bank}.maintenance.lock"

    def database_marker(self, node: str) -> Path:
        """Return the path of the file that records which PostgreSQL database a node last used."""
        return self.state / f"{node}.url"

    @property
    def postgres(self) -> Path:
        """The directory for the files of the supervised PostgreSQL server."""
        return self.state / POSTGRES

    @property
    def postgres_data(self) -> Path:
        """The data directory of the supervised PostgreSQL server."""
        return self.postgres / "data"

    @property
    def postgres_ca(self) -> Path:
        """The certificate of the CA that signed the supervised PostgreSQL server's certificate."""
        return self.postgres / "ca.crt"

    def postgres_password(self, node: str) -> Path:
        """Return the path of the file with a node's password for the supervised PostgreSQL server."""
        return self.postgres / f"{node}.password"

    def example_ledger(self, bank: str) -> ExampleLedger:
        """Return the paths of the ledger server for a bank with ``ledger: example``."""
        return ExampleLedger(self.state / f"{bank}-{LEDGER}")

    @property
    def links(self) -> Path:
        """The file with the fault proxy's addresses, such as ``{"HDFC->gateway": "127.0.0.1:40123"}``."""
        return self.state / "links.json"

    @property
    def outbox(self) -> Path:
        """The shell's outbox."""
        return self.state / "outbox.db"

    @property
    def shop_database(self) -> Path:
        """The database in which the example shop stores its orders."""
        return self.state / "shop.sqlite"

    @property
    def restoring(self) -> Path:
        """A marker file that exists while a recovery is filling a new directory."""
        return self.state / "restoring"

    @property
    def recovered(self) -> Path:
        """A marker file that keeps a service manager from starting a recovered cluster before `cluster up`."""
        return self.state / "recovered"

    @property
    def installing(self) -> Path:
        """A marker file that exists until `cluster install --keys` has taken all of its steps."""
        return self.state / "installing"

    @property
    def backup_history(self) -> Path:
        """The file that records the position and size of the recent backups."""
        return self.state / "backup-history.json"

    @property
    def backup_place(self) -> Path:
        """The file that records the directory of the most recent backup, and the mount point of its disk."""
        return self.state / "backup-place.json"

    @property
    def disk_history(self) -> Path:
        """The file in which the supervisor records the free space of each disk during the last days."""
        return self.state / "disk-history.json"

    @property
    def backup_lock(self) -> Path:
        """The lock that a backup holds while it writes into the directory from cluster.yaml."""
        return self.state / "backup.lock"

    @property
    def alert_state(self) -> Path:
        """The file in which the supervisor records the current alerts and the messages that it has yet to send."""
        return self.state / "alerts.json"

    @property
    def audit_result(self) -> Path:
        """The file in which `cluster backup` records the result of its last full audit."""
        return self.state / "audit.result.json"

    @property
    def rehearsal_result(self) -> Path:
        """The file in which `cluster recover --rehearse` records its last result."""
        return self.state / "rehearsal.result.json"

    @property
    def rehearsal(self) -> Path:
        """The directory in which a rehearsal of the scheduled backups keeps its temporary databases."""
        return self.state / "rehearsal"

    @property
    def rehearsal_lock(self) -> Path:
        """The lock that a rehearsal of the scheduled backups holds."""
        return self.rehearsal / "rehearsal.lock"

    @property
    def shipments(self) -> Path:
        """The file in which `cluster ship` records what the off-site repository contains."""
        return self.state / "shipments.json"

    @property
    def shipment_lock(self) -> Path:
        """The lock that `cluster ship` holds."""
        return self.state / "shipment.lock"

    @property
    def shipment_cache(self) -> Path:
        """The directory for restic's cache."""
        return self.state / "restic-cache"

    def job_record(self, name: str) -> Path:
        """Return the file in which the supervisor records the last runs of a scheduled job."""
        return self.state / f"{name}.job.json"

    @property
    def backup_directories(self) -> Path:
        """The file that lists every directory of backups. A recovery needs it when ``state`` is lost."""
        return self.logs / "backup-directories.json"

    @property
    def shell_history(self) -> Path:
        """The shell's input history, without passwords."""
        return self.state / "shell_history"

    def clock_fault_file(self, process: str) -> Path:
        """Return the path of the file with the clock offset, in seconds, for a process in a test cluster."""
        return self.state / "failpoints" / f"{process}.clock"

    def failpoint_file(self, process: str) -> Path:
        """Return the file through which the failpoints of a process in a test cluster are armed."""
        return self.state / "failpoints" / f"{process}.json"

    @property
    def supervisor_lock(self) -> Path:
        """The lock that the daemon holds while it runs."""
        return self.state / "supervisor.lock"

    @property
    def passkey_hosts(self) -> Path:
        """The file that lists the console's host names at the last start or export, one per line."""
        return self.state / "passkey-hosts"

    @property
    def deployment_marker(self) -> Path:
        """The file in which an export records the `Deployment`."""
        return self.state / "deployment.json"

    @property
    def exported_config(self) -> Path:
        """In an operator's directory, cluster.yaml as it was last exported to that directory or applied there."""
        return self.state / "exported.yaml"

    def read_deployment(self) -> Deployment | None:
        """Return the deployment that runs the nodes.

        Returns None if the cluster was never exported, or if the supervisor of this directory is still running.
        """
        if not self.deployment_marker.is_file() or is_held(self.supervisor_lock):
            return None
        try:
            return Deployment(**json.loads(self.deployment_marker.read_bytes()))
        except ValueError, TypeError:
            raise CommandError(f"{self.deployment_marker} is damaged: delete it, and export again") from None

    @property
    def control_socket(self) -> Path:
        """The socket on which the daemon accepts requests."""
        return self.state / "control.sock"


def has_content(directory: Path) -> bool:
    """Return whether a directory exists and contains anything other than a README.

    A directory that this user is not allowed to list is assumed to have content.
    """
    try:
        return any(path.name != README for path in directory.iterdir())
    except FileNotFoundError:
        return False
    except PermissionError:
        return True


def require_certificates(folder: ClusterFolder) -> None:
    """Raise `CommandError` if the cluster has no certificates, because it has never been started."""
    if not folder.has_certificates:
        raise CommandError(
            f"{folder.root} has no certificates yet: run `cluster up`, which creates them and starts the cluster"
        )


def find_config() -> Path:
    """Return the path of the cluster.yaml that a command uses by default.

    The search tries the current directory, and then each parent directory. If it finds nothing, the result is the
    path of a nonexistent file in the current directory.

    A file in a parent directory is ignored if it belongs to another user, because that user would receive the
    passwords that are typed here. The search also ends in a directory that has a cluster's data but has lost its
    cluster.yaml, and in the directory of a remote node, because any other choice would act on a different cluster.
    """
    here = Path.cwd()
    for folder in map(ClusterFolder, (here, *here.parents)):
        with suppress(PermissionError):  # `sudo -u` can leave a user in an unreadable directory.
            if folder.config.is_file():
                if folder.root == here or folder.config.stat().st_uid in (0, os.getuid()):
                    return folder.config
            elif folder.is_remote_node:
                return folder.config
            elif folder.has_data:
                break
    return here / CONFIG_NAME


def init_folder(
    root: Path, *, is_replicated: bool = False, has_web: bool = True, has_own_ledger: bool = False
) -> list[Path]:
    """Write the default cluster.yaml and users.json into ``root``, and return their paths.

    The settings that the checkout's cluster.yaml enables only for the demo are commented out. If ``has_web`` is
    False, the API and the console are omitted. If ``has_own_ledger`` is True, the first bank is given
    ``ledger: example``. If either file already exists, this function raises `CommandError` and writes nothing.
    """
    texts = {}
    for name in _TEMPLATES:
        template = _read_template(name, is_replicated=is_replicated)
        texts[name] = _adapt_template(template, has_web=has_web, has_own_ledger=has_own_ledger)
    return create_files(root, texts)


def create_files(root: Path, texts: dict[str, str]) -> list[Path]:
    """Write private files by name, and return their paths. Raises `CommandError` first if any of them exists."""
    paths = [root / name for name in texts]
    for path in paths:
        if path.exists():
            raise CommandError(f"{path} already exists; nothing was written")
    root.mkdir(parents=True, exist_ok=True)
    for path in paths:
        path.touch(mode=0o600, exist_ok=False)  # others could attack the password hashes offline
        path.write_text(texts[path.name], encoding="utf-8")
    return paths


def is_unedited_template(config: Path) -> bool:
    """Return whether a cluster.yaml is the checkout's demo, or is exactly what `init_folder` writes."""
    text = config.read_text(encoding="utf-8", errors="replace")
    if text == _read_template(CONFIG_NAME, is_replicated=False):
        return True
    for is_replicated, has_web, has_own_ledger in product((False, True), repeat=3):
        template = _read_template(CONFIG_NAME, is_replicated=is_replicated)
        if text == _adapt_template(template, has_web=has_web, has_own_ledger=has_own_ledger):
            return True
    return False


def _read_template(name: str, *, is_replicated: bool) -> str:
    package = Path(__file__).parent.parent
    templates = package / "templates"  # The files at the top of a checkout may describe a real cluster by now.
    path = package / "config" / "replicated.yaml" if is_replicated and name == CONFIG_NAME else templates / name
    return path.read_text(encoding="utf-8")


def _adapt_template(text: str, *, has_web: bool, has_own_ledger: bool) -> str:
    text = _DEMO_SETTING.sub(r"\1# ", text)
    text = _FIRST_BANK.sub(rf"\g<0>{_EXAMPLE_LEDGER}", text) if has_own_ledger else text
    return text if has_web else _WEB_SECTION.sub("", text)
