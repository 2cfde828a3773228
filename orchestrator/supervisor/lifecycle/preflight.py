"""Preflight checks on the files and databases of a stopped cluster, which must pass before any node starts.

A gateway with a new database opens the accounts in users.json with their opening balances. A lost state directory
or a renamed bank would therefore create money, so `cluster up` must refuse to start. `cluster doctor` runs the
same checks.
"""

import os
import stat
from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from itertools import chain
from pathlib import Path

from interbank.names import is_bank_name
from nodes.common.errors import CommandError
from nodes.common.files import atomic_write
from nodes.common.hung_disk import DiskHung, within_timeout
from nodes.common.location import MANIFEST
from nodes.core.process_names import API, GATEWAY
from nodes.storage import database_at
from nodes.storage.errors import CorruptDatabase, DatabaseError, DatabaseUnavailable, SchemaVersionError
from nodes.storage.interface import Database
from nodes.storage.webhooks import has_unimported_endpoints
from orchestrator.config.field_types import SUPERVISED
from orchestrator.config.files import chmod_own, is_folder_exposed
from orchestrator.config.paths import ClusterFolder, has_content
from orchestrator.config.topology import ClusterConfig
from orchestrator.supervisor.lifecycle import postgres

_OWNER = "owner"
"""The name of the file in a commit log's directory that contains the path of the cluster that owns the log."""


def require_databases(config: ClusterConfig) -> None:
    """Raise `CommandError` if the cluster's databases are lost, misplaced or only partly recovered.

    Call this before anything is created, so that a missing state directory can still be moved back.
    """
    # A backup never contains the CA's key, so a directory that has one is a cluster with a stray manifest.
    if (config.folder.root / MANIFEST).exists() and not (
        config.folder.ca_key.exists() and config.folder.database(GATEWAY).exists()
    ):
        raise CommandError(
            f"{config.folder.root} is a backup, which a running cluster would invalidate: run `cluster recover"
            f" --backup {config.folder.root}` in another directory"
        )
    if explanation := explain_missing_databases(config):
        raise CommandError(explanation)


def explain_missing_databases(config: ClusterConfig) -> str:
    """Return the error message for `require_databases`, or an empty string if nothing is wrong.

    Missing databases are not an error in a cluster that has never run.
    """
    folder = config.folder
    if folder.restoring.exists():
        return (
            f"a recovery was not completed, so the databases in {folder.state} may be inconsistent:"
            " run `cluster recover` again"
        )
    if misplaced := next(chain(_check_stores(config), _check_commit_logs(config)), ""):
        return misplaced
    has_any = any(path.stem == GATEWAY or is_bank_name(path.stem) for path in folder.state.glob("*.db"))
    servers = [node for node in _local_nodes(config) if config.nodes[node].database not in ("", SUPERVISED)]
    if has_any or folder.postgres_data.exists() or not (history := _find_history(config)):
        return ""
    try:
        if any(database_at(config.database(node)).exists() for node in servers):
            return ""
    except DatabaseError:
        return ""  # `require_usable_databases` reports it.
    place, remedy = (" or PostgreSQL", "correct the URLs") if servers else ("", "put the directory back")
    return (
        f"there are no databases in {folder.state}{place}, although {history} shows that the cluster has run:"
        f" {remedy}, or rebuild the databases with `cluster recover`. To start again with the"
        " balances in users.json, first run `cluster down --wipe`"
    )


def _find_history(config: ClusterConfig) -> Path | None:
    """Return a log file that shows that the gateway has had a database, or None if there is none."""

    def search() -> Path | None:
        paths = list(config.folder.transaction_logs())
        for log in config.commit_logs() if GATEWAY in _local_nodes(config) else ():
            paths += [*log.head_files, *log.folder.glob("*.log*")]
        return next((path for path in paths if path.is_file() and path.stat().st_size), None)

    try:
        return within_timeout(config.commit_log_root, search)
    except OSError as error:
        raise CommandError(
            f"there are no databases in {config.folder.state}, and {error.filename} cannot be checked for earlier"
            f" payments ({error.strerror}): make it readable, and try again"
        ) from error


def _check_stores(config: ClusterConfig) -> Iterator[str]:
    """Yield an error for each node whose data is in one kind of store, while cluster.yaml names the other."""
    if config.api and config.api.database and has_unimported_endpoints(file := config.folder.database(API)):
        yield (
            f"cluster.yaml gives {API} a PostgreSQL database, but {file} still contains the webhook endpoints of"
            " release 2.0: start the cluster once without that setting. If that file is only a copy, move it away"
        )
    for node in _local_nodes(config):
        file, marker = config.folder.database(node), config.folder.database_marker(node)
        if config.stores[node].database and file.exists():
            yield (
                f"cluster.yaml gives {node} a PostgreSQL database, but its data is in {file}: move the data with"
                " `cluster recover`. If that file is only a copy, move it away instead"
            )
        elif not config.stores[node].database and not file.exists() and marker.exists():
            yield (
                f"cluster.yaml gives {node} no `database`, but its data is in {marker.read_text().strip()}:"
                f" configure that database again, or delete {marker} and run `cluster recover` to return to SQLite"
            )


def _check_commit_logs(config: ClusterConfig) -> Iterator[str]:
    """Yield an error for each commit log that belongs to another cluster, such as the source of a backup."""
    for log, owner in _read_owners(config).items():
        if owner not in (None, config.folder.root.resolve()):
            yield (
                f"the commit log in {log} belongs to the cluster in {owner}: set `gateway.commit_log` to another"
                f" directory in {config.folder.config}. If this cluster has replaced the other cluster, delete"
                f" {log / _OWNER} instead"
            )


def refuse_foreign_commit_logs(config: ClusterConfig, folder: ClusterFolder) -> None:
    """Raise `CommandError` if a recovery in ``folder`` would write to another directory's log.

    The other cluster may still be in use, and its gateway would then take its own database as stale.
    """
    owners = _read_owners(config, folder)
    if foreign := [log for log, owner in owners.items() if owner not in (None, folder.root.resolve())]:
        raise CommandError(
            f"the commit log in {foreign[0]} belongs to the cluster in {owners[foreign[0]]}: if that cluster will"
            f" never run again, delete {' and '.join(str(log / _OWNER) for log in foreign)}, and repeat this"
            " command. To test a backup instead, run `cluster recover --rehearse`"
        )


def own_commit_logs(config: ClusterConfig) -> list[Path]:
    """Return the directories of the commit logs that are inside the cluster's directory or that `up` claimed."""
    return [log for log, owner in _read_owners(config).items() if owner == config.folder.root.resolve()]


def _read_owners(config: ClusterConfig, folder: ClusterFolder | None = None) -> dict[Path, Path | None]:
    """Return the cluster directory that owns each commit log, if any. Return nothing if the logs' disk hangs."""
    folder = folder or config.folder
    root, logs = folder.root.resolve(), [location.folder for location in config.commit_logs(folder)]
    with suppress(DiskHung):  # The gateway serves without its log, and reports the disk.
        return within_timeout(
            config.commit_log_root,
            lambda: {log: root if log.resolve().is_relative_to(root) else _read_owner(log) for log in logs},
        )
    return {}


def _read_owner(log: Path) -> Path | None:
    with suppress(OSError):
        return Path(os.fsdecode((log / _OWNER).read_bytes()).removesuffix("\n"))
    return None


def record_stores(config: ClusterConfig) -> None:
    """Record which nodes start on PostgreSQL, so that none of them later falls back to an empty SQLite file.

    This function also claims the commit logs, so that a copy of the cluster's directory cannot write or delete
    them.
    """
    claim = os.fsencode(config.folder.root.resolve()) + b"\n"
    with suppress(OSError):  # The gateway serves without its log, and reports why it cannot write it.
        for log, owner in _read_owners(config).items():
            if owner is None:
                within_timeout(log, partial(atomic_write, log / _OWNER, claim, mode=None))
    for node in _local_nodes(config):
        if config.stores[node].database:
            atomic_write(config.folder.database_marker(node), f"{config.database(node)}\n".encode())
        else:
            config.folder.database_marker(node).unlink(missing_ok=True)


def _local_nodes(config: ClusterConfig) -> list[str]:
    return list(dict.fromkeys(member.node for member in config.members if member.is_local))


def _local_stores(config: ClusterConfig) -> list[str]:
    return [*_local_nodes(config), *([API] if config.api else [])]


def local_databases(config: ClusterConfig, *, with_api: bool = False) -> dict[str, Database]:
    """Return the databases of the nodes on this host, except any that the supervised server does not have yet."""
    return {
        node: database_at(config.database(node))
        for node in (_local_stores if with_api else _local_nodes)(config)
        if config.stores[node].database != SUPERVISED or config.folder.postgres_password(node).exists()
    }


def existing_server(config: ClusterConfig) -> AbstractContextManager[None]:
    """Run the supervised PostgreSQL server for the checks below, unless it has not been created yet."""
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
    listed = {*config.banks, *config.retired_banks}
    with suppress(DatabaseError):
        if gateway := local_databases(config).get(GATEWAY):
            removed.update(gateway.unknown_banks_with_payments(listed))
    for path in config.folder.state.glob("*.db"):
        with suppress(DatabaseError):
            if is_bank_name(path.stem) and path.stem not in listed and database_at(path).has_payments():
                removed.add(path.stem)
    return [
        f"{name} has taken part in payments, but is not in {config.folder.config}: put it back, because the audit"
        " needs its ledger. You cannot rename a bank, because that would create a new bank and open its accounts"
        f" again. To let the bank leave, run `cluster retire {name}` once the cluster is up"
        for name in sorted(removed)
    ]


def nodes_with_lost_database(config: ClusterConfig) -> list[str]:
    """Return the local nodes whose database is missing. A bank counts only if it has taken part in payments."""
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


def require_usable_databases(config: ClusterConfig) -> list[str]:
    """Raise `DatabaseError` or `CommandError` if the cluster cannot use its databases, before any node writes.

    A damaged SQLite file is left for its own node to report, so that the other nodes can start. So is a
    PostgreSQL database that a bank has used before, if it is damaged or unreachable rather than misconfigured.
    Returns the warnings about problems that do not prevent a start.
    """
    warnings = []
    with existing_server(config):
        for node, error in check_local_databases(config):
            if isinstance(error, SchemaVersionError):
                raise error
            if config.nodes[node].database:
                marker, used = config.folder.database_marker(node), f"{config.database(node)}\n"
                has_failed = isinstance(error, CorruptDatabase | DatabaseUnavailable)
                if not (has_failed and node in config.banks and marker.exists() and marker.read_text() == used):
                    raise error
                warnings.append(f"{node}: {error}. The other nodes start without this bank.")
        require_no_removed_banks(config)
        return warnings + _check_api_database(config)


def _check_api_database(config: ClusterConfig) -> list[str]:
    """Return a warning if the API's database on an external server is unusable. Raises `SchemaVersionError`."""
    try:
        if database := local_databases(config, with_api=True).get(API):
            database.check(API)
    except SchemaVersionError:
        raise
    except DatabaseError as error:
        if config.stores[API].database not in ("", SUPERVISED):
            effect = "Webhooks are delayed until that database works, but payments are not affected."
            return [f"{API}: {error}. {effect}"]
    return []


def restrict_access(config: ClusterConfig) -> Iterator[str]:
    """Protect the cluster's files from other users of the machine, and yield a description of each change."""
    folder = config.folder
    for path in (folder.root, folder.config):
        yield from _clear_mode_bits(path, stat.S_IWOTH, "writable")
    if config.users.exists():
        yield from _clear_mode_bits(config.users.parent, stat.S_IWOTH, "writable")
        # Others could attack its password hashes offline.
        yield from _clear_mode_bits(config.users, stat.S_IROTH | stat.S_IWOTH, "readable")
    if config.alert_urls_file and config.alert_urls_file.exists():
        yield from _clear_mode_bits(config.alert_urls_file, stat.S_IROTH | stat.S_IWOTH, "readable")
    if (mail := config.mail_settings) and mail.password_file.exists():
        yield from _clear_mode_bits(mail.password_file, stat.S_IROTH | stat.S_IWOTH, "readable")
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
    """Remove permission bits from a path, unless it is a sticky directory such as /tmp, where files are safe."""
    mode = stat.S_IMODE(path.stat().st_mode)
    if mode & bits and not mode & stat.S_ISVTX and chmod_own(path, mode & ~bits):
        yield f"{path}: was world-{access}; access removed"
