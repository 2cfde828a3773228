"""The systemd unit and the nginx site for the host of a cluster that runs under its supervisor."""

import os
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

from interbank.names import split_address
from nodes.common.errors import CommandError
from orchestrator.config.schema import ConsoleConfig, ServerConfig
from orchestrator.config.topology import ClusterConfig
from orchestrator.deploy.processes import render, write_export
from orchestrator.deploy.systemd import command_line

_EXACT_NAME_MAX = 46
"""What fits into the usual `server_names_hash_bucket_size` of 64 bytes."""


class Site(NamedTuple):
    """One public host name, and the consoles behind it."""

    name: str
    url: str
    host: str
    port: int
    upstreams: list[str]

    @property
    def server_name(self) -> str:
        """The host as nginx matches it.

        A long name does not fit into nginx's table of names, which a pattern bypasses. The site does not enlarge
        that table, because nginx refuses the setting if another file has it too.
        """
        if len(self.host) <= _EXACT_NAME_MAX:
            return self.host
        return "~^" + self.host.replace(".", "[.]") + "$"


def export_host(config: ClusterConfig, target: Path) -> list[Path]:
    """Write the unit into ``target``, and nginx's files if the console has a public HTTPS URL. Return their paths.

    Raises `CommandError` if other users can write to ``target``, or if a unit cannot name the cluster's directory.
    """
    files = {"payments.service": _render_unit(config)}
    sites, console_port, scheme = describe_sites(config)
    if sites:
        files["payments.conf"] = render_site(sites, console_port, scheme)
        files["restart-nginx.conf"] = render("restart-nginx.conf")
    write_export(target, files)
    (target / "payments.service").chmod(0o644)  # Its copy inherits the mode, and `cluster up` looks for that copy.
    return [target / name for name in files]


def describe_sites(config: ClusterConfig) -> tuple[list[Site], int, str]:
    """Return the arguments of `render_site`. There are no sites unless the console has a public HTTPS URL."""
    if not (console := config.console):
        return [], 0, "http"
    return _list_sites(console), split_address(console.servers[0].address)[1], urlsplit(console.url).scheme


def render_site(
    sites: list[Site], console_port: int, scheme: str, *, has_ipv6: bool = True, is_installed: bool = False
) -> bytes:
    """Return nginx's configuration. Unless it ``is_installed``, it begins with how to install it by hand."""
    # The names of nginx's zones are global, and the port distinguishes the clusters on one host.
    prefix = f"payments_{console_port}"
    return render(
        "nginx.conf", sites=sites, prefix=prefix, scheme=scheme, has_ipv6=has_ipv6, is_installed=is_installed
    )


def _render_unit(config: ClusterConfig) -> bytes:
    folder = config.folder
    if not (directory := str(folder.root.resolve())).isprintable() or directory.endswith(("\\", " ")):
        raise CommandError(
            f"systemd cannot use the directory {directory!r}: rename it, and run `cluster export host`"
        )
    # A checkout's script also updates its virtual environment after an upgrade.
    home = os.environ.get("CLUSTER_HOME")
    program = [f"{home}/cluster"] if home else [sys.executable, "-P", "-m", "orchestrator"]
    return render(
        "supervisor.service",
        user=folder.config.stat().st_uid,
        directory=directory.replace("%", "%%"),
        up=command_line(*program, "up", "--foreground", "--file", folder.config_name),
    )


def _list_sites(console: ConsoleConfig) -> list[Site]:
    public = [replica for replica in console.replicas if (replica.audience or console.audience) == "customers"]
    staff = [replica for replica in console.replicas if replica not in public]
    sites = [
        _describe_site("customers", console.public_url, public or console.servers),
        _describe_site("staff", console.staff_public_url, staff),
    ]
    return [site for site in sites if site.url.startswith("https://")]


def _describe_site(name: str, url: str, servers: Iterable[ServerConfig]) -> Site:
    # nginx would also connect from ::1, which `trusted_proxies` may not list.
    upstreams = [server.address.replace("localhost:", "127.0.0.1:") for server in servers]
    parts = urlsplit(url)
    return Site(name, url, parts.hostname or "", parts.port or 443, upstreams)
