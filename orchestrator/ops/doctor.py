"""The checks of `cluster doctor`: each says what it found and what to do about it."""

import os
import resource
import shutil
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from nodes.common.errors import ConfigError
from orchestrator.config.cluster_yaml import ClusterConfig, export_hint, load_config
from orchestrator.config.files import leftover_temp_files
from orchestrator.config.paths import ClusterFolder
from orchestrator.config.users import read_users
from orchestrator.ops.drift import find_drift, find_new_settings, find_stray_files
from orchestrator.ops.status import IN_DOUBT_TOO_LONG, exit_code, is_down, list_warnings, summarise
from orchestrator.output.errors import AUDIT_FAILED
from orchestrator.supervisor.control import PROGRAM_CHANGED, Nodes, SupervisorTimeout, has_program_changed

_DISK_FREE_LOW = 1024**3
DISK_FULL = 16 * 1024**2
"""With fewer bytes free, nodes may soon be unable to write, and then they do not serve."""
_DESCRIPTORS_LOW = 4096
_SQLITE_MIN = (3, 51, 3)


class Finding(NamedTuple):
    """The result of a check. ``verdict`` is ok, warn or fail; ``advice`` says what to do, if anything."""

    check: str
    verdict: str
    found: str
    advice: str = ""


def examine(folder: ClusterFolder) -> Iterator[Finding]:
    """Run all checks; without a valid configuration, those that need one are skipped."""
    yield Finding("python", "ok", ".".join(map(str, sys.version_info[:3])))
    yield _check_sqlite()
    yield from _check_disks(folder)
    yield _check_descriptors()
    try:
        config = load_config(folder.config)
    except ConfigError as error:
        for line in str(error).splitlines():
            yield Finding("configuration", "fail", line, "correct cluster.yaml")
        return
    yield Finding("configuration", "ok", f"{config.name}: a gateway and {len(config.banks)} banks")
    checks = {
        "users": _check_users(config),
        "certificates": _check_certificates(config),
        "ports": _check_ports(config),
        "nodes": _check_running(config),
        "leftovers": _check_leftovers(config),
    }
    for name, findings in checks.items():
        # An error in one check becomes a finding and must not prevent the others.
        try:
            yield from findings
        except (OSError, SupervisorTimeout) as error:
            yield Finding(name, "fail", str(error))


def _check_sqlite() -> Finding:
    import apsw

    found = apsw.sqlite_lib_version()
    if tuple(map(int, found.split("."))) < _SQLITE_MIN:
        return Finding("sqlite", "fail", found, "can lose commits; install a newer apsw")
    return Finding("sqlite", "ok", found)


def _check_disks(folder: ClusterFolder) -> Iterator[Finding]:
    """Check each disk that the cluster writes to, since its folders may be on several."""
    written = [path for path in (folder.root, folder.state, folder.logs) if path.exists()]
    for path in written:
        if not os.access(path, os.W_OK):
            yield Finding("disk", "fail", f"{path} is not writable", "make it writable for your user")
    yield from map(_check_disk, {_find_device(path): path for path in reversed(written)}.values())


def _find_device(path: Path) -> int:
    return path.stat().st_dev


def _check_disk(path: Path) -> Finding:
    free = shutil.disk_usage(path).free
    found = f"{free / 1024**3:.1f} GiB free at {path}"
    if free < _DISK_FREE_LOW:
        verdict = "fail" if free < DISK_FULL else "warn"
        return Finding("disk", verdict, found, "free some space: a node whose disk is full does not serve")
    return Finding("disk", "ok", found)


def _check_descriptors() -> Finding:
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)  # nodes raise their own limit as far as this allows
    if limit < _DESCRIPTORS_LOW:
        return Finding("open files", "warn", f"at most {limit}", "raise it: ulimit -n 16384")
    return Finding("open files", "ok", f"at most {limit}")


def _check_users(config: ClusterConfig) -> Iterator[Finding]:
    from orchestrator.config.users import users_with_demo_password

    try:
        users = read_users(config)
    except ConfigError as error:
        for line in str(error).splitlines():
            yield Finding("users", "fail", line)
        return
    yield Finding("users", "ok", f"{len(users)} users")
    known = users_with_demo_password(config)
    if known:
        advice = "fine for trying out; for real use, make new hashes with `cluster user hash-password`"
        yield Finding("passwords", "warn", f"well-known demo passwords: {', '.join(known)}", advice)


def _check_certificates(config: ClusterConfig) -> Iterator[Finding]:
    from interbank.tls import CertificateError
    from orchestrator.pki.certificates import RENEWAL_WINDOW, REVOKED, list_certificates

    if not config.folder.has_certificates:
        yield Finding("certificates", "ok", "none yet", "`cluster up` creates them")
        return
    try:
        listed = list_certificates(config)
    except CertificateError as error:
        yield Finding("revocations", "fail", str(error), "until this is fixed, no node starts")
        return
    for row in listed:
        found = f"{row.name}: {row.problem or f'{row.days_left} days left'}"
        rotate = f"`cluster certs rotate {'--ca' if row.name == 'ca' else row.name}`"
        if row.problem == REVOKED:
            yield Finding("certificates", "warn", found, f"{rotate} issues a successor")
        elif row.problem or row.days_left < RENEWAL_WINDOW.days:
            advice = f"{rotate} replaces it, or `cluster up` if the cluster is down"
            yield Finding("certificates", "warn", found, advice)
        else:
            yield Finding("certificates", "ok", found)
    for key in sorted(config.folder.certs.rglob("*.key")):
        if key.stat().st_mode & 0o077:
            yield Finding(
                "keys", "fail", f"{key} can be read by others", "`cluster down`, then `cluster up` corrects that"
            )


def _check_ports(config: ClusterConfig) -> Iterator[Finding]:
    from orchestrator.config.ports import bind_error
    from orchestrator.ops.cluster_state import describe_nodes
    from orchestrator.supervisor.lock import is_held

    addresses = [address for name, address in config.addresses.items() if name not in config.remote_banks]
    if is_held(config.folder.supervisor_lock):
        yield Finding("ports", "ok", "used by this cluster, which is up")
        # A node without a process holds no port, so another process may have taken it.
        addresses = [
            node["address"] for node in describe_nodes(config.folder) if node["state"] in ("BACKOFF", "FATAL")
        ]
    for address in addresses:
        trouble = bind_error(address)
        if trouble:
            yield Finding("ports", "fail", trouble, "free the port, or change it in cluster.yaml")
        else:
            yield Finding("ports", "ok", f"{address} is free")


def _check_running(config: ClusterConfig) -> Iterator[Finding]:
    from orchestrator.ops.cluster_state import describe_nodes
    from orchestrator.supervisor.lock import LockHeld, file_lock
    from orchestrator.supervisor.preflight import explain_missing_databases

    folder = config.folder
    nodes = describe_nodes(folder)
    if not is_down(nodes):
        yield from _check_nodes(nodes)
        if has_program_changed(folder.control_socket):
            yield Finding("program", "warn", *PROGRAM_CHANGED.split(": ", 1))
    elif gone := explain_missing_databases(folder):
        yield Finding("books", "fail", *gone.split(": ", 1))
    elif folder.state.exists():
        # If the lock is taken, nodes are being started, and these must not find their files in use.
        with suppress(LockHeld), file_lock(folder.state / "up.lock"):
            yield from _check_books(config)
    for line in [*find_drift(config, nodes), *find_new_settings(config)]:
        yield Finding("configuration", "warn", *line.split(": ", 1))


def _check_nodes(nodes: Nodes) -> Iterator[Finding]:
    down = [node for node in nodes if not node["is_ready"]]
    for node in down:
        found = f"{node['name']} does not serve: {node['reason'] or node['state']}"
        advice = f"`cluster logs {node['name']}` and `cluster events` say more"
        if node["state"] == "REMOTE":
            advice = f"{export_hint(node['name'])}, and start it there"
        yield Finding("nodes", "fail", found, advice)
    for warning in list_warnings(nodes):
        yield Finding("nodes", "fail", warning)
    code = exit_code(nodes)
    if code & AUDIT_FAILED:
        yield Finding("money", "fail", summarise(nodes), "`cluster audit` names what is wrong")
    if code & IN_DOUBT_TOO_LONG:
        yield Finding("in doubt", "fail", summarise(nodes), "`cluster indoubt ls` lists the payments")
    if not down:
        yield Finding("nodes", "ok", f"all {len(nodes)} serve")


def _check_books(config: ClusterConfig) -> Iterator[Finding]:
    """Look for whatever keeps a stopped cluster from continuing with its books."""
    from orchestrator.supervisor.preflight import (
        check_local_databases,
        check_removed_banks,
        nodes_with_lost_database,
    )

    for error in check_local_databases(config):
        yield Finding("books", "fail", *str(error).split(": ", 1))
    for line in check_removed_banks(config):
        yield Finding("configuration", "fail", *line.split(": ", 1))
    for node in nodes_with_lost_database(config):
        advice = f"put its newest copy back, or rebuild it with `cluster recover {node} --reason WHY`"
        yield Finding("books", "fail", f"{config.folder.database(node)} is missing", advice)


def _check_leftovers(config: ClusterConfig) -> Iterator[Finding]:
    """Look for files left behind by a crash or by a removed bank."""
    from orchestrator.supervisor.lock import is_held

    folder = config.folder
    found = [
        *((path, "it is incomplete: delete it") for path in leftover_temp_files(folder.certs, folder.state)),
        *(
            (path, "it is an incomplete backup with keys in it: delete it, unless a backup is running")
            for path in leftover_temp_files(folder.root / "backups")
        ),
        *(
            (
                path,
                "it matches no bank in cluster.yaml: add the bank again, or move the file away if it never paid",
            )
            for path in find_stray_files(config)
        ),
    ]
    if folder.control_socket.exists() and not is_held(folder.supervisor_lock):
        found.append(
            (folder.control_socket, "it is left from a supervisor that was killed: `cluster up` replaces it")
        )
    for path, advice in found:
        yield Finding("leftovers", "warn", str(path), advice)
    if not found:
        yield Finding("leftovers", "ok", "none")
