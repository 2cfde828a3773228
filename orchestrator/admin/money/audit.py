"""Audits a running cluster or the databases of a stopped cluster, and formats the report."""

import json
import os
import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from msgspec.structs import asdict, fields, replace

from interbank import ClientError, Outbox, OutboxState, PaymentOrder
from interbank.money import format_amount
from interbank.sanitize import escape_unprintable
from nodes.audit.checkpoint import CHECKPOINT_KIND, AuditCheckpoint
from nodes.audit.checks import AuditReport, audit
from nodes.audit.reconcile import Finding
from nodes.audit.remote import read_snapshot, read_unlisted
from nodes.audit.unlisted import UnlistedAccount, find_unlisted
from nodes.audit.verify_chain import find_rewritten
from nodes.common.errors import CommandError
from nodes.common.local_time import format_local
from nodes.common.location import MANIFEST, Location
from nodes.common.lock import cluster_read_lock
from nodes.core.heuristic import Resolution
from nodes.core.history.hash_chain import ChainHead, genesis_head
from nodes.core.history.records import BankRecords, ClientReceipt, GatewayRecords
from nodes.core.models import Outcome
from nodes.core.process_names import GATEWAY
from nodes.core.validation import format_payment_id, parse_payment_id
from nodes.health.status import is_down
from nodes.storage import database_at
from nodes.storage.errors import NotInChain
from orchestrator.admin.client import connect_bank, connect_gateway
from orchestrator.admin.money.audit_commit_log import audit_commit_logs
from orchestrator.admin.money.checked_files import read_checked, write_checked
from orchestrator.admin.money.reconcile import audit_own_ledger
from orchestrator.admin.monitoring.drift import check_drift
from orchestrator.admin.monitoring.status import describe_nodes
from orchestrator.config.field_types import SUPERVISED
from orchestrator.config.topology import ClusterConfig
from orchestrator.output.formats import pluralize
from orchestrator.supervisor.lifecycle import postgres

_ATTEMPTS = 3
_TIME_MAX_S = 10**11
"""A tampered record can hold a time that `datetime` rejects."""
_OUTCOMES = {OutboxState.COMMITTED: Outcome.COMMITTED, OutboxState.DECLINED: Outcome.DECLINED}
"""Every other final state of an outbox item means that the payment was never started."""


class CheckpointMismatch(CommandError):
    """The cluster's history does not match an audit checkpoint. The message explains the difference."""


def audit_running(
    config: ClusterConfig, outbox: Path | None = None, since: AuditCheckpoint | None = None
) -> AuditReport:
    """Audit a running cluster, its banks' own ledgers, and the outcomes in a client's ``outbox``.

    A reconnect during a snapshot can cause a spurious finding, so a finding is reported only if it occurs in three
    snapshots. Raises `interbank.ClientError` if the gateway is unavailable, with notes about the likely cause.
    """
    try:
        report = _audit_snapshot(config, outbox, since)
        for _ in range(_ATTEMPTS - 1):
            if not report.findings:
                break
            seen = set(map(_subject, report.findings))
            report = _audit_snapshot(config, outbox, since)
            report = report._replace(findings=[each for each in report.findings if _subject(each) in seen])
    except ClientError as error:
        nodes = describe_nodes(config.folder)
        for change in check_drift(config, nodes):
            error.add_note(change)
        if is_down(nodes):
            error.add_note("the cluster is down: run `cluster audit --files` to audit its databases")
        raise
    report = _fail_if_unlisted(report)
    outside = [each for name in report.own_ledgers for each in audit_own_ledger(config, name)]
    return audit_commit_logs(report._replace(findings=[*report.findings, *outside]), config, is_running=True)


def _audit_snapshot(config: ClusterConfig, outbox: Path | None, since: AuditCheckpoint | None) -> AuditReport:
    # The outbox is read first, so that the snapshot contains every outcome in it.
    receipts = list(read_receipts(outbox)) if outbox else []
    return _audit_since(partial(read_running, config), receipts, since)


def _audit_since(
    read: Callable[[AuditCheckpoint | None], AbstractContextManager[tuple[GatewayRecords, list[BankRecords]]]],
    receipts: Iterable[ClientReceipt],
    since: AuditCheckpoint | None,
) -> AuditReport:
    """Audit the records after ``since``, or all records if a recovery has replaced entries that it covers.

    Raises `CheckpointMismatch` if a node's history has changed in any other way.
    """
    try:
        with read(since) as records:
            return audit(*records, receipts, since)
    except CheckpointMismatch as mismatch:
        if since is None or not isinstance(mismatch.__cause__, NotInChain):
            raise
    with read(None) as (gateway, banks):
        _require_same_banks(since, gateway, banks)
        with _matching(since) as heads:
            if node := find_rewritten(gateway, banks, heads):
                raise NotInChain(node, heads[node])
        return audit(gateway, banks, receipts)


@contextmanager
def read_running(
    config: ClusterConfig,
    since: AuditCheckpoint | None = None,
    *,
    for_backup: bool = False,
    skipped: Mapping[str, str] = {},
) -> Iterator[tuple[GatewayRecords, list[BankRecords]]]:
    """Yield the records of all nodes as of one snapshot, or only those that follow the checkpoint ``since``.

    See `read_snapshot` for absent and ``skipped`` banks. Raises `interbank.ClientError` and `CheckpointMismatch`.
    """
    with ExitStack() as stack:
        gateway = stack.enter_context(connect_gateway(config))
        banks = {name: stack.enter_context(connect_bank(config, name)) for name in config.banks}
        with _matching(since) as after:
            records = stack.enter_context(
                read_snapshot(gateway, banks, after, for_backup=for_backup, skipped=skipped)
            )
        _require_same_banks(since, *records)
        yield records


@contextmanager
def read_stopped(
    gateway: Location,
    banks: Mapping[str, Location],
    since: AuditCheckpoint | None = None,
    *,
    absent: Mapping[str, str] = {},
    is_index_new: bool = False,
) -> Iterator[tuple[GatewayRecords, list[BankRecords]]]:
    """Yield the records from the databases of stopped nodes, without modifying the databases.

    If ``since`` is given, only the records after that checkpoint are read. Retired and ``absent`` banks are not
    read. Raises `nodes.storage.errors.DatabaseError` if a database is missing, in use or unreadable.
    See `nodes.storage.interface.Database.read_gateway` for ``is_index_new``.
    """
    with ExitStack() as stack:
        with _matching(since) as after:
            reading = database_at(gateway).read_gateway(after.get(GATEWAY), is_index_new=is_index_new)
            decided = stack.enter_context(reading)
            ledgers = [
                stack.enter_context(database_at(banks[name]).read_bank(name, after.get(name)))
                for name in sorted(banks.keys() - absent.keys() - decided.retired)
            ]
        decided = replace(decided, absent={name: absent[name] for name in sorted(absent.keys() - decided.retired)})
        _require_same_banks(since, decided, ledgers)
        yield decided, ledgers


@contextmanager
def _matching(since: AuditCheckpoint | None) -> Iterator[Mapping[str, ChainHead]]:
    """Yield the heads of a checkpoint, and raise `CheckpointMismatch` if the cluster does not continue them."""
    try:
        yield since.heads if since else {}
    except NotInChain as error:
        raise CheckpointMismatch(
            f"{error}. This is expected after a recovery that dropped records, or if this is a different"
            " cluster. Otherwise, somebody has rewritten the history of that node"
        ) from error


def _require_same_banks(
    since: AuditCheckpoint | None, gateway: GatewayRecords, ledgers: Sequence[BankRecords]
) -> None:
    banks, others = {ledger.name for ledger in ledgers}, {GATEWAY, *gateway.absent, *gateway.retired}
    if since and since.heads.keys() - others != banks - others:
        then, now = (", ".join(sorted(names)) for names in (since.heads.keys() - others, banks))
        raise CheckpointMismatch(f"the banks were {then}, and now they are {now}")


def audit_with_checkpoint(path: Path, run: Callable[[AuditCheckpoint | None], AuditReport]) -> AuditReport:
    """Run an audit from the checkpoint file at ``path``, and update the file if the audit passes.

    If the file does not exist, the audit covers all records. ``run`` is `audit_running` or `audit_stopped` with
    its other arguments already bound. Raises `CommandError`.
    """
    advice = "move the checkpoint file away and repeat this command to run a full audit"
    if not os.access(path.parent, os.W_OK):
        raise CommandError(
            f"cannot write the checkpoint into {path.parent}: choose an existing directory that you can write to"
        )
    since = read_checked(path, AuditCheckpoint, CHECKPOINT_KIND, advice)[0] if path.exists() else None
    try:
        report = run(since)
    except CheckpointMismatch as error:
        raise CommandError(f"{path} does not match this cluster: {error}. To continue, {advice}") from error
    # While a bank is absent, the checkpoint stays, so that a later audit checks what this audit has skipped.
    if report.checkpoint and not (report.findings or report.absent):
        write_checked(path, report.checkpoint, CHECKPOINT_KIND)
    return report


def _subject(finding: Finding) -> tuple[object, ...]:
    """Identify a finding without its amounts, which differ between snapshots."""
    return finding.check, finding.node, finding.key


def audit_stopped(
    config: ClusterConfig, bank_files: Mapping[str, Path], outbox: Path, since: AuditCheckpoint | None = None
) -> AuditReport:
    """Audit a stopped cluster, and prevent it from starting meanwhile. See `locate_banks` for ``bank_files``."""
    folder = config.folder
    if (folder.root / MANIFEST).exists() and folder.database(GATEWAY).exists():
        # A backup has a file for every node, although its cluster.yaml may name the live cluster's servers.
        require_known_banks(config, bank_files)
        files = {name: bank_files.get(name) or folder.database(name) for name in config.banks}
        absent = {}
        with suppress(KeyError, TypeError, ValueError):  # A forged list can only make the audit incomplete.
            unread = json.loads((folder.root / MANIFEST).read_bytes())["content"]["contents"]["absent"]
            absent = {name: "it was absent when this backup was taken" for name in files if name in unread}
        report = audit_files(folder.database(GATEWAY), files, read_receipts(outbox), since, absent)
        return _fail_if_unlisted(report)
    refuse_stale_files(config)
    with cluster_read_lock(config.folder.state), postgres.running(config):
        banks, absent = locate_banks(config, bank_files)
        report = audit_files(config.database(GATEWAY), banks, read_receipts(outbox), since, absent)
        return audit_commit_logs(_fail_if_unlisted(report), config, is_running=False)


def refuse_stale_files(config: ClusterConfig) -> None:
    """Raise `CommandError` if the nodes are deployed and the local files are therefore out of date."""
    needs_files = any(node.database in ("", SUPERVISED) for node in config.stores.values())
    if config.deployment and needs_files:
        raise CommandError(
            f"the nodes are deployed, so the files in {config.folder.root} are out of date: (1) stop the nodes;"
            " (2) copy their database files, if any, into state/ and each commit log into commit-log/REPLICA;"
            f" (3) delete state/{config.folder.deployment_marker.name}; (4) repeat this command; (5) export the"
            " deployment again"
        )


def audit_files(
    gateway: Location,
    banks: Mapping[str, Location],
    receipts: Iterable[ClientReceipt] = (),
    since: AuditCheckpoint | None = None,
    absent: Mapping[str, str] = {},
    *,
    is_index_new: bool = False,
) -> AuditReport:
    """Audit the databases of stopped nodes. See `read_stopped`."""
    read = partial(read_stopped, gateway, banks, absent=absent, is_index_new=is_index_new)
    return _audit_since(read, receipts, since)


def bank_databases(config: ClusterConfig, bank_files: Mapping[str, Path]) -> dict[str, Location]:
    """Return the location of each bank's database, taken from ``bank_files`` or otherwise from cluster.yaml."""
    require_known_banks(config, bank_files)
    return {name: bank_files.get(name) or config.database(name) for name in config.banks}


def locate_banks(
    config: ClusterConfig, bank_files: Mapping[str, Path]
) -> tuple[dict[str, Location], dict[str, str]]:
    """Return `bank_databases`, and the reason for each database that is missing or is a file on another host."""
    banks, absent = bank_databases(config, bank_files), {}
    for name in banks.keys() - bank_files.keys():
        if name in config.remote_banks and not config.banks[name].database:
            absent[name] = f"its database is on another host, at {config.remote_banks[name]}"
        elif not (database := database_at(banks[name])).exists():
            absent[name] = f"its database {database} does not exist"
    return banks, absent


def require_known_banks(config: ClusterConfig, names: Iterable[str]) -> None:
    """Raise `CommandError` unless all ``names`` are banks of the cluster."""
    for name in names:
        if name not in config.banks:
            raise CommandError(f"there is no bank {name[:40]!r}; known banks: {', '.join(config.banks)}")


# -- unlisted accounts ----------------------------------------------------------


def _fail_if_unlisted(report: AuditReport) -> AuditReport:
    found = (Finding("registry", account.bank, f"{account}: run `cluster doctor`") for account in report.unlisted)
    return report._replace(findings=[*report.findings, *found])


def find_unlisted_running(config: ClusterConfig) -> list[UnlistedAccount]:
    """Return the unlisted accounts of the banks that respond. Raises `interbank.ClientError`."""
    with ExitStack() as stack:
        banks = {name: stack.enter_context(connect_bank(config, name)) for name in config.banks}
        return read_unlisted(stack.enter_context(connect_gateway(config)), banks)


def find_unlisted_stopped(config: ClusterConfig) -> list[UnlistedAccount]:
    """Return the unlisted accounts in the databases that this host can read. Raises `DatabaseError`."""
    (banks, absent), accounts = locate_banks(config, {}), {}
    # A reader that is given a chain entry skips the checks that would read the whole database.
    with database_at(config.database(GATEWAY)).read_gateway(genesis_head(GATEWAY)) as gateway:
        for name in banks.keys() - absent.keys() - gateway.retired:
            with database_at(banks[name]).read_bank(name, genesis_head(name)) as ledger:
                accounts[name] = ledger.accounts
        return find_unlisted(gateway.registry.users, accounts)


# -- client receipts ------------------------------------------------------------


@contextmanager
def open_outbox(path: Path) -> Iterator[Outbox]:
    """Yield an outbox for reading.

    SQLite must create files next to the database, so a temporary copy is used if the directory is read-only.
    """
    if os.access(path.parent, os.W_OK) or not os.access(path, os.R_OK):
        yield Outbox(path)
        return
    with TemporaryDirectory(prefix="cluster-") as folder:
        for each in filter(Path.exists, (path, Path(f"{path}-wal"))):
            shutil.copyfile(each, Path(folder, each.name))
        yield Outbox(Path(folder, path.name))


def read_receipts(outbox: Path) -> Iterator[ClientReceipt]:
    """Yield a receipt for each payment in an outbox that has a final state.

    The outbox is opened, and thereby migrated, only on iteration. An audit that rejects a database therefore
    leaves the outbox unchanged.
    """
    with open_outbox(outbox) as opened:
        items = [item for item in opened.all_items() if item.state.is_final]
    for item in items:
        # If a group was rejected because its key names other legs, some of its legs may equal those.
        if item.state is not OutboxState.REJECTED or len(item.payments) == 1:
            yield from (make_receipt(item.user, payment, _OUTCOMES.get(item.state)) for payment in item.payments)


def make_receipt(user: str, request: PaymentOrder, outcome: Outcome | None) -> ClientReceipt:
    """Return the receipt for a user's payment. An ``outcome`` of None means that the payment never started."""
    return ClientReceipt(
        key=(parse_payment_id(request.payment_id), user),
        payer_account=request.payer_account,
        payee_account=request.payee_account,
        amount_minor=request.amount_minor,
        currency=request.currency,
        outcome=outcome,
    )


# -- the report -----------------------------------------------------------------


def describe_money(report: AuditReport) -> str:
    """Return ``OK`` or ``FAILED`` for the conservation of money, followed by the total of each currency."""
    money = report.money.items()
    amounts = ", ".join(
        f"{format_amount(totals.paid_in - totals.due_to_unread, currency)} {currency}"
        for currency, totals in money
    )
    if uncounted := sorted({*report.own_ledgers, *report.absent}):
        if not money:
            return f"not counted at {escape_unprintable(', '.join(uncounted))}"
        amounts += f", not counting the balances at {', '.join(uncounted)}"
    return f"{'OK' if all(totals.is_conserved for _, totals in money) else 'FAILED'} {escape_unprintable(amounts)}"


def describe_report(report: AuditReport, *, is_offline: bool = False) -> list[str]:
    """Return a line for each finding, warning and operator action, and a summary as the last line."""
    lines = list(map(str, report.findings_and_warnings))
    for recovery in report.recoveries:
        at = datetime.fromtimestamp(min(max(recovery.at_us / 1_000_000, 0), _TIME_MAX_S), UTC)
        lines.append(f"{recovery.summary} by {recovery.actor}, {format_local(at, 'minutes')}: {recovery.reason}")
    lines += (
        f"resolved by {each.actor} as {'committed' if each.commit else 'aborted'}: payment"
        f" {format_payment_id(each.payment_id)} of {each.initiator}, epoch {each.epoch}: {each.reason}"
        for each in report.resolutions
    )
    for name in report.own_ledgers:
        scope = (
            f"this audit did not read it, so run `cluster reconcile {name}` when the bank is up"
            if is_offline
            else (
                "the audit checks only the transfers that the node ordered, not the ledger's balances or its"
                " other business"
            )
        )
        lines.append(f"{name} has its own ledger: {scope}")
    lines += (
        f"{name} is retired: its payments are checked at the gateway and the other banks"
        for name in report.retired
    )
    counts = f"{pluralize(report.decisions, 'decision')}, {pluralize(report.entries, 'entry', 'entries')}"
    verdict = " | ".join(describe_verdict(report))
    lines.append(f"money {describe_money(report)} | {counts} | {report.in_doubt} in doubt | {verdict}")
    return list(map(escape_unprintable, lines))


def describe_verdict(report: AuditReport) -> tuple[str, str]:
    """Return whether the audit was full or incremental, and whether it has passed."""
    kind, passed = "full audit", "all records agree"
    if report.is_incremental:
        decisions, entries = report.checked
        counts = f"{pluralize(decisions, 'decision')} and {pluralize(entries, 'entry', 'entries')}"
        kind, passed = f"incremental audit of {counts}", "all new records agree"
    if report.absent:
        passed = f"INCOMPLETE, not checked: {', '.join(report.absent)}"
    return kind, f"FAILED, findings: {len(report.findings)}" if report.findings else passed


def report_to_json(report: AuditReport) -> dict[str, object]:
    """Return the document that `cluster audit -o json` prints. Amounts are in minor units."""
    return {
        "audited_at": datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ"),
        "is_clean": not (report.findings or report.absent),
        "absent_banks": report.absent,
        "retired_banks": report.retired,
        "is_incremental": report.is_incremental,
        "money": {currency: totals._asdict() for currency, totals in report.money.items()},
        "own_ledgers": report.own_ledgers,
        "decisions": report.decisions,
        "entries": report.entries,
        "checked_decisions": report.checked[0],
        "checked_entries": report.checked[1],
        "in_doubt": report.in_doubt,
        "findings": [_finding_to_json(each) for each in report.findings],
        "warnings": [_finding_to_json(each) for each in report.warnings],
        "resolutions": list(map(_resolution_to_json, report.resolutions)),
        "recoveries": list(map(asdict, report.recoveries)),
    }


def _resolution_to_json(resolution: Resolution) -> dict[str, object]:
    values = {field.encode_name: getattr(resolution, field.name) for field in fields(resolution)}
    return values | {"payment_id": format_payment_id(resolution.payment_id)}


def _finding_to_json(finding: Finding) -> dict[str, str | None]:
    payment_id, initiator = finding.key or (None, None)
    return {
        "check": finding.check,
        "node": finding.node,
        "payment_id": None if payment_id is None else format_payment_id(payment_id),
        "payer": initiator,
        "message": finding.message,
    }
