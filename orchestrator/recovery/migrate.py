"""Moves a node's data from its SQLite file to a PostgreSQL database.

The steps are ordered so that an interruption never leaves the node with two usable databases. First, the copy is
built and audited in a staging area, and then moved into place atomically. Next, the SQLite file is renamed.
Finally, cluster.yaml is updated. `cluster up` refuses to start the cluster as long as the file and cluster.yaml
disagree.

The copy has the same hash chain as the file, so it can be verified without the other nodes' databases, and a bank
needs no readmission.
"""

import asyncio
import json
import stat
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

import yaml

from interbank.sanitize import decode_text
from nodes.audit.checks import audit, check_journal
from nodes.audit.reconcile import summarize_findings
from nodes.common.location import Location, PostgresLocation
from nodes.common.platform import fsync_directory
from nodes.core.hash_chain import ChainPage
from nodes.core.ledger import LedgerChanges
from nodes.core.records import BankRecords
from nodes.storage import database_at
from nodes.storage.copy import clone_node, read_node
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.gateway_tables import RECENT_COMMIT, UNCHAINED
from nodes.storage.interface import Database, Store
from nodes.storage.webhooks import copy_webhooks
from orchestrator.config.cluster_yaml import SUPERVISED, ClusterConfig
from orchestrator.config.files import atomic_write
from orchestrator.config.paths import API, POSTGRES, require_certificates
from orchestrator.ops.audit import refuse_stale_files
from orchestrator.output.errors import CommandError
from orchestrator.pki.certificates import ensure_cluster_id
from orchestrator.proxy.addresses import GATEWAY
from orchestrator.recovery.restore import stopped
from orchestrator.supervisor import postgres
from orchestrator.supervisor.control import fetch_nodes, is_responding
from orchestrator.supervisor.maintenance import bank_stopped, wait_for_bank


class MigrationResult(NamedTuple):
    """The SQLite file's new path, the lines still to add to cluster.yaml, and whether the cluster kept running."""

    previous_file: Path
    settings_to_add: list[str]
    is_online: bool


def migrate_node(config: ClusterConfig, node: str, url: str, password_file: Path | None) -> MigrationResult:
    """Move ``node`` to the empty database at ``url``, which may be `SUPERVISED`.

    The cluster must be stopped unless ``node`` is a bank. Raises `CommandError` and `DatabaseError`.
    """
    folder, file = config.folder, config.folder.database(node)
    if node in config.remote_banks or (config.deployment and node in config.banks):
        raise CommandError(
            f"{node} runs elsewhere: set its `database` in cluster.yaml, and export it again. On its host, stop"
            f" the bank, run its command once with `--recover --backup FILE`, where FILE is its {file.name}, and"
            f" start the bank. Then run `cluster recover {node} --reason WHY` here"
        )
    refuse_stale_files(config)
    require_certificates(folder)
    is_online = node in config.banks and is_responding(folder.control_socket)
    previous, marker = file.with_name(f"{file.name}.migrated"), folder.database_marker(node)
    with nullcontext() if is_online else stopped(folder), postgres.running(config):
        ensure_cluster_id(folder)
        target = database_at(_target(config, node, url, password_file))
        target.check(node)
        if file.exists() and target.exists():
            raise CommandError(
                f"{target} is not empty: choose another database, or drop this database and create it again"
            )
        is_resumed = previous.exists() and marker.exists() and marker.read_text() == f"{target}\n"
        if not (file.exists() or (is_resumed and target.exists())):
            raise CommandError(f"{node} has no SQLite file to move: {file} does not exist")
        with bank_stopped(config, node) if is_online else nullcontext():
            if file.exists():
                _copy(node, database_at(file), target, ZoneInfo(config.time_zone))
                atomic_write(marker, f"{target}\n".encode())
                file.rename(previous)
                fsync_directory(file.parent)
            to_add = _configure(config, node, url, password_file)
    if is_online and not to_add:
        wait_for_bank(config, node)
    return MigrationResult(previous, to_add, is_online)


def _copy(node: str, source: Database, target: Database, time_zone: ZoneInfo) -> None:
    with target.staging() as staged:
        if node == API:
            asyncio.run(copy_webhooks(source, staged))
        else:
            asyncio.run(clone_node(source, staged, node, time_zone))
            with read_node(staged, node) as records:
                findings = (
                    list(check_journal(records))
                    if isinstance(records, BankRecords)
                    else audit(records, []).findings
                )
            if findings:
                raise CommandError(
                    f"{node} was not moved: its copy is inconsistent: {summarize_findings(findings)}"
                )
            asyncio.run(_finish_copy(node, source, staged))
        target.replace_with(staged)


def _configure(config: ClusterConfig, node: str, url: str, password_file: Path | None) -> list[str]:
    """Write the new database to cluster.yaml, and return any lines that the operator must add instead."""
    folder = config.folder
    settings = {} if config.stores[node].database else {"database": url}
    if password_file and not config.stores[node].password_file:
        path = password_file.absolute()
        settings["password_file"] = str(path.relative_to(folder.root) if folder.root in path.parents else path)
    lines = [f"{key}: {json.dumps(value, ensure_ascii=False)}" for key, value in settings.items()]
    return [] if _add_settings(folder.config, node, lines) else lines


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
    socket = config.folder.control_socket
    if is_responding(socket) and not any(process.name == POSTGRES for process in fetch_nodes(socket)):
        raise CommandError(
            "the cluster was started without its PostgreSQL server: run `cluster down`, and repeat this command"
        )
    return config.supervised_database(node)


async def _finish_copy(node: str, source: Database, staged: Database) -> None:
    """Copy what a backup omits: a bank's outbox, or the gateway's unchained tables and the banks' addresses.

    Closing a store also merges its WAL into its file.
    """
    if node != GATEWAY:
        async with await source.open_bank(node) as file, await staged.open_bank(node) as copy:
            await _require_same_head(node, file, copy)
            await copy.commit(LedgerChanges(outbox=await file.outbox()), ChainPage())
        return
    async with await source.open_gateway() as old, await staged.open_gateway() as new:
        await _require_same_head(node, old, new)
        async for change in old.tables.snapshot([*UNCHAINED, RECENT_COMMIT]):
            await new.commit(GatewayChanges(rows=[change]))
        for bank, address in (await old.banks()).items():
            await new.save_bank(bank, address)


async def _require_same_head(node: str, source: Store, copy: Store) -> None:
    if await source.chain_head() != await copy.chain_head():
        raise CommandError(f"{node} was not moved, because its copy lacks the newest records: repeat this command")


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
