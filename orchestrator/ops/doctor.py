"""The checks of `cluster doctor`: the machine, the configuration, and the nodes or their databases."""

import os
import platform
import resource
import shutil
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Literal, NamedTuple

import apsw

from interbank.tls import CertificateError
from nodes.common.errors import ConfigError
from orchestrator.config.cluster_yaml import ClusterConfig, export_hint, load_config
from orchestrator.config.files import leftover_temp_files
from orchestrator.config.paths import ClusterFolder
from orchestrator.config.ports import bind_error
from orchestrator.config.users import read_users, users_with_demo_password
from orchestrator.ops.drift import ORPHAN_ADVICE, check_running_config, orphaned_files
from orchestrator.ops.status import IN_DOUBT_TOO_LONG, describe_nodes, exit_code, is_down, list_warnings, summarize
from orchestrator.output.errors import AUDIT_FAILED
from orchestrator.pki.certificates import RENEWAL_WINDOW, REVOKED, list_certificates
from orchestrator.supervisor import preflight
from orchestrator.supervisor.control import PROGRAM_CHANGED, Nodes, SupervisorTimeout, has_program_changed
from orchestrator.supervisor.lock import LockHeld, file_lock, is_held

DISK_FULL = 16 * 1024**2
"""With fewer bytes free, a node may soon be unable to commit."""
_DISK_LOW = 1024**3
_OPEN_FILES_LOW = 4096
_SQLITE_MIN = (3, 51, 3)


class CheckResult(NamedTuple):
    """The result of one check, with ``advice`` if there is something to do."""

    check: str
    status: Literal["ok", "warn", "fail"]
    detail: str
    advice: str = ""


def run_checks(folder: ClusterFolder) -> Iterator[CheckResult]:
    """Run all checks. If the configuration is invalid, those that need it are skipped."""
    yield from _check_machine(folder)
    try:
        config = load_config(folder.config)
    except ConfigError as error:
        yield from (CheckResult("configuration", "fail", line, "correct it") for line in str(error).splitlines())
        return
    yield CheckResult("configuration", "ok", f"{config.name}: a gateway and {len(config.banks)} banks")
    checks: dict[str, Callable[[ClusterConfig], Iterator[CheckResult]]] = {
        "users": _check_users,
        "certificates": _check_certificates,
        "ports": _check_ports,
        "nodes": _check_cluster,
        "leftovers": _check_leftovers,
    }
    for name, check in checks.items():
        try:
            yield from check(config)
        except (OSError, SupervisorTimeout) as error:  # the other checks still run
            yield CheckResult(name, "fail", str(error))


def _from_message(check: str, status: Literal["warn", "fail"], message: object) -> CheckResult:
    """Split a message of the form ``problem: remedy``."""
    problem, _, remedy = str(message).partition(": ")
    return CheckResult(check, status, problem, remedy)


def _check_machine(folder: ClusterFolder) -> Iterator[CheckResult]:
    yield CheckResult("python", "ok", platform.python_version())
    sqlite = apsw.sqlite_lib_version()
    if tuple(map(int, sqlite.split("."))) < _SQLITE_MIN:
        yield CheckResult("sqlite", "fail", sqlite, "this version can lose commits; install a newer apsw")
    else:
        yield CheckResult("sqlite", "ok", sqlite)
    folders = [path for path in (folder.root, folder.state, folder.logs) if path.exists()]
    for path in folders:
        if not os.access(path, os.W_OK):
            yield CheckResult("disk", "fail", f"{path} is not writable", "make it writable for your user")
    yield from map(_check_disk, {_device(path): path for path in reversed(folders)}.values())
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)  # nodes raise their soft limit to this
    if limit < _OPEN_FILES_LOW:
        yield CheckResult("open files", "warn", f"at most {limit}", "raise it: ulimit -n 16384")
    else:
        yield CheckResult("open files", "ok", f"at most {limit}")


def _device(path: Path) -> int:
    return path.stat().st_dev


def _check_disk(path: Path) -> CheckResult:
    free = shutil.disk_usage(path).free
    detail = f"{free / 1024**3:.1f} GiB free at {path}"
    if free >= _DISK_LOW:
        return CheckResult("disk", "ok", detail)
    advice = "free some space: a node whose disk is full does not serve"
    return CheckResult("disk", "fail" if free < DISK_FULL else "warn", detail, advice)


def _check_users(config: ClusterConfig) -> Iterator[CheckResult]:
    try:
        users = read_users(config)
    except ConfigError as error:
        yield from (CheckResult("users", "fail", line) for line in str(error).splitlines())
        return
    yield CheckResult("users", "ok", f"{len(users)} users")
    if names := users_with_demo_password(config):
        advice = "before real use, replace them with `cluster user hash-password`"
        yield CheckResult("passwords", "warn", f"well-known demo passwords: {', '.join(names)}", advice)


def _check_certificates(config: ClusterConfig) -> Iterator[CheckResult]:
    if not config.folder.has_certificates:
        yield CheckResult("certificates", "ok", "none yet", "`cluster up` creates them")
        return
    try:
        certificates = list_certificates(config)
    except CertificateError as error:
        yield CheckResult("revocations", "fail", str(error), "until this is fixed, no node starts")
        return
    for row in certificates:
        detail = f"{row.name}: {row.problem or f'{row.days_left} days left'}"
        rotate = f"`cluster certs rotate {'--ca' if row.name == 'ca' else row.name}` replaces it"
        if row.problem == REVOKED:
            yield CheckResult("certificates", "warn", detail, rotate)
        elif row.problem or row.days_left < RENEWAL_WINDOW.days:
            yield CheckResult("certificates", "warn", detail, f"{rotate}, or `cluster up` if the cluster is down")
        else:
            yield CheckResult("certificates", "ok", detail)
    for key in sorted(config.folder.certs.rglob("*.key")):
        if key.stat().st_mode & 0o077:
            advice = "`cluster down`, then `cluster up` corrects that"
            yield CheckResult("keys", "fail", f"{key} can be read by other users", advice)


def _check_ports(config: ClusterConfig) -> Iterator[CheckResult]:
    addresses = [address for name, address in config.addresses.items() if name not in config.remote_banks]
    if is_held(config.folder.supervisor_lock):
        yield CheckResult("ports", "ok", "used by this cluster, which is up")
        # Another process may have taken the port of a node that is not running.
        nodes = describe_nodes(config.folder)
        addresses = [node["address"] for node in nodes if node["state"] in ("BACKOFF", "FATAL")]
    for address in addresses:
        if error := bind_error(address):
            yield CheckResult("ports", "fail", error, "free the port, or change it in cluster.yaml")
        else:
            yield CheckResult("ports", "ok", f"{address} is free")


def _check_cluster(config: ClusterConfig) -> Iterator[CheckResult]:
    folder = config.folder
    nodes = describe_nodes(folder)
    if not is_down(nodes):
        yield from _check_nodes(nodes)
        if has_program_changed(folder.control_socket):
            yield _from_message("program", "warn", PROGRAM_CHANGED)
    elif missing := preflight.explain_missing_databases(folder):
        yield _from_message("databases", "fail", missing)
    elif folder.state.exists():
        # If the lock is held, nodes are starting, and must not find their databases in use.
        with suppress(LockHeld), file_lock(folder.state / "up.lock"):
            yield from _check_databases(config)
    for message in check_running_config(config, nodes):
        yield _from_message("configuration", "warn", message)


def _check_nodes(nodes: Nodes) -> Iterator[CheckResult]:
    down = [node for node in nodes if not node["is_ready"]]
    for node in down:
        name = node["name"]
        is_remote = node["state"] == "REMOTE"
        advice = f"{export_hint(name)}, and start it there" if is_remote else f"see `cluster logs {name}`"
        yield CheckResult("nodes", "fail", f"{name} does not serve: {node['reason'] or node['state']}", advice)
    yield from (CheckResult("nodes", "fail", warning) for warning in list_warnings(nodes))
    code = exit_code(nodes)
    if code & AUDIT_FAILED:
        yield CheckResult("money", "fail", summarize(nodes), "`cluster audit` lists the discrepancies")
    if code & IN_DOUBT_TOO_LONG:
        yield CheckResult("in doubt", "fail", summarize(nodes), "`cluster indoubt ls` lists the payments")
    if not down:
        yield CheckResult("nodes", "ok", f"all {len(nodes)} serve")


def _check_databases(config: ClusterConfig) -> Iterator[CheckResult]:
    """Report whatever would keep a stopped cluster from starting with its databases."""
    for error in preflight.check_local_databases(config):
        yield _from_message("databases", "fail", error)
    for message in preflight.check_removed_banks(config):
        yield _from_message("configuration", "fail", message)
    for node in preflight.nodes_with_lost_database(config):
        advice = f"put its newest copy back, or rebuild it with `cluster recover {node} --reason WHY`"
        yield CheckResult("databases", "fail", f"{config.folder.database(node)} is missing", advice)


def _check_leftovers(config: ClusterConfig) -> Iterator[CheckResult]:
    """Report the files that a crash or a removed bank has left behind."""
    folder = config.folder
    leftovers = {
        **dict.fromkeys(leftover_temp_files(folder.certs, folder.state), "it is incomplete: delete it"),
        **dict.fromkeys(
            leftover_temp_files(folder.root / "backups"),
            "it is an incomplete backup that contains keys: delete it, unless a backup is running",
        ),
        **dict.fromkeys(orphaned_files(config), f"it matches no bank in cluster.yaml: {ORPHAN_ADVICE}"),
    }
    if folder.control_socket.exists() and not is_held(folder.supervisor_lock):
        leftovers[folder.control_socket] = "it belongs to a supervisor that was killed: `cluster up` replaces it"
    yield from (CheckResult("leftovers", "warn", str(path), advice) for path, advice in leftovers.items())
    if not leftovers:
        yield CheckResult("leftovers", "ok", "none")
