"""Decides what `cluster install` still has to do. The decision is a function of the facts, and does no IO."""

import re
from collections.abc import Iterator
from enum import Enum, StrEnum, auto
from pathlib import PurePosixPath
from typing import NamedTuple

from msgspec import Struct

from nodes.common.errors import CommandError
from orchestrator.deploy.host import Site
from orchestrator.install.layout import DIRECTORY, USER

_HOST = re.compile(r"[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?")
_UPSTREAM = re.compile(r"([A-Za-z0-9][A-Za-z0-9.-]*|\[[0-9A-Fa-f:]+\]):[0-9]{1,5}")
_SYSTEM_DIRECTORY = re.compile(r"s?bin|boot|dev|etc|home|lib.*|nix|opt|proc|root|run|snap|sys|tmp|usr|var")


class Mode(StrEnum):
    """What the administrator has asked for."""

    NEW = auto()
    KEYS = auto()
    FROM = auto()
    PLAIN = auto()


class Stage(StrEnum):
    """What the cluster's directory contains."""

    EMPTY = auto()
    REMAINS = auto()
    """A cluster's data, without its cluster.yaml."""
    RECOVERING = auto()
    """The beginning of a recovery by `cluster install --keys`."""
    RECOVERED = auto()
    """The result of such a recovery, which has never been started."""
    EXISTS = auto()


class Step(Enum):
    """The things that `cluster install` can do. Each can be repeated, and its value announces it."""

    STORAGE = "Connecting to the storage"
    DIRECTORIES = "Preparing the directories"
    CERTIFICATE = "Obtaining the certificate"
    CREATE = "Creating the cluster"
    MAIL = "Setting up mail"
    RECOVER = "Recovering"
    MOVE = "Moving the installation"
    SITE = "Configuring nginx"
    START = "Starting the service"
    AUDIT = "Auditing"
    BACKUP = "Taking a backup"
    SHIP = "Shipping off site"


class Request(Struct, frozen=True, kw_only=True):
    """The options that affect the plan."""

    mode: Mode
    yes: bool = False
    is_upgrade: bool = False
    """Whether the package runs the command. The service can edit cluster.yaml, so no new name is published."""
    needs_second_disk: bool = True
    can_accept_loss: bool = True
    """Whether there is a terminal on which to confirm a recovery, or the loss has been accepted in advance."""

    @property
    def repairs(self) -> bool:
        """Whether to examine the disks and the mail login of an existing cluster.

        Somebody must read the plan, because the service names the directories that it is given. An upgrade
        therefore never does this, and so it cannot hang on a disk either.
        """
        return self.mode is Mode.PLAIN and not self.yes


class Publication(Struct, frozen=True):
    """The arguments of `orchestrator.deploy.host.render_site`."""

    sites: list[Site] = []
    console_port: int = 0
    scheme: str = "http"

    @property
    def hosts(self) -> list[str]:
        """The public host names. The first also names the certificate."""
        return list(dict.fromkeys(site.host for site in self.sites))

    @property
    def addresses(self) -> list[tuple[str, str, int]]:
        """The audience, the host name and the port of each site."""
        return [(site.name, site.host, site.port) for site in self.sites]

    @property
    def is_valid(self) -> bool:
        """Whether no value could add a directive to nginx's configuration, or an option to certbot."""
        return self.scheme in ("http", "https") and all(
            site.name in ("customers", "staff")
            and _HOST.fullmatch(site.host)
            and 0 < site.port < 2**16
            and re.fullmatch(rf"https://{re.escape(site.host)}(:[0-9]+)?/?", site.url, re.IGNORECASE | re.ASCII)
            and all(map(_UPSTREAM.fullmatch, site.upstreams))
            for site in self.sites
        )


class Cluster(Struct, frozen=True, kw_only=True):
    """What the service's user reports about the cluster, or about the one that it is about to create or recover.

    An intruder in the service can forge all of this.
    """

    stage: Stage
    name: str = ""
    publication: Publication = Publication()
    ports: list[int] = []
    """The ports on which the cluster's own processes listen."""
    disks: list[str] = []
    """The directories of the commit log and the backups, unless they are inside the cluster's directory."""
    closed: list[str] = []
    """The directories that the service needs, but cannot use yet."""
    storage: str = ""
    """The value of ``backups.offsite``, if it names a repository."""
    mail_server: str = ""
    differences: list[str] = []
    """The options that contradict the existing cluster."""
    has_run: bool = False
    knows_storage: bool = False
    lacks_mail_password: bool = False
    """Whether there is no password, or one that the mail server refuses."""
    has_backup: bool = False
    has_shipped: bool = False
    is_recovery_unfinished: bool = False
    is_download_outdated: bool = False
    """Whether the machine that was thought lost has shipped again since the recovery began."""
    silence_s: float | None = None
    """How long ago the lost machine last shipped, if the repository was asked."""


class Host(Struct, frozen=True, kw_only=True):
    """What root has observed."""

    is_serving: bool = False
    """Whether the unit is enabled and active, and all local processes serve."""
    has_unpackaged_unit: bool = False
    is_moved: bool = False
    """Whether the directory of ``--from`` is already the package's."""
    is_occupied: bool = False
    """Whether the package's directory contains anything."""
    has_certificate: bool = False
    has_site: bool = False
    published: list[tuple[str, str, int]] = []
    """The `Publication.addresses` in the installed site, which only root can write."""
    nginx_error: str = ""
    unresolved: list[str] = []
    taken: dict[int, str] = {}
    """Why a port is not available. The ports that nginx holds for itself are left out."""
    unmounted: list[str] = []
    used: list[str] = []
    """The `Cluster.disks` that already contain files. For an existing cluster, only closed ones are examined."""


class Plan(NamedTuple):
    """The steps in their order. ``error`` is reported after them, because payments must not wait for it."""

    steps: list[Step]
    error: str = ""


def decide(request: Request, cluster: Cluster, host: Host) -> Plan:
    """Return the steps that are still needed. Raises `CommandError` if none of them may be taken."""
    if refusal := next(_list_refusals(request, cluster, host), ""):
        raise CommandError(refusal)
    mode = request.mode
    creates = mode is Mode.NEW and cluster.stage is Stage.EMPTY
    recovers = mode is Mode.KEYS and (
        cluster.stage in (Stage.EMPTY, Stage.RECOVERING)
        or (cluster.stage is Stage.RECOVERED and cluster.is_download_outdated)
    )
    finishes = mode is Mode.KEYS and (recovers or cluster.is_recovery_unfinished)
    moves = mode is Mode.FROM and (host.has_unpackaged_unit or not host.is_moved)
    # An upgrade must neither ask questions nor depend on the storage.
    sets_up = mode is Mode.NEW or (mode is Mode.PLAIN and not (request.yes and cluster.has_run))
    keeps_site = keeps_installed_site(request, cluster, host)
    error = "" if keeps_site else next(_list_publishing_problems(cluster.publication, host), "")
    problems = [error] if error and (moves or not cluster.has_run) else []
    problems += _list_disk_problems(request, cluster, host) if creates or recovers else ()
    if not (cluster.has_run or host.is_serving):
        problems += (_advise_port(host.taken[port]) for port in cluster.ports if port in host.taken)
    if recovers and not request.can_accept_loss:
        problems.append(
            "a lost machine takes its last payments with it, and there is no terminal on which to confirm that:"
            " pass --accept-loss"
        )
    if problems:
        raise CommandError(problems[0])
    publishes = bool(cluster.publication.sites) and not (error or keeps_site)
    disk_error = next(_list_disk_problems(request, cluster, host), "") if request.repairs else ""
    prepares = cluster.closed and (creates or recovers or (request.repairs and not disk_error))
    backs_up = finishes or (sets_up and not disk_error and (prepares or not cluster.has_backup))
    needed = {
        # A new cluster comes after the storage and the certificate, so that a mistyped name can still be changed.
        Step.STORAGE: sets_up and cluster.storage and not cluster.knows_storage,
        Step.DIRECTORIES: prepares,
        Step.RECOVER: recovers,
        Step.CERTIFICATE: publishes and not host.has_certificate,
        Step.CREATE: creates,
        Step.MAIL: sets_up and cluster.lacks_mail_password,
        Step.SITE: publishes and not (host.has_site and host.has_certificate),
        Step.MOVE: moves,
        Step.START: creates or recovers or moves or not host.is_serving,
        Step.AUDIT: finishes,
        Step.BACKUP: backs_up,
        Step.SHIP: cluster.storage and (backs_up or (sets_up and not (disk_error or cluster.has_shipped))),
    }
    steps = [step for step, is_needed in needed.items() if is_needed]
    if cluster.has_run:  # A cluster that is in service starts even if certbot or nginx fails.
        steps.sort(key=lambda step: step not in (Step.MOVE, Step.START))
    return Plan(steps, error or disk_error)


def keeps_installed_site(request: Request, cluster: Cluster, host: Host) -> bool:
    """Return whether nginx and certbot are left alone, because no administrator has asked for other names."""
    return request.is_upgrade and cluster.publication.addresses != host.published


def _list_refusals(request: Request, cluster: Cluster, host: Host) -> Iterator[str]:
    mode, stage = request.mode, cluster.stage
    if mode is Mode.FROM:
        if stage is not Stage.EXISTS:
            yield "--from needs the directory that contains the installation's cluster.yaml"
        if host.is_occupied and not host.is_moved:
            yield f"{DIRECTORY} already exists, and is never overwritten: move it away, and repeat this command"
    elif host.has_unpackaged_unit:
        yield (
            "this server has an installation that does not use the package: move it with `sudo cluster install"
            " --from DIR`, where DIR contains its cluster.yaml"
        )
    if stage is Stage.REMAINS:
        yield (
            f"{DIRECTORY} contains a cluster's data, but no cluster.yaml: put that file back from a backup, or"
            " move the directory away"
        )
    if stage in (Stage.RECOVERING, Stage.RECOVERED) and mode is not Mode.KEYS:
        yield f"the recovery in {DIRECTORY} is not finished: repeat `sudo cluster install --keys FILE`"
    if stage is Stage.EMPTY and mode is Mode.PLAIN:
        yield (
            "this server has no cluster yet: pass --name and the other options of a new installation, or --keys"
            " FILE to bring back a lost machine. `cluster install --help` lists the options"
        )
    if cluster.differences and mode is Mode.KEYS:
        yield f"these keys belong to another cluster than the one in {DIRECTORY}, which is never overwritten"
    if cluster.differences:
        restart = "`sudo cluster restart`. For a public URL or a disk, then also run " if cluster.has_run else ""
        yield (
            f"the cluster in {DIRECTORY} is never overwritten, and differs in {', '.join(cluster.differences)}:"
            f" to change a setting, edit its cluster.yaml, and run {restart}`sudo cluster install` without options"
        )


def _list_publishing_problems(publication: Publication, host: Host) -> Iterator[str]:
    if not publication.is_valid:
        yield "nginx cannot publish the console: use public URLs with plain host names, such as pay.example.org"
    if not publication.sites or (host.has_certificate and host.has_site):
        return
    for name in () if host.has_certificate else host.unresolved:
        yield f"the host name {name} does not resolve: point it at this server in the DNS, and repeat this command"
    for port in sorted({80, *(site.port for site in publication.sites)} & host.taken.keys()):
        yield _advise_port(host.taken[port])
    if host.nginx_error:
        yield host.nginx_error


def _advise_port(cause: str) -> str:
    return f"{cause}: stop that program, and repeat this command"


def _list_disk_problems(request: Request, cluster: Cluster, host: Host) -> Iterator[str]:
    for path in host.unmounted if request.needs_second_disk else ():
        yield (
            f"{path} is not on a second disk: mount that disk, and repeat this command. To do without a second"
            " disk, add --no-second-disk"
        )
    for path in host.used if request.mode is Mode.NEW else ():
        yield (
            f"{path} is not empty, and may belong to a lost cluster: bring that cluster back with --keys FILE, or"
            " choose another directory"
        )
    for path in host.used if request.repairs else ():
        yield f"{path} contains files that the user {USER} cannot use: move them away, and repeat this command"
    for path in cluster.closed:
        if not may_hand_over(path):
            yield (
                f"the user {USER} cannot use {path}, and this command gives it no directory of the system: choose"
                " one below /mnt or /srv, or give it to that user yourself"
            )


def may_hand_over(path: str) -> bool:
    """Return whether root may give a directory to the service, whose backups could otherwise name /etc."""
    parts = PurePosixPath(path).parts
    is_plain = path.isprintable() and not any(part.startswith(".") for part in parts)
    return is_plain and len(parts) > 2 and parts[0] == "/" and not _SYSTEM_DIRECTORY.fullmatch(parts[1])
