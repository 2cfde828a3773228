"""What follows from cluster.yaml: the cluster's processes, their databases, and how they reach each other."""

import json
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote, urlsplit

from pydantic import PrivateAttr

from interbank.names import split_address
from nodes.common.errors import CommandError
from nodes.common.location import Location, LogLocation, PostgresLocation
from nodes.core.process_names import API, CONSOLE, CUSTOMER_CONSOLE, GATEWAY, POSTGRES
from nodes.core.users.providers import STAFF
from nodes.security.mail_server import MailSettings
from nodes.security.outgoing_proxy import Proxy
from orchestrator.config import offsite_address
from orchestrator.config.field_types import LOOPBACK_HOST, SUPERVISED
from orchestrator.config.links import Link, list_routes
from orchestrator.config.paths import SANDBOX_MARKER, ClusterFolder, Deployment, ExampleLedger
from orchestrator.config.schema import (
    ApiConfig,
    BankConfig,
    ClusterSettings,
    ConsoleConfig,
    GatewayConfig,
    NodeConfig,
    OidcConfig,
    ProcessConfig,
    ServerConfig,
)

ADDRESS_OVERRIDES: dict[str, str] = {}
"""The addresses at which this command reaches containers, by process name. `Member.address` prefers them."""


class Exposure(NamedTuple):
    """A setting that lets other hosts log in, such as ``console.listen``, with its value."""

    key: str
    value: str

    def __str__(self) -> str:
        return f"{self.key} is {self.value}"


@dataclass(frozen=True, slots=True)
class Member:
    """One process of the cluster. ``name`` equals ``node``, except for a replica, as in ``HDFC-2``."""

    name: str
    node: str
    config: ProcessConfig
    is_local: bool
    """Whether cluster.yaml places the process on this host. The supervisor starts it, unless it is deployed."""
    is_deployed: bool = False
    is_customer_console: bool = False
    injects_faults: bool = False
    """Whether the process is the staff's console of a demo, which needs the supervisor's control socket."""

    @property
    def certificate_name(self) -> str:
        """The name of the process's certificate, which it shares with the other replicas for its audience."""
        return CUSTOMER_CONSOLE if self.is_customer_console else self.node

    @property
    def is_confined(self) -> bool:
        """Whether the process confines itself. In an export, the platform isolates it instead."""
        return self.is_local and self.node in (API, CONSOLE) and not self.injects_faults

    @property
    def is_replica(self) -> bool:
        """Whether the process is listed in the ``replicas`` of its node."""
        return self.name != self.node

    @property
    def address(self) -> str:
        """The address at which this host reaches the process."""
        if self.name in ADDRESS_OVERRIDES:
            return ADDRESS_OVERRIDES[self.name]
        # A deployed process that listens on loopback is reached through a published or forwarded port.
        is_here = not self.is_deployed or self.config.is_on_loopback
        return self.config.local_address if self.is_local and is_here else self.config.address


class ClusterConfig(ClusterSettings):
    """The settings of a cluster together with its directory, and everything that follows from the two."""

    _folder: ClusterFolder = PrivateAttr()
    _deployment: Deployment | None = PrivateAttr()

    def model_post_init(self, folder: ClusterFolder) -> None:
        """Store the cluster's directory, which is passed as the validation context."""
        self._folder, self._deployment = folder, folder.read_deployment()

    @property
    def folder(self) -> ClusterFolder:
        """The paths of the cluster's files."""
        return self._folder

    @property
    def deployment(self) -> Deployment | None:
        """The deployment that runs the nodes, or None if the supervisor of this directory runs them."""
        return self._deployment

    @property
    def is_exported(self) -> bool:
        """Whether a platform such as systemd runs the nodes, and not a supervisor here or on another host."""
        return self.deployment is not None and self.deployment.target != "supervisor"

    @property
    def is_operator_copy(self) -> bool:
        """Whether this directory was written by `cluster export operator`."""
        return self.deployment is not None and self.deployment.is_operator_copy

    @property
    def alert_urls_file(self) -> Path | None:
        """The file with the URLs for the supervisor's alerts, or None if it sends none."""
        return self.folder.root / self.alerts.urls_file if self.alerts and not self.deployment else None

    @property
    def proxy_credentials(self) -> Path | None:
        """The path of the file with the outgoing proxy's credentials, or None if no such file is configured."""
        path = self.outgoing_proxy.credentials_file if self.outgoing_proxy else None
        return self.folder.root / path if path else None

    @property
    def mail_settings(self) -> MailSettings | None:
        """The section `mail` as the gateway receives it, with absolute paths, or None if there is none."""
        if self.mail is None:
            return None
        values = dict(self.mail)
        values |= {name: self.folder.root / path for name, path in self.mail if isinstance(path, Path)}
        return MailSettings(**values, sender_name=self.operator_name)

    @property
    def mail_files(self) -> dict[str, Path]:
        """The files that only the gateway needs in order to send mail, by their names in an export."""
        mail = self.mail_settings
        files = {"mail-password": mail.password_file, "mail-ca.crt": mail.ca_file} if mail else {}
        return {name: path for name, path in files.items() if path}

    def load_proxy(self) -> Proxy | None:
        """Return the outgoing proxy, if there is one. Raises `ConfigError` if its credentials are unusable."""
        return Proxy.load(self.outgoing_proxy.url, self.proxy_credentials) if self.outgoing_proxy else None

    @property
    def providers(self) -> dict[str, OidcConfig]:
        """The login providers, by the name of their bank or `STAFF`."""
        declared = {name: bank.oidc for name, bank in self.banks.items()} | {STAFF: self.staff_oidc}
        return {name: oidc for name, oidc in declared.items() if oidc}

    @property
    def is_test(self) -> bool:
        """Whether faults may be injected. Only cluster.yaml can permit that, never an environment variable."""
        return self.profile == "test"

    @property
    def is_sandbox(self) -> bool:
        """Whether this is the directory of a running sandbox."""
        return self.is_test and self.folder.has_marker(SANDBOX_MARKER)

    @property
    def nodes(self) -> dict[str, GatewayConfig | BankConfig]:
        """The settings of the gateway and the banks by name, with the gateway first."""
        return {GATEWAY: self.gateway, **self.banks}

    @property
    def web(self) -> dict[str, ApiConfig | ConsoleConfig]:
        """The settings of the API and the console by name. A server that is switched off is omitted."""
        return {name: each for name, each in ((API, self.api), (CONSOLE, self.console)) if each}

    @property
    def web_members(self) -> list[Member]:
        """The processes of the API and the console. `members` does not include them."""
        members = []
        for node, section in self.web.items():
            for number, server in enumerate(section.servers, 1):
                name = f"{node}-{number}" if section.replicas else node
                process = ProcessConfig(address=server.address, listen=server.listen_address)
                is_for_customers = isinstance(section, ConsoleConfig) and section.audience_of(name) == "customers"
                injects_faults = self.demo and node == CONSOLE and not is_for_customers
                members.append(
                    Member(name, node, process, True, bool(self.deployment), is_for_customers, injects_faults)
                )
        return members

    @property
    def public_urls(self) -> dict[str, str]:
        """The URLs at which a reverse proxy publishes the API and the console, by their keys in cluster.yaml."""
        urls = {f"{name}.public_url": section.public_url for name, section in self.web.items()}
        urls[f"{CONSOLE}.staff_public_url"] = self.console.staff_public_url if self.console else ""
        return {key: url for key, url in urls.items() if url}

    def public_url_of(self, member: Member) -> str:
        """Return the URL at which a reverse proxy publishes one of the `web_members`, or an empty string."""
        is_for_staff = member.node == CONSOLE and not member.is_customer_console
        staff_url = self.console.staff_public_url if self.console and is_for_staff else ""
        return staff_url or self.web[member.node].public_url

    @property
    def has_customer_console(self) -> bool:
        """Whether a process of the console has the audience ``customers``."""
        return any(member.is_customer_console for member in self.web_members)

    @property
    def api_addresses(self) -> list[str]:
        """The addresses at which this host reaches the processes of the HTTP API, and then their load balancer."""
        addresses = [member.address for member in self.web_members if member.node == API]
        return addresses + ([self.api.balancer] if self.api and self.api.balancer else [])

    @property
    def exposures(self) -> list[Exposure]:
        """The settings that let other hosts log in."""
        servers: dict[str, ServerConfig] = {member.name: member.config for member in self.members_of(GATEWAY)}
        servers |= {**self.web, "envoy": self.envoy}
        for name, section in self.web.items():
            servers |= {f"{name}-{number}": each for number, each in enumerate(section.replicas, 1)}
        found = [
            Exposure(f"{name}.{key}", address)
            for name, server in servers.items()
            for key, address in (("address", server.address), ("listen", server.listen))
            if address and not LOOPBACK_HOST.fullmatch(split_address(address)[0])
        ]
        for key, url in self.public_urls.items():
            if not LOOPBACK_HOST.fullmatch(urlsplit(url).hostname or ""):
                found.append(Exposure(key, url))
        return found

    @property
    def passkey_hosts(self) -> list[str]:
        """The host names at which passkeys work."""
        return self.console.passkey_hosts if self.console else []

    @property
    def stores(self) -> dict[str, GatewayConfig | BankConfig | ApiConfig]:
        """The settings of everything that has a database, by name: the gateway, the banks and the API."""
        return {**self.nodes, **({API: self.api} if self.api else {})}

    @property
    def members(self) -> list[Member]:
        """All processes of the gateway and the banks, starting with the gateway's processes."""
        return [member for node in self.nodes for member in self.members_of(node)]

    @property
    def remote_members(self) -> list[Member]:
        """The processes that run on other hosts."""
        return [member for member in self.members if not member.is_local]

    def members_of(self, node: str) -> list[Member]:
        """Return the replicas of a node, or its only process."""
        config = self.nodes[node]
        is_local = node == GATEWAY or self.banks[node].runs == "here"
        return [
            Member(f"{node}-{number}", node, replica, is_local and replica.runs == "here", bool(self.deployment))
            for number, replica in enumerate(config.replicas, 1)
        ] or [Member(node, node, config, is_local, bool(self.deployment))]

    def database(self, node: str, folder: ClusterFolder | None = None) -> Location:
        """Return the location of the database of ``node``, which is a key of `stores`.

        File paths are relative to ``folder``, which defaults to the cluster's own directory.
        """
        config, folder = self.stores[node], folder or self.folder
        if not config.database:
            return folder.database(node)
        if config.database == SUPERVISED:
            return self.supervised_database(node)
        password_file = config.password_file and folder.root / config.password_file
        require_standby = isinstance(config, NodeConfig) and config.require_standby
        return PostgresLocation(config.database, self.folder.read_cluster_id(), password_file, require_standby)

    @property
    def commit_log_root(self) -> Path:
        """The directory that contains the commit logs of all gateway processes."""
        return self.folder.root / self.gateway.commit_log

    @property
    def backup_directory(self) -> Path | None:
        """The directory of the supervisor's backups, or None if it takes none."""
        return self.folder.root / self.backups.directory if self.backups and not self.deployment else None

    @property
    def offsite(self) -> str:
        """The value of ``backups.offsite`` if it names a repository, or else an empty string.

        A sandbox never uses a real repository.
        """
        setting = self.backups.offsite if self.backups else None
        if not setting or (self.folder.root / SANDBOX_MARKER).exists():
            return ""
        return setting if setting.startswith("env:") or offsite_address.is_understood(setting) else ""

    @property
    def declines_offsite(self) -> bool:
        """Whether the operator has chosen to do without an off-site repository, or the cluster is a sandbox."""
        is_sandbox = (self.folder.root / SANDBOX_MARKER).exists()
        return is_sandbox or (self.backups is not None and self.backups.offsite == offsite_address.NONE)

    @property
    def has_unknown_offsite(self) -> bool:
        """Whether ``backups.offsite`` is not understood.

        This is a warning and no error, because a backup may contain such a cluster.yaml, and must still open.
        """
        return bool(self.backups and self.backups.offsite) and not (self.offsite or self.declines_offsite)

    def commit_log(self, member: str, folder: ClusterFolder | None = None) -> Path:
        """Return the directory of the commit log of one gateway process.

        The path is relative to ``folder``, which defaults to the cluster's own directory.
        """
        return (folder or self.folder).root / self.gateway.commit_log / member

    def commit_logs(self, folder: ClusterFolder | None = None) -> list[LogLocation]:
        """Return the location of the commit log of each gateway process.

        For a process on another host, this is the location to which an operator must copy its log.
        """
        folder, names = folder or self.folder, [member.name for member in self.members_of(GATEWAY)]
        return [LogLocation(self.commit_log(name, folder), folder.audit_log(name).parent) for name in names]

    def supervised_database(self, node: str) -> PostgresLocation:
        """Return the location of a node's database on the supervised server. ``postgres`` must be configured."""
        assert self.postgres is not None
        name, certificate = role_name(node), quote(str(self.folder.postgres_ca))
        url = f"postgresql://{name}@{self.postgres.address}/{name}?sslmode=verify-full&sslrootcert={certificate}"
        return PostgresLocation(url, self.folder.read_cluster_id(), self.folder.postgres_password(node))

    @property
    def example_ledgers(self) -> dict[str, ExampleLedger]:
        """The ledger servers of the banks that have ``ledger: example``, by bank name."""
        return {
            name: self.folder.example_ledger(name) for name, bank in self.banks.items() if bank.has_example_ledger
        }

    @property
    def operator_name(self) -> str:
        """The name under which the web console presents the service."""
        return self.operator.name or self.name

    @property
    def needs_postgres(self) -> bool:
        """Whether the supervisor runs any PostgreSQL server."""
        return bool(self.postgres or self.example_ledgers)

    @property
    def remote_banks(self) -> dict[str, str]:
        """The addresses of the banks that have no process on this host, by name."""
        local = self.local_banks
        return {name: bank.public_address for name, bank in self.banks.items() if name not in local}

    @property
    def local_banks(self) -> list[str]:
        """The names of the banks that have a process on this host."""
        return [name for name in self.banks if any(member.is_local for member in self.members_of(name))]

    @property
    def addresses(self) -> dict[str, str]:
        """The address at which this host reaches each node, by node name, with the gateway first.

        For a node with replicas, the value is the comma-separated addresses of the replicas.
        """
        return {node: ",".join(member.address for member in self.members_of(node)) for node in self.nodes}

    @property
    def listen_addresses(self) -> dict[str, str]:
        """The address on which each process of this host listens, by process name, starting with the gateway."""
        members = {
            each.name: each.config.listen_address for each in self.members + self.web_members if each.is_local
        }
        return members | ({POSTGRES: self.postgres.address} if self.postgres else {})

    @property
    def routes(self) -> dict[str, tuple[str, Member]]:
        """The links that a test cluster needs. Each link's name maps to its caller and its server process."""
        return {
            f"{caller}->{member.name}": (caller, member)
            for caller, server in list_routes(list(self.banks))
            for member in self.members_of(server)
        }

    @property
    def links(self) -> tuple[Link, ...]:
        """The connections that pass through the fault proxy. Empty, except in a test cluster that has started."""
        try:
            proxies = json.loads(self.folder.links.read_bytes()) if self.is_test and not self.deployment else {}
        except FileNotFoundError, ValueError:  # `up` writes it
            return ()
        return tuple(
            Link(caller, member.node, address, member.address, member.name if member.is_replica else "")
            for name, (caller, member) in self.routes.items()
            if (address := proxies.get(name))
        )

    def address_for(self, caller: str, server: str) -> str:
        """Return the address at which ``caller`` reaches ``server``, which is a node or one of its replicas.

        In a test cluster, this is an address of the fault proxy. Several addresses are separated by commas.
        """
        if caller in self.remote_banks:
            return self.gateway.public_address
        proxied = {link.name: link.address for link in self.links}
        members = [member for member in self.members if server in (member.node, member.name)]
        return ",".join(proxied.get(f"{caller}->{member.name}", member.address) for member in members)


def role_name(node: str) -> str:
    """Return the name of a node's role and database on the supervised server, such as ``bank_hdfc``."""
    return node if node in (GATEWAY, API) else f"bank_{node.lower().replace('-', '_')}"


def export_hint(name: str) -> str:
    """Return advice on how to deliver new files to a bank or replica on another host."""
    return f"{name} runs elsewhere: run `cluster export {name}` and copy the exported files to its host"


def delivery_hint(deployment: Deployment) -> str:
    """Return advice on how to deliver new files to the nodes of a deployment."""
    return f"run `cluster export {deployment.target}` again, and install the exported files as you did before"


def require_test_profile(config: ClusterConfig, feature: str) -> None:
    """Raise `CommandError` unless this is a test cluster. ``feature`` is a plural noun for the message."""
    if not config.is_test:
        raise CommandError(
            f"{feature} need a test cluster: if this cluster handles no real money, write `profile: test` into "
            f"{config.folder.config}, then run `cluster down` and `cluster up`"
        )
