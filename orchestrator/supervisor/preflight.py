"""Preflight checks: what must be true of a stopped cluster's files and databases before any node starts.

A new gateway opens the accounts of users.json with their opening balances. So a lost state folder or
a renamed bank would create money, and must stop `cluster up`. `cluster doctor` runs the same checks.
"""

import os
import stat
from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext, suppress
from itertools import chain
from pathlib import Path

from interbank.names import is_bank_name
from nodes.storage import database_at
from nodes.storage.interface import Database, DatabaseError, SchemaVersionError
from orchestrator.config.cluster_yaml import SUPERVISED, ClusterConfig
from orchestrator.config.files import atomic_write, chmod_own, is_folder_exposed
from orchestrator.config.paths import API, has_content
from orchestrator.output.errors import CommandError
from orchestrator.proxy.addresses import GATEWAY
from orchestrator.supervisor import postgres

_OWNER = "owner"
"""The file in a commit log's folder that has the path of the cluster's folder."""


def require_databases(config: ClusterConfig) -> None:
    """Raise `CommandError` if all databases are lost, one is not where cluster.yaml says, or a restore broke off.

    Call this before anything is created, so that a missing state folder can be moved back.
    """
    if config.folder.increment(GATEWAY).exists():
        raise CommandError(
            f"{config.folder.root} is an incremental backup, which has no databases of its own: create a folder"
            f" with `cluster init`, and run `cluster restore {config.folder.root}` there"
        )
    if explanation := explain_missing_databases(config):
        raise CommandError(explanation)


def explain_missing_databases(config: ClusterConfig) -> str:
    """Return the message of `require_databases`; empty if there are databases, or there never was a payment."""
    folder = config.folder
    if folder.restoring.exists():
        return (
            f"a restore was interrupted, so the databases in {folder.state} may be inconsistent:"
            " run `cluster restore` again"
        )
    if misplaced := next(chain(_check_stores(config), _check_commit_logs(config)), ""):
        return misplaced
    has_any = any(path.stem == GATEWAY or is_bank_name(path.stem) for path in folder.state.glob("*.db"))
    transactions = next((path for path in folder.transaction_logs() if path.stat().st_size), None)
    servers = [node for node in _local_nodes(config) if config.nodes[node].database not in ("", SUPERVISED)]
    if has_any or not transactions or folder.postgres_data.exists():
        return ""
    try:
        if any(database_at(config.database(node)).exists() for node in servers):
            return ""
    except DatabaseError:
        return ""  # `require_usable_databases` reports it.
    place, remedy = (" or PostgreSQL", "correct the URLs") if servers else ("", "put the folder back")
    return (
        f"there are no databases in {folder.state}{place}, although {transactions} has payments: {remedy},"
        " `cluster restore` a backup, or, if banks run elsewhere, rebuild the gateway's database from theirs with"
        " `cluster recover gateway --reason WHY`; to start again with the balances in users.json, first run"
        " `cluster down --wipe`"
    )


def _check_stores(config: ClusterConfig) -> Iterator[str]:
    """Yield an error for each node whose data is in one kind of store, while cluster.yaml names the other."""
    for node in _local_stores(config):
        file, marker = config.folder.database(node), config.folder.database_marker(node)
        if config.stores[node].database and file.exists():
            yield (
                f"cluster.yaml gives {node} a PostgreSQL database, but {file} has its data: move that with"
                f" `cluster migrate {node} --to URL`, or, if it is only a copy, move the file away"
            )
        elif not config.stores[node].database and not file.exists() and marker.exists():
            yield (
                f"cluster.yaml gives {node} no `database`, but its data is in {marker.read_text().strip()}: name"
                f" that one again, or `cluster restore` a backup; to start with an empty file, delete {marker}"
            )


def _check_commit_logs(config: ClusterConfig) -> Iterator[str]:
    """Yield an error for each commit log that belongs to another folder, such as the original of a backup."""
    for log in _outside_commit_logs(config):
        if (owner := _read_owner(log)) not in (None, config.folder.root.resolve()):
            yield (
                f"the commit log in {log} belongs to the cluster in {owner}: give this cluster another"
                f" `gateway.commit_log` in {config.folder.config}; if this cluster has replaced that one, delete"
                f" {log / _OWNER} instead"
            )


def own_commit_logs(config: ClusterConfig) -> list[Path]:
    """Return the folders of the commit logs that are inside the cluster's folder, or that `up` has claimed."""
    outside, root = _outside_commit_logs(config), config.folder.root.resolve()
    logs = (location.folder for location in config.commit_logs())
    return [log for log in logs if log not in outside or _read_owner(log) == root]


def _outside_commit_logs(config: ClusterConfig) -> list[Path]:
    """Return the commit logs that a copy of the cluster's folder would share with the original."""
    root = config.folder.root.resolve()
    return [log.folder for log in config.commit_logs() if not log.folder.resolve().is_relative_to(root)]


def _read_owner(log: Path) -> Path | None:
    with suppress(OSError):
        return Path(os.fsdecode((log / _OWNER).read_bytes()).removesuffix("\n"))
    return None


def record_stores(config: ClusterConfig) -> None:
    """Note which nodes start on PostgreSQL, so that none falls back to an empty SQLite file later.

    This also claims the commit logs, so that no copy of the cluster's folder writes or deletes them.
    """
    for log in _outside_commit_logs(config):
        with suppress(OSError):  # The gateway serves without its log, and reports why it cannot write it.
            log.mkdir(mode=0o700, parents=True, exist_ok=True)
            atomic_write(log / _OWNER, os.fsencode(config.folder.root.resolve()) + b"\n")
    for node in _local_stores(config):
        if config.stores[node].database:
            atomic_write(config.folder.database_marker(node), f"{config.database(node)}\n".encode())
        else:
            config.folder.database_marker(node).unlink(missing_ok=True)


def _local_nodes(config: ClusterConfig) -> list[str]:
    return list(dict.fromkeys(member.node for member in config.members if member.is_local))


def _local_stores(config: ClusterConfig) -> list[str]:
    return [*_local_nodes(config), *([API] if config.api else [])]


def local_databases(config: ClusterConfig, *, with_api: bool = False) -> dict[str, Database]:
    """Return the databases of the local nodes, except those that the supervised server has yet to get."""
    return {
        node: database_at(config.database(node))
        for node in (_local_stores if with_api else _local_nodes)(config)
        if config.stores[node].database != SUPERVISED or config.folder.postgres_password(node).exists()
    }


def existing_server(config: ClusterConfig) -> AbstractContextManager[None]:
    """Run the supervised PostgreSQL server, unless it has yet to be created. The checks below need it."""
    return postgres.running(config) if config.folder.postgres_data.exists() else nullcontext()


def require_no_removed_banks(config: ClusterConfig) -> None:
    """Raise `CommandError` if a bank that has payments is missing from cluster.yaml."""
    if errors := check_removed_banks(config):
        raise CommandError("\n".join(errors))


def check_removed_banks(config: ClusterConfig) -> list[str]:
    """Return an error for each bank that has payments but is missing from cluster.yaml.

    Unreadable databases are skipped, since their own node reports them when it starts.
    """
    removed: set[str] = set()
    with suppress(DatabaseError):
        if gateway := local_databases(config).get(GATEWAY):
            removed.update(gateway.unknown_banks_with_payments(config.banks))
    for path in config.folder.state.glob("*.db"):
        with suppress(DatabaseError):
            if is_bank_name(path.stem) and path.stem not in config.banks and database_at(path).has_payments():
                removed.add(path.stem)
    return [
        f"{name} has taken part in payments, but is not in {config.folder.config}: put it back, since the audit"
        " needs its ledger; under another name it would be a new bank, whose accounts are opened again"
        for name in sorted(removed)
    ]


def nodes_with_lost_database(config: ClusterConfig) -> list[str]:
    """Return the local nodes whose database is missing: the gateway, or banks that have payments."""
    databases = local_databases(config)
    with suppress(DatabaseError):
        present = [name for name, database in databases.items() if database.exists()]
        if GATEWAY not in present:
            return [GATEWAY] if present and GATEWAY in databases else []
        return [name for name in databases[GATEWAY].unknown_banks_with_payments(present) if name in databases]
    return []


def check_local_databases(config: ClusterConfig) -> Iterator[tuple[str, DatabaseError]]:
    """Yield each local node that would reject its database, with the error. This changes nothing."""
    for node, database in local_databases(config).items():
        try:
            database.check(node)
        except DatabaseError as error:
            yield node, error


def require_usable_databases(config: ClusterConfig) -> None:
    """Raise `DatabaseError` or `CommandError` before any node writes, if the cluster does not fit its databases.

    A damaged SQLite file is left for its node to report, so that the other nodes can start.
    """
    with existing_server(config):
        for node, error in check_local_databases(config):
            if isinstance(error, SchemaVersionError) or config.nodes[node].database:
                raise error
        require_no_removed_banks(config)


def check_api_database(config: ClusterConfig) -> Iterator[str]:
    """Yield the error of the API's database, if that is on an outside server. It does not prevent a start."""
    if config.api and config.api.database not in ("", SUPERVISED):
        try:
            database_at(config.database(API)).check(API)
        except DatabaseError as error:
            yield f"{API}: {error}. Webhooks wait for that database, but payments do not depend on it."


def restrict_access(config: ClusterConfig) -> Iterator[str]:
    """Protect the cluster's files from other users of the machine, and yield a description of each change."""
    folder = config.folder
    for path in (folder.root, folder.config):
        yield from _clear_mode_bits(path, stat.S_IWOTH, "writable")
    if config.users.exists():
        yield from _clear_mode_bits(config.users.parent, stat.S_IWOTH, "writable")
        # Others could attack its password hashes offline.
        yield from _clear_mode_bits(config.users, stat.S_IROTH | stat.S_IWOTH, "readable")
    for ledger in filter(None, (config.banks[name].ledger for name in config.local_banks)):
        for path in (folder.root / each for each in (ledger.options_file, ledger.key) if each):
            if path.exists():
                yield from _clear_mode_bits(path, stat.S_IROTH | stat.S_IWOTH, "readable")
    folder.logs.mkdir(mode=0o700, exist_ok=True)
    for directory in filter(Path.is_dir, (folder.certs, folder.logs, folder.state)):
        is_open = is_folder_exposed(directory) if directory == folder.certs else directory.stat().st_mode & 0o077
        # git creates the empty ones world-readable, which exposes nothing.
        if is_open and chmod_own(directory, 0o700) and has_content(directory):
            yield f"{directory}: was accessible to others; access removed"


def _clear_mode_bits(path: Path, bits: int, access: str) -> Iterator[str]:
    """Skip a sticky folder such as /tmp, where files are safe."""
    mode = stat.S_IMODE(path.stat().st_mode)
    if mode & bits and not mode & stat.S_ISVTX and chmod_own(path, mode & ~bits):
        yield f"{path}: was world-{access}; access removed"
