"""Publishes the console: the certificate from certbot, and the site and the connection limits of nginx."""

import re
import socket
import subprocess
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

import psutil
from cryptography import x509

from nodes.common.errors import CommandError
from nodes.common.files import atomic_write
from nodes.common.platform import listening_pid
from nodes.common.waiting import Deadline, poll
from orchestrator.deploy.host import render_site
from orchestrator.install.layout import SITE
from orchestrator.install.plan import Publication
from orchestrator.supervisor.unit import systemctl

_MAIN = Path("/etc/nginx/nginx.conf")
_CERTIFICATES = Path("/etc/letsencrypt/live")
_PREVIOUS = SITE.with_suffix(".previous")
_PENDING = SITE.with_suffix(".pending")
"""A file that exists from the first change until nginx has loaded the changes."""
_CONNECTIONS, _FILES = 8192, 16384
"""With Debian's limits, the connections that the site allows to one address would be all that nginx has."""
_RELOAD_TIMEOUT_S = 30
_HEADER = "# `cluster install` and every upgrade rewrite this file. The version before is kept as {}.\n"
_ADDRESS = re.compile(r"^upstream \w+_(\w+) \{.*?listen (\d+) ssl;.*?server_name (\S+);", re.MULTILINE | re.DOTALL)
_CERTBOT = "certbot certonly --nginx --non-interactive --agree-tos --register-unsafely-without-email"


def run(*command: str) -> str:
    """Run a program of the host, and return what it has printed if it fails, or else an empty string."""
    result = subprocess.run(  # noqa: S603
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False
    )
    output = result.stdout.decode(errors="replace").strip()
    return (output or f"exit code {result.returncode}") if result.returncode else ""


def resolves(host: str) -> bool:
    """Return whether a host name has an address. Behind NAT, it need not be one of this machine."""
    with suppress(OSError, UnicodeError):
        return bool(socket.getaddrinfo(host, None))
    return False


def holds_port(port: int) -> bool:
    """Return whether the host's own nginx listens on a port."""
    with suppress(psutil.Error):
        return (pid := listening_pid(port)) is not None and psutil.Process(pid).name() == "nginx" and _is_active()
    return False


def has_certificate(hosts: list[str]) -> bool:
    """Return whether the certificate that the site uses is valid for all of these names."""
    with suppress(FileNotFoundError, ValueError, x509.ExtensionNotFound):
        certificate = x509.load_pem_x509_certificate((_CERTIFICATES / hosts[0] / "fullchain.pem").read_bytes())
        extension = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
        names = set(extension.value.get_values_for_type(x509.DNSName))
        is_covered = all({host, f"*.{host.partition('.')[2]}"} & names for host in hosts)
        return is_covered and certificate.not_valid_after_utc > datetime.now(UTC)
    return False


def has_site(publication: Publication) -> bool:
    """Return whether nginx runs with the current site and enough connections."""
    if _PENDING.exists() or not SITE.exists() or SITE.read_bytes() != _render(publication):
        return False
    return raise_limits(text := _MAIN.read_text()) == text and _is_active()


def list_published() -> list[tuple[str, str, int]]:
    """Return the `Publication.addresses` in the installed site."""
    text = SITE.read_text(errors="replace") if SITE.exists() else ""
    found = _ADDRESS.findall(text)
    # A long host is written as a pattern (`Site.server_name`).
    return [(audience, name.strip("~^$").replace("[.]", "."), int(port)) for audience, port, name in found]


def explain_broken() -> str:
    """Return why nginx rejects its configuration, unless the site may be the cause, which is then replaced."""
    if SITE.exists() or not (output := run("nginx", "-t", "-q")):
        return ""
    advice = "" if _has_ipv6() else " This server has no IPv6, so delete each line with `listen [::]`."
    return (
        f"nginx rejects its configuration in /etc/nginx: correct it, and repeat this command.{advice}\n\n{output}"
    )


def obtain_certificate(hosts: list[str]) -> None:
    """Have certbot obtain the certificate, and renew it from now on. Raises `CommandError`."""
    if SITE.exists() and run("nginx", "-t", "-q"):  # certbot needs nginx, which rejects a lost certificate.
        SITE.replace(_PREVIOUS)
    _load()
    options = ["--cert-name", hosts[0], "--domains", ",".join(hosts), "--deploy-hook", "systemctl reload nginx"]
    if output := run(*_CERTBOT.split(), *options):
        raise CommandError(
            f"certbot has obtained no certificate for {' and '.join(hosts)}: check that the DNS leads to this"
            f" server and that the firewall admits port 80, and repeat this command.\n\n{output}"
        )


def install_site(publication: Publication) -> None:
    """Write and load the site. If nginx rejects it, put the previous files back, and raise `CommandError`."""
    files = {SITE: _render(publication), _MAIN.resolve(): raise_limits(_MAIN.read_text()).encode()}
    previous = {path: path.read_bytes() if path.exists() else None for path in files}
    changed = [path for path in files if files[path] != previous[path]]
    _PENDING.touch()
    if SITE in changed and (site := previous[SITE]):
        atomic_write(_PREVIOUS, site, mode=0o644)
    for path in changed:
        atomic_write(path, files[path], mode=0o644)
    if output := run("nginx", "-t", "-q"):
        for path in changed:
            if (content := previous[path]) is None:
                path.unlink()
            else:
                atomic_write(path, content, mode=0o644)
        raise CommandError(
            "nginx rejects the new site, so it keeps its previous configuration: correct the cause, and repeat"
            f" this command.\n\n{output}"
        )
    _load()
    _PENDING.unlink()


def raise_limits(text: str) -> str:
    """Return the text of nginx.conf with limits that are high enough. Higher limits stay as they are."""
    for name, minimum, addition in (
        ("worker_connections", _CONNECTIONS, "\\g<0>\n\t{};"),
        ("worker_rlimit_nofile", _FILES, "{};\n\\g<0>"),
    ):
        if not (match := re.search(rf"^[^#\n]*\b{name}\s+([0-9]+)", text, re.MULTILINE)):
            text = re.sub(r"(?m)^[ \t]*events\s*\{", addition.format(f"{name} {minimum}"), text, count=1)
        elif int(match[1]) < minimum:
            text = f"{text[: match.start(1)]}{minimum}{text[match.end(1) :]}"
    return text


def _render(publication: Publication) -> bytes:
    assert publication.is_valid
    site = render_site(
        publication.sites, publication.console_port, publication.scheme, has_ipv6=_has_ipv6(), is_installed=True
    )
    return _HEADER.format(_PREVIOUS.name).encode() + site


def _has_ipv6() -> bool:
    with suppress(OSError), socket.socket(socket.AF_INET6) as listener:
        listener.bind(("::", 0))
        return True
    return False


def _is_active() -> bool:
    return not run("systemctl", "is-active", "nginx")


def _load() -> None:
    """Start or reload nginx, and wait until new connections get the new configuration."""
    previous = _list_workers()
    if output := run("systemctl", "enable", "nginx") or run("systemctl", "reload-or-restart", "nginx"):
        raise CommandError(f"nginx does not start: `journalctl -u nginx` shows why.\n\n{output}")
    # A reload only sends a signal. If nginx cannot apply the configuration, its previous workers carry on.
    if not poll(lambda: not any(map(_is_listening, previous)), deadline=Deadline(_RELOAD_TIMEOUT_S)):
        raise CommandError(
            "nginx still uses its previous configuration: correct the cause that /var/log/nginx/error.log shows,"
            " and repeat this command"
        )


def _list_workers() -> list[psutil.Process]:
    master = int(systemctl("show", "--property=MainPID", "--value", "nginx").stdout.strip() or 0)
    with suppress(psutil.NoSuchProcess):
        return psutil.Process(master).children() if master else []
    return []


def _is_listening(worker: psutil.Process) -> bool:
    with suppress(psutil.NoSuchProcess):
        return any(each.status == psutil.CONN_LISTEN for each in worker.net_connections("tcp"))
    return False
