"""Preflight checks: what must be true of a stopped cluster's files before any node starts.

A bank without a database opens the accounts of users.json with their opening balances. So a lost state folder or
a renamed bank would create money, and must stop `cluster up`. `cluster doctor` runs the same checks.
"""

import stat
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from interbank.names import is_bank_name
from nodes.storage import database_at
from nodes.storage.interface import DatabaseError, SchemaVersionError
from orchestrator.config.cluster_yaml import ClusterConfig
from orchestrator.config.files import chmod_own, is_folder_exposed
from orchestrator.config.paths import ClusterFolder, has_content
from orchestrator.output.errors import CommandError
from orchestrator.proxy.addresses import GATEWAY


def require_databases(folder: ClusterFolder) -> None:
    """Raise `CommandError` if all databases are lost, or a restore was interrupted.

    Call this before anything is created, so that a missing state folder can be moved back.
    """
    if explanation := explain_missing_databases(folder):
        raise CommandError(explanation)


def explain_missing_databases(folder: ClusterFolder) -> str:
    """Return the message of `require_databases`; empty if there are databases, or there never was a payment."""
    if folder.restoring.exists():
        return (
            f"a restore was interrupted, so the databases in {folder.state} may be inconsistent:"
            " run `cluster restore` again"
        )
    has_any = any(path.stem == GATEWAY or is_bank_name(path.stem) for path in folder.state.glob("*.db"))
    transactions = folder.logs / "transactions.json"
    if has_any or not transactions.exists() or not transactions.stat().st_size:
        return ""
    return (
        f"there are no databases in {folder.state}, although {transactions} has payments: put the folder back,"
        " `cluster restore` a backup, or, if banks run elsewhere, rebuild the gateway's database from theirs with"
        " `cluster recover gateway --reason WHY`; to start again with the balances in users.json, first run"
        " `cluster down --wipe`"
    )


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
        removed.update(database_at(config.folder.database(GATEWAY)).unknown_banks_with_payments(config.banks))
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
    present = [name for name in config.local_banks if database_at(config.folder.database(name)).exists()]
    gateway = database_at(config.folder.database(GATEWAY))
    if not gateway.exists():
        return [GATEWAY] if present else []
    with suppress(DatabaseError):
        return [name for name in gateway.unknown_banks_with_payments(present) if name in config.local_banks]
    return []


def check_local_databases(config: ClusterConfig) -> Iterator[DatabaseError]:
    """Yield the errors with which the local nodes would reject their existing databases."""
    for node in (GATEWAY, *config.local_banks):
        database = database_at(config.folder.database(node))
        try:
            if database.exists():
                database.check_schema()
        except DatabaseError as error:
            yield error


def require_current_schemas(config: ClusterConfig) -> None:
    """Raise `SchemaVersionError` if a database is from another version, before any node writes to the others."""
    for error in check_local_databases(config):
        if isinstance(error, SchemaVersionError):
            raise error


def restrict_access(config: ClusterConfig) -> Iterator[str]:
    """Protect the cluster's files from other users of the machine, and yield a description of each change."""
    folder = config.folder
    for path in (folder.root, folder.config):
        yield from _clear_mode_bits(path, stat.S_IWOTH, "writable")
    if config.users.exists():
        yield from _clear_mode_bits(config.users.parent, stat.S_IWOTH, "writable")
        # Others could attack its password hashes offline.
        yield from _clear_mode_bits(config.users, stat.S_IROTH | stat.S_IWOTH, "readable")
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
