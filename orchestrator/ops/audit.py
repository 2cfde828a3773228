"""Audits a cluster: its running nodes, or the files of stopped ones."""

from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from pathlib import Path

from interbank import Outbox, OutboxItem, OutboxState, PaymentRequest
from interbank.money import format_amount
from interbank.sanitize import escape_unprintable
from nodes.audit.checks import AuditReport, audit
from nodes.audit.reconcile import Finding
from nodes.audit.remote import read_snapshot
from nodes.core.models import Outcome
from nodes.core.records import ClientReceipt
from nodes.core.validation import parse_payment_id
from nodes.storage.sqlite.reader import make_writable, open_databases
from orchestrator.config.cluster_yaml import ClusterConfig
from orchestrator.config.paths import ClusterFolder
from orchestrator.ops.admin_client import connect_bank, connect_gateway
from orchestrator.output.errors import CommandError

_LOOKS = 3
_OUTCOMES = {
    OutboxState.COMMITTED: Outcome.COMMITTED,
    OutboxState.DECLINED: Outcome.DECLINED,
    OutboxState.REJECTED: None,
    OutboxState.EXPIRED: None,
    OutboxState.CANCELLED: None,
}
"""The outcome that an item's final state claims; None means that it was never paid."""


def bank_databases(config: ClusterConfig, given: Mapping[str, Path]) -> dict[str, Path]:
    """Return the path of each bank's books: the ``given`` file, else the local one. Raises `CommandError`."""
    for name in given:
        if name not in config.banks:
            raise CommandError(f"there is no bank {name[:40]!r}; known banks: {', '.join(config.banks)}")
    for name, address in config.remote_banks.items():
        if name not in given:
            raise CommandError(
                f"the books of {name} are on another host, at {address}: stop it, copy its state/{name}.db (and"
                f" -wal, if it exists), and give --bank {name} FILE; if it has never run, remove it from"
                " cluster.yaml for now; without --files, `cluster audit` asks the running banks"
            )
    return {name: given.get(name, config.folder.database(name)) for name in config.banks}


def audit_files(
    folder: ClusterFolder, books: Mapping[str, Path], told: Iterable[ClientReceipt] = ()
) -> AuditReport:
    """Audit the database files of a stopped cluster without changing them; ``books`` has the file of each bank.

    Raises `nodes.storage.sqlite.database.DatabaseError` for a file that is missing, in use or unreadable.
    """
    with open_databases(folder.database("gateway"), books) as (gateway, opened):
        return audit(gateway, opened, told)


def audit_running(config: ClusterConfig, outbox: Path | None = None) -> AuditReport:
    """Audit a running cluster; raises `interbank.ClientError` while a node is unavailable.

    Findings are checked again at later cuts; only those that appear in every look are reported.
    """
    with ExitStack() as lines:
        gateway = lines.enter_context(connect_gateway(config))
        banks = {name: lines.enter_context(connect_bank(config, name)) for name in config.banks}

        def look() -> AuditReport:
            # Read the outbox first, so that everything it says is on record by the time of the cut.
            told = read_receipts(outbox) if outbox else []
            with read_snapshot(gateway, banks) as books:
                return audit(*books, told)

        return look_again(look)


def look_again(look: Callable[[], AuditReport]) -> AuditReport:
    """Return a report with only those findings that several looks agree on; stop at the first clean one."""
    report = look()
    for _ in range(_LOOKS - 1):
        if not report.findings:
            break
        found = {_what(finding) for finding in report.findings}
        report = look()
        report = report._replace(findings=[each for each in report.findings if _what(each) in found])
    return report


def _what(finding: Finding) -> tuple[object, ...]:
    """Identify a finding without the amounts in it, which change from look to look."""
    return finding.check, finding.node, finding.key


def describe_money(report: AuditReport) -> str:
    """Return whether the books of all banks add up, and the totals."""
    money = report.money.items()
    amounts = ", ".join(f"{format_amount(sums.paid_in, currency)} {currency}" for currency, sums in money)
    return f"{'OK' if all(sums.is_conserved for _, sums in money) else 'FAILED'} {escape_unprintable(amounts)}"


def read_receipts(outbox: Path) -> list[ClientReceipt]:
    """Return the final outcomes recorded in this outbox; nothing if it does not exist."""
    items = (item for item in read_items(outbox) if item.state.is_final)
    return [make_receipt(item.user, item.request, _OUTCOMES[item.state]) for item in items]


def read_items(outbox: Path) -> list[OutboxItem]:
    """Return everything in this outbox, which may be on a read-only disk; nothing if it does not exist."""
    with make_writable(outbox) as file:
        return Outbox(file).all_items()


def make_receipt(user: str, request: PaymentRequest, outcome: Outcome | None) -> ClientReceipt:
    """Return a record of what a user was told about a payment."""
    return ClientReceipt(
        key=(parse_payment_id(request.payment_id), user),
        payer_account=request.payer_account,
        payee_account=request.payee_account,
        amount_minor=request.amount_minor,
        currency=request.currency,
        outcome=outcome,
    )
