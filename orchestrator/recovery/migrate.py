"""Moves a node's data from its SQLite file to a PostgreSQL database.

The steps are ordered so that an interruption never leaves the node with two usable databases. First, the copy is
built and audited in a staging area, and then moved into place atomically. Next, the SQLite file is renamed.
Finally, cluster.yaml is updated. `cluster up` refuses to start the cluster as long as the file and cluster.yaml
disagree.
"""

import asyncio
import json
import stat
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

import yaml

from interbank.sanitize import decode_text
from nodes.audit.checks import AuditReport, audit
from nodes.common.location import Location, PostgresLocation
from nodes.common.platform import fsync_directory
from nodes.core.hash_chain import ChainPage
from nodes.core.ledger import LedgerChanges
from nodes.storage import database_at
from nodes.storage.copy import clone_node
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.gateway_tables import RECENT_COMMIT, UNCHAINED
from nodes.storage.interface import Database
from nodes.storage.webhooks import copy_webhooks
from orchestrator.config.cluster_yaml import SUPERVISED, ClusterConfig
from orchestrator.config.files import atomic_write
from orchestrator.config.paths import API, require_certificates
from orchestrator.ops.audit import bank_databases
from orchestrator.output.errors import CommandError
from orchestrator.pki.certificates import ensure_cluster_id
from orchestrator.proxy.addresses import GATEWAY
from orchestrator.recovery.backup import require_clean
from orchestrator.recovery.restore import stopped
from orchestrator.supervisor import postgres


class MigrationResult(NamedTuple):
    """The audit report of the copy, the SQLite file's new path, and the lines still to add to cluster.yaml."""

    report: AuditReport | None
    """None for the HTTP API, whose database contains no money and is not audited."""
    previous_file: Path
    settings_to_add: list[str]


def migrate_node(
    config: ClusterConfig, node: str, url: str, password_file: Path | None, bank_files: Mapping[str, Path]
) -> MigrationResult:
    """Move ``node`` to the empty database at ``url``, which may be `SUPERVISED`.

    ``bank_files`` are databases copied from remote banks. Raises `CommandError` and `DatabaseError`.
    """
    folder = config.folder
    require_certificates(folder)
    with stopped(folder), postgres.running(config):
        # cluster.yaml may already name the databases to which nodes are about to move.
        own = API if node == API else GATEWAY
        locations = {own: path if (path := folder.database(own)).exists() else config.database(own)}
        if node != API:
            files = {name: path for name in config.local_banks if (path := folder.database(name)).exists()}
            locations |= bank_databases(config, {**files, **bank_files})
        file = locations[node]
        if not isinstance(file, Path):
            raise CommandError(f"{node} has no SQLite file to move: its database is {file}")
        ensure_cluster_id(folder)
        location = _target(config, node, url, password_file)
        target = database_at(location)
        target.check(node)
        if target.exists():
            raise CommandError(
                f"{target} is not empty: choose another database, or drop this database and create it again"
            )
        with target.staging() as staged:
            if node == API:
                asyncio.run(copy_webhooks(database_at(file), staged))
                report = None
            else:
                asyncio.run(clone_node(database_at(file), staged, node, ZoneInfo(config.time_zone)))
                report = _audit({name: database_at(each) for name, each in locations.items()} | {node: staged})
                require_clean(report, f"{node} was not moved, because the databases are inconsistent")
                asyncio.run(_finish_copy(node, database_at(file), staged))
            target.replace_with(staged)
        atomic_write(folder.database_marker(node), f"{target}\n".encode())
        previous = file.rename(file.with_name(f"{file.name}.migrated"))
        fsync_directory(file.parent)
        settings = {} if config.stores[node].database else {"database": url}
        if password_file and not config.stores[node].password_file:
            path = password_file.absolute()
            settings["password_file"] = str(path.relative_to(folder.root) if folder.root in path.parents else path)
        lines = [f"{key}: {json.dumps(value, ensure_ascii=False)}" for key, value in settings.items()]
        return MigrationResult(report, previous, [] if _add_settings(folder.config, node, lines) else lines)


def _target(config: ClusterConfig, node: str, url: str, password_file: Path | None) -> Location:
    settings = config.stores[node]
    if settings.database not in ("", url):
        raise CommandError(
            f"{config.folder.config} already specifies a different database for {node}: pass that database as --to"
        )
    if url != SUPERVISED:
        password_file = password_file or (settings.password_file and config.folder.root / settings.password_file)
        require_standby = node != API and config.nodes[node].require_standby
        return PostgresLocation(url, config.folder.read_cluster_id(), password_file, require_standby)
    if password_file:
        raise CommandError(f"--to {SUPERVISED} generates its own passwords: omit --password-file")
    if config.postgres is None:
        example = "postgres: {address: localhost:5433}"
        raise CommandError(
            f"--to {SUPERVISED} requires a PostgreSQL server: add `{example}` to {config.folder.config}"
        )
    return config.supervised_database(node)


async def _finish_copy(node: str, source: Database, staged: Database) -> None:
    """Copy what a backup omits: a bank's outbox, or the gateway's unchained tables and the banks' addresses.

    Closing a store also merges its WAL into its file.
    """
    if node != GATEWAY:
        async with await source.open_bank(node) as file, await staged.open_bank(node) as copy:
            await copy.commit(LedgerChanges(outbox=await file.outbox()), ChainPage())
        return
    async with await source.open_gateway() as old, await staged.open_gateway() as new:
        async for change in old.tables.snapshot([*UNCHAINED, RECENT_COMMIT]):
            await new.commit(GatewayChanges(rows=[change]))
        for bank, address in (await old.banks()).items():
            await new.save_bank(bank, address)


def _audit(databases: Mapping[str, Database]) -> AuditReport:
    with ExitStack() as stack:
        banks = [stack.enter_context(each.read_bank(name)) for name, each in databases.items() if name != GATEWAY]
        return audit(stack.enter_context(databases[GATEWAY].read_gateway()), banks)


def _add_settings(path: Path, node: str, lines: list[str]) -> bool:
    """Insert lines before a node's first key, keeping all comments. Return False if that is not possible."""
    text = decode_text(path.read_bytes())
    with suppress(KeyError, IndexError, OSError):  # The gateway needs no section, and the file may be read-only.
        section: Any = yaml.compose(text, Loader=yaml.SafeLoader)
        for name in [node] if node in (GATEWAY, API) else ["banks", node]:
            section = {key.value.lower(): value for key, value in section.value}[name.lower()]
        start = section.value[0][0].start_mark
        separator = ", " if section.flow_style else "\n" + " " * start.column
        text = text[: start.index] + "".join(line + separator for line in lines) + text[start.index :]
        atomic_write(path, text.encode(), mode=stat.S_IMODE(path.stat().st_mode))
        return True
    return False
