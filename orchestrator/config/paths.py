"""The paths of a cluster's files. All of them are in the folder of its cluster.yaml.

Names of banks and clients are safe in paths, because `interbank.names` permits only a few characters in them.
"""

import json
import os
import re
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from interbank.names import is_bank_name
from orchestrator.config.lock import is_held
from orchestrator.output.errors import CommandError
from orchestrator.proxy.addresses import GATEWAY

CONFIG_NAME = "cluster.yaml"
PROXY = "proxy"
"""The name of Envoy's certificate."""
POSTGRES = "postgres"
"""The process name and the role of the PostgreSQL server that the supervisor runs."""
LEDGER = "ledger"
"""The role of the PostgreSQL server of a bank with ``ledger: example``."""
API, CONSOLE = WEB = "api", "console"
"""The names and roles of the processes that serve HTTP. Payments depend on neither."""
COMMIT_LOG = "commit-log"
"""The default folder of the gateway's commit logs."""
README = "README.md"
"""In a checkout, certs/ and logs/ have this file before the cluster was ever up, and keep it after a wipe."""
_TEMPLATES = (CONFIG_NAME, "users.json")
_DEMO_SETTING = re.compile(r"^( *)(?=demo: true|webhooks: )", re.MULTILINE)
_FIRST_BANK = re.compile(r"^banks:\n.*\n", re.MULTILINE)
_EXAMPLE_LEDGER = """\
    # This bank's money is in a plain table, in a PostgreSQL server that `up` starts and funds from users.json.
    # docs/how-to/own-ledger-operations.md shows how to name a real ledger instead.
    ledger: example
"""
_WEB_SECTION = re.compile(r"(?<=\n\n)(#.*\n)*(api|console):\n( .*\n)+\n")


class Deployment(NamedTuple):
    """What runs the nodes in place of this folder's supervisor, such as ``systemd``."""

    target: str
    is_operator_copy: bool = False
    """Whether the folder is from `cluster export operator`, and so has no other keys."""


@dataclass(frozen=True, slots=True)
class ExampleLedger:
    """The files of the server of a bank with ``ledger: example``, in the folder ``root``."""

    root: Path

    @property
    def name(self) -> str:
        """The name of its process, such as ``HDFC-ledger``."""
        return self.root.name

    @property
    def data(self) -> Path:
        """Its data directory."""
        return self.root / "data"

    @property
    def ca(self) -> Path:
        """The certificate of the CA that signed its certificate."""
        return self.root / "ca.crt"

    @property
    def password(self) -> Path:
        """The password of its only role."""
        return self.root / "password"

    @property
    def options(self) -> Path:
        """The connector's keyword arguments, as JSON."""
        return self.root / "options.json"

    @property
    def service_file(self) -> Path:
        """The same connection for psql, as PGSERVICEFILE."""
        return self.root / "pg_service.conf"

    @property
    def linked(self) -> Path:
        """The users whose accounts have been linked and funded, as JSON."""
        return self.root / "linked.json"

    @property
    def port(self) -> Path:
        """The port that `up` has chosen for it."""
        return self.root / "port"

    def read_port(self) -> int:
        """Return the content of `port`, or 0 before the first start."""
        return int(self.port.read_text()) if self.port.exists() else 0

    @property
    def address(self) -> str:
        """Where it listens."""
        return f"localhost:{self.read_port()}"


@dataclass(frozen=True, slots=True)
class ClusterFolder:
    """The folder of one cluster; ``root`` is absolute."""

    root: Path
    config_name: str = CONFIG_NAME

    @property
    def config(self) -> Path:
        """The configuration file."""
        return self.root / self.config_name

    @property
    def certs(self) -> Path:
        """Certificates and keys."""
        return self.root / "certs"

    @property
    def logs(self) -> Path:
        """The logs of all processes, the audit logs, and the transaction log."""
        return self.root / "logs"

    @property
    def state(self) -> Path:
        """The databases, and the supervisor's lock and socket."""
        return self.root / "state"

    # -- certs/ -----------------------------------------------------------------

    @property
    def has_certificates(self) -> bool:
        """Whether certs/ has content, which means that the cluster has been up or was restored."""
        return has_content(self.certs)

    @property
    def ca_certificate(self) -> Path:
        """The certificate of the certificate authority (CA); during a rotation, those of both CAs."""
        return self.certs / "ca" / "ca.crt"

    @property
    def ca_key(self) -> Path:
        """The CA's private key, with which anyone can be impersonated."""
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
        """The revocation list as the CA has last signed it."""
        return self.revoked.with_suffix(".crl")

    @property
    def cluster_id(self) -> Path:
        """A random id, by which PostgreSQL databases and passkeys tell this cluster from others."""
        return self.certs / "ca" / "cluster-id"

    def read_cluster_id(self) -> str:
        """Return the content of `cluster_id`, or an empty string if the cluster has never been up."""
        return self.cluster_id.read_text().strip() if self.cluster_id.exists() else ""

    @property
    def token_key(self) -> Path:
        """The key that signs users' tokens."""
        return self.certs / "gateway" / "token.key"

    def certificate(self, name: str) -> Path:
        """Return the certificate of a node or a client, such as ``HDFC`` or ``operator``."""
        kind = name if name in (GATEWAY, PROXY, API) else "bank" if is_bank_name(name) else "client"
        return self.certs / kind / f"{name}.crt"

    def key(self, name: str) -> Path:
        """Return the private key of that certificate."""
        return self.certificate(name).with_suffix(".key")

    def signing_request(self, name: str) -> Path:
        """Return the request for that certificate, which is here in place of a key that its own host has."""
        return self.certificate(name).with_suffix(".csr")

    def credentials(self, name: str, *, is_replica: bool = False) -> list[Path]:
        """Return the key and the certificate to export, without what only the process's own host has."""
        if not self.signing_request(name).exists():
            return [self.key(name), self.certificate(name)]
        return [] if is_replica else [self.certificate(name)]

    # -- logs/ ------------------------------------------------------------------

    def transaction_log(self, member: str) -> Path:
        """Return the transactions.json of ``gateway``, or of a replica such as ``gateway-1``."""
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
        """Return a node's database."""
        return self.state / f"{node}.db"

    def increment(self, node: str) -> Path:
        """Return the file that an incremental backup has in place of a node's `database`."""
        return self.state / f"{node}.jsonl.zst"

    def certificate_store(self, member: str) -> Path:
        """Return the folder in which a process keeps the certificates and revocations that it receives."""
        return self.state / f"{member}.certs"

    def database_marker(self, node: str) -> Path:
        """Return the file that names the PostgreSQL database which a node last used in place of `database`."""
        return self.state / f"{node}.url"

    @property
    def postgres(self) -> Path:
        """The files of the supervised PostgreSQL server."""
        return self.state / POSTGRES

    @property
    def postgres_data(self) -> Path:
        """Its data directory."""
        return self.postgres / "data"

    @property
    def postgres_ca(self) -> Path:
        """The certificate of the CA that signed its certificate."""
        return self.postgres / "ca.crt"

    def postgres_password(self, node: str) -> Path:
        """Return the file with a node's password for it."""
        return self.postgres / f"{node}.password"

    def example_ledger(self, bank: str) -> ExampleLedger:
        """Return the files of a bank's ``ledger: example``."""
        return ExampleLedger(self.state / f"{bank}-{LEDGER}")

    @property
    def links(self) -> Path:
        """The addresses of the fault proxy in a test cluster, as ``{"HDFC->gateway": "127.0.0.1:40123"}``."""
        return self.state / "links.json"

    @property
    def outbox(self) -> Path:
        """The shell's outbox."""
        return self.state / "outbox.db"

    @property
    def shop_database(self) -> Path:
        """The orders of the example shop."""
        return self.state / "shop.sqlite"

    @property
    def restoring(self) -> Path:
        """Exists while a restore replaces the databases."""
        return self.state / "restoring"

    @property
    def shell_history(self) -> Path:
        """The shell's input history, without passwords."""
        return self.state / "shell_history"

    def clock_fault_file(self, process: str) -> Path:
        """Return the file with the seconds that a process in a test cluster adds to its clock."""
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
        """The console's host names as of the last start or export, one on each line."""
        return self.state / "passkey-hosts"

    @property
    def deployment_marker(self) -> Path:
        """The `Deployment`, as an export records it."""
        return self.state / "deployment.json"

    def read_deployment(self) -> Deployment | None:
        """Return where the nodes run. None if the folder was not exported, or its supervisor still runs."""
        if not self.deployment_marker.is_file() or is_held(self.supervisor_lock):
            return None
        try:
            return Deployment(**json.loads(self.deployment_marker.read_bytes()))
        except (ValueError, TypeError):
            raise CommandError(f"{self.deployment_marker} is damaged: delete it, and export again") from None

    @property
    def control_socket(self) -> Path:
        """The socket on which the daemon takes requests."""
        return self.state / "control.sock"


def has_content(directory: Path) -> bool:
    """Return whether a folder exists and has more than a README. One that this user cannot list counts as full."""
    try:
        return any(path.name != README for path in directory.iterdir())
    except FileNotFoundError:
        return False
    except PermissionError:
        return True


def require_certificates(folder: ClusterFolder) -> None:
    """Raise `CommandError` if the cluster has never been up."""
    if not folder.has_certificates:
        raise CommandError(
            f"{folder.root} has no certificates yet: `cluster up` creates them, and starts the cluster"
        )


def find_config() -> Path:
    """Return the cluster.yaml in this folder or the nearest above, else that of the checkout, else a missing one.

    Another user's file in a folder above is ignored, since that user would receive the passwords typed here. A
    folder with a gateway database always counts, even without its file: any other would start a different cluster.
    """
    here = ClusterFolder(Path.cwd())
    # Unlike `Path.is_file`, this does not raise in an unreadable folder, where `sudo -u` can leave a user.
    is_file = os.path.isfile
    if is_file(here.config) or is_file(here.database(GATEWAY)):
        return here.config
    for parent in here.root.parents:
        if is_file(parent / CONFIG_NAME) and (parent / CONFIG_NAME).stat().st_uid in (0, os.getuid()):
            return parent / CONFIG_NAME
    checkout = os.environ.get("CLUSTER_HOME")  # set by ./cluster
    if checkout and is_file(Path(checkout, CONFIG_NAME)):
        return Path(checkout, CONFIG_NAME)
    return here.config


def init_folder(
    root: Path, *, is_replicated: bool = False, has_web: bool = True, has_own_ledger: bool = False
) -> list[Path]:
    """Write the default cluster.yaml and users.json into ``root``, and return their paths.

    What the checkout's file permits for a demo is commented out. Without ``has_web``, the API and the console are
    left out. With ``has_own_ledger``, the first bank has ``ledger: example``. Raises `CommandError`, and writes
    nothing, if either file exists.
    """
    paths = [root / name for name in _TEMPLATES]
    for path in paths:
        if path.exists():
            raise CommandError(f"{path} already exists; nothing was written")
    package = Path(__file__).parent.parent
    templates = package / "templates" if (package / "templates").is_dir() else package.parent  # wheel or checkout
    root.mkdir(parents=True, exist_ok=True)
    for path in paths:
        is_variant = is_replicated and path.name == CONFIG_NAME
        template = package / "config" / "replicated.yaml" if is_variant else templates / path.name
        path.touch(mode=0o600, exist_ok=False)  # others could attack the password hashes offline
        text = _DEMO_SETTING.sub(r"\1# ", template.read_text(encoding="utf-8"))
        text = _FIRST_BANK.sub(rf"\g<0>{_EXAMPLE_LEDGER}", text) if has_own_ledger else text
        path.write_text(text if has_web else _WEB_SECTION.sub("", text), encoding="utf-8")
    return paths
