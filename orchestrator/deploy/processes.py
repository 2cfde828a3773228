"""The parts that all deployment targets share: each process's command line and files, and writing the export.

A deployed process reads its keys from one directory, and writes its database and its permanent logs to another. It
has the same command line as under the supervisor, except that the paths point into these two directories and the
request log goes to stdout.
"""

import json
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path, PurePosixPath
from urllib.parse import parse_qsl, quote, urlencode

import click
import jinja2
import yaml
from pydantic import BaseModel

from interbank.names import split_address
from nodes.common.files import atomic_write
from nodes.common.location import PostgresLocation
from nodes.common.lock import cluster_lock
from nodes.core.process_names import API, GATEWAY, WEB
from nodes.security.certificate_store import RENEWED_NAME
from nodes.security.signing_keys import retired_keys_path
from nodes.telemetry.logs import STDOUT
from orchestrator.config.field_types import SUPERVISED, URL_FILE_PARAMETERS
from orchestrator.config.paths import COMMIT_LOG
from orchestrator.config.schema import ReplicaConfig
from orchestrator.config.topology import ClusterConfig, Member
from orchestrator.config.users import read_users
from orchestrator.deploy.dashboard import dashboard
from orchestrator.deploy.remote_host import require_private
from orchestrator.pki.certificates import ensure_certificates
from orchestrator.pki.hmac_keys import require_hmac_key
from orchestrator.supervisor.lifecycle.planner import node_command
from orchestrator.supervisor.lifecycle.up import refresh

Files = dict[str, bytes]
"""The content of each exported file, by its relative path."""
BACKUPS_PATH = PurePosixPath("/var/lib/interbank-backups")
COMMIT_LOG_PATH = PurePosixPath("/var/lib/interbank-commit-log")

_WEB_PROBE = """import ssl, sys, urllib.request as r
_, url, ca, renewed, *given = sys.argv
for pair in [renewed], given:
    try:
        c = ssl.create_default_context(cafile=ca); c.check_hostname = False; c.load_cert_chain(*pair)
        r.urlopen(url, context=c); sys.exit()
    except OSError as e: error = e
sys.exit(error)"""
"""The readiness probe. It tries both certificates that the process may have, since either may have expired."""
_TEMPLATES = jinja2.Environment(  # noqa: S701 - not HTML
    loader=jinja2.PackageLoader(__package__),
    undefined=jinja2.StrictUndefined,
    trim_blocks=True,
    lstrip_blocks=True,
    keep_trailing_newline=True,
)
# JSON would escape an emoji in the operator's name as a surrogate pair, which YAML does not allow.
_TEMPLATES.policies["json.dumps_kwargs"] = {"sort_keys": True, "ensure_ascii": False}


@dataclass(frozen=True, slots=True)
class Process:
    """A deployed process. ``arguments`` are passed to Python, and expect to find ``files`` in ``files_path``."""

    member: Member
    arguments: list[str]
    files: Files
    files_path: PurePosixPath
    data_path: PurePosixPath
    host_files: list[str]
    """The other files that the process expects in ``files_path``. They exist only on the process's host."""
    commit_log_path: PurePosixPath | None = None
    """The directory of a gateway's commit log, which belongs on a volume of its own."""

    @property
    def name(self) -> str:
        """The name of the process in lower case, as host names and user names require."""
        return self.member.name.lower()

    @property
    def port(self) -> int:
        """The port on which the process listens."""
        return split_address(self.member.config.listen_address)[1]

    @property
    def web_probe(self) -> list[str]:
        """A command that requests /readyz from the API or the console. Empty for other processes."""
        if self.member.node not in WEB:
            return []
        flags = "--ca", "--certificate-store", "--certificate", "--key"
        ca, store, *pair = (self.arguments[self.arguments.index(flag) + 1] for flag in flags)
        return [
            "python",
            "-S",
            "-c",
            _WEB_PROBE,
            f"https://127.0.0.1:{self.port}/readyz",
            ca,
            f"{store}/{RENEWED_NAME}",
            *pair,
        ]


def prepare_sources(config: ClusterConfig, *, is_quiet: bool = False) -> None:
    """Create or renew the cluster's certificates, and report each change on stderr unless ``is_quiet``."""
    with cluster_lock(config.folder.state):
        read_users(config)
        if config.folder.has_certificates:
            for _, change in refresh(config):
                if not is_quiet:
                    click.echo(change, err=True)
        else:
            list(ensure_certificates(config))
            click.echo("certificates: created in certs, with a new certificate authority", err=True)


def list_omissions(config: ClusterConfig) -> Iterator[str]:
    """Yield a note for each thing that the export does not contain and that the operator must provide."""
    for member in config.members + config.web_members:
        if config.folder.signing_request(name := member.certificate_name).exists():
            own = f"{name}.key" + (f" and {name}.crt" if member.is_replica else "")
            yield f"{member.name} keeps its own key: on its host, put {own} next to its other files"
    if config.alerts:
        yield "`alerts` is not applied, because an export has no supervisor: load the Prometheus alert rules"
    if config.gateway.commit_log != Path(COMMIT_LOG):
        yield (
            f"a deployed gateway writes its commit log to {COMMIT_LOG_PATH}, regardless of"
            " `gateway.commit_log`: mount a separate disk there"
        )
    for name, bank in config.banks.items():
        if bank.ledger and bank.ledger.connector:
            source = bank.ledger.find_source(config.folder.root)
            needed = f"whatever {source.name} imports" if source else bank.ledger.connector.partition(":")[0]
            yield (
                f"{name} has its own ledger: install {needed} in its Python environment, and provide any file"
                " that the connector's options refer to"
            )
    for name, node in config.stores.items():
        data = config.folder.postgres_data if node.database == SUPERVISED else config.folder.database(name)
        if node.database in ("", SUPERVISED):
            if data.exists():
                yield (
                    f"{name} has data in {data}: move that data to the deployment before the first start, or"
                    f" {name} starts without it"
                )
        elif not node.password_file:
            yield f"{name} has no password_file, so the export has no password for its database"


def relocate(config: ClusterConfig, place: Callable[[Member], ReplicaConfig]) -> ClusterConfig:
    """Return a copy of the cluster in which each process has its own host, at the address from ``place``."""
    nodes = {}
    for name, node in config.nodes.items():
        placed = tuple(
            place(member).model_copy(update={"runs": "elsewhere"}) for member in config.members_of(name)
        )
        nodes[name] = node.model_copy(update={"replicas": placed} if node.replicas else dict(placed[0]))
    return replace_nodes(config, nodes).model_copy(update={"profile": "standard"})  # no fault injection


def replace_nodes(config: ClusterConfig, changed: Mapping[str, BaseModel]) -> ClusterConfig:
    """Return a copy of the cluster with new settings for some nodes, the API or the console."""
    banks = {name: changed.get(name, bank) for name, bank in config.banks.items()}
    return config.model_copy(update={"banks": banks} | {key: changed[key] for key in changed.keys() - banks})


def describe_process(config: ClusterConfig, member: Member, subfolder: str = "") -> Process:
    """Return one process of a cluster from `relocate`, with exactly the files that it needs. Raises OSError."""
    folder, node, leaf = config.folder, member.node, member.certificate_name
    files_path, data_path = (PurePosixPath(root, "interbank", subfolder) for root in ("/etc", "/var/lib"))
    own = [folder.ca_certificate, folder.revoked, *folder.credentials(leaf, is_replica=member.is_replica)]
    absent = [path for path in (folder.key(leaf), folder.certificate(leaf)) if path not in own]
    files: Files = {}
    moved = {}
    if node == GATEWAY:
        require_hmac_key(folder, folder.commit_log_key)
        if config.mail_settings:
            config.mail_settings.read_credentials()  # for its clear errors
        own += [
            folder.token_key,
            folder.commit_log_key,
            *filter(Path.exists, [retired_keys_path(folder.token_key)]),
        ]
    sources = {path.name: path for path in own} | (config.mail_files if node == GATEWAY else {})
    if node in (GATEWAY, API) and config.proxy_credentials:
        sources["proxy-credentials"] = config.proxy_credentials
    if node in config.stores and isinstance(database := config.database(node), PostgresLocation):
        if database.password_file:
            sources["password"] = database.password_file
        server, _, query = database.url.partition("?")
        parameters = dict(parse_qsl(query))
        for name in URL_FILE_PARAMETERS:
            if parameters.get(name, "system") != "system":
                sources[name], parameters[name] = folder.root / parameters[name], str(files_path / name)
        moved[database.url] = f"{server}?{urlencode(parameters, safe='/', quote_via=quote)}".removesuffix("?")
    if node in config.banks and (ledger := config.banks[node].ledger):
        sources |= {f"ledger-{name.replace('_', '-')}": folder.root / path for name, path in ledger.files.items()}
        sources |= {source.name: source} if (source := ledger.find_source(folder.root)) else {}
        moved |= {value: value for value in ledger.options.values()} | {str(folder.root): str(files_path)}
    for name, path in sources.items():
        files[name], moved[str(path)] = path.read_bytes(), str(files_path / name)

    def move(argument: str) -> str:
        is_output = Path(argument).is_relative_to(folder.root)
        name = Path(argument).name.replace(member.name, node)  # the pods of a StatefulSet share their arguments
        return moved.get(argument, str(data_path / name) if is_output else argument)

    moved |= {str(path): str(files_path / path.name) for path in absent}
    commit_log = COMMIT_LOG_PATH / subfolder if node == GATEWAY else None
    moved[str(config.commit_log(member.name))] = str(commit_log)
    moved[str(folder.logs / f"{member.name}.log")] = str(STDOUT)
    _, *arguments = node_command(config, folder, replace(member, is_local=False))
    return Process(
        member,
        list(map(move, arguments)),
        files,
        files_path,
        data_path,
        [path.name for path in absent],
        commit_log,
    )


def render(template: str, **context: object) -> bytes:
    """Render a template from the templates/ directory."""
    return _TEMPLATES.get_template(f"{template}.j2").render(context).encode()


def monitoring_files(config: ClusterConfig, targets: list[str]) -> Files:
    """Return the alert rules, the dashboard, and a Prometheus configuration that scrapes these addresses."""
    job = {"job_name": "interbank", "static_configs": [{"targets": targets, "labels": {"cluster": config.name}}]}
    settings = {"global": {"scrape_interval": "15s"}, "rule_files": ["alerts.yaml"], "scrape_configs": [job]}
    return {
        "prometheus.yaml": yaml.safe_dump(settings).encode(),
        "alerts.yaml": Path(__file__).with_name("alerts.yaml").read_bytes(),
        "grafana-dashboard.json": json.dumps(dashboard(), indent=2).encode(),
    }


def write_export(target: Path, files: Files) -> None:
    """Write files that only their owner can read. Raises `CommandError` if others can write to ``target``."""
    target.mkdir(mode=0o700, parents=True, exist_ok=True)
    require_private(target)
    for name, content in files.items():
        atomic_write(target / name, content, mode=0o700 if content.startswith(b"#!") else 0o600)
