"""The sections about operations: starts, disk space, audits, backups, recoveries and migration."""

import shutil
import time
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

from nodes.core.process_names import GATEWAY
from nodes.telemetry.archives import list_logs
from tests.benchmarks.growth.figures import Figure, Settings
from tests.benchmarks.growth.memory import Cost, NodeMemory, describe_largest, run_command
from tests.benchmarks.growth.paying import make_orders
from tests.benchmarks.growth.shop import (
    MERCHANT,
    MERCHANT_BANK,
    NEEDLE_ID,
    SQLITE,
    History,
    Shop,
    customer,
    declare_postgres,
    require,
)
from tests.support.cluster_files import compressed_size, lose_database, set_database

START = "Start of the cluster"
AUDIT, AUDIT_OF_FILES = "Full audit of the running cluster", "Full audit of the database files"
INCREMENTAL_AUDIT = "Incremental audit after 1% more payments"
BACKUP, NEXT_BACKUP = "First backup of the running cluster", "Backup after 1% more payments"
WEEKLY_BACKUP = "Weekly backup with its full audit"
RESTORE, REHEARSAL = "Restore of a backup", "Rehearsal of a recovery"
RECOVER = "Recovery of all databases from a backup that lacks 1%"
RECOVER_FROM_LOG = "Recovery of all databases from the commit log alone"
RECOVER_BANK = "Recovery of the merchant's bank from nothing, under load"
MIGRATE = "Migration of the gateway to PostgreSQL"
"""The operations. The figure of each one's duration has the title that `duration_title` returns."""

GATEWAY_DISK = "Gateway's database"
BUSY_BANK_DISK, OTHER_BANKS_DISK = "Database of the merchant's bank", "Databases of all other banks"
COMMIT_LOG_DISK, AUDIT_LOG_DISK = "Commit log", "Gateway's audit log"
TRANSACTION_LOG_DISK = "Transaction log (transactions.json)"
BACKUP_DISK, ALL_DISK = "Backup", "All databases and logs together"
"""What takes disk space. The figure of each has the title that `disk_title` returns."""

MEMORY_TARGET_MB, _INCREMENT_TARGET = 400, 0.1
_RECOVER = "recover", "--yes"
_AUDITED_PAYMENTS = 2000


def duration_title(operation: str) -> str:
    """Return the title of the figure for the duration of an operation."""
    return f"{operation}: duration (s)"


def disk_title(files: str) -> str:
    """Return the title of the figure for the disk space of some files."""
    return f"{files}: size (bytes per payment)"


def cost_figures(operation: str, history: History, cost: Cost, note: str = "") -> Iterator[Figure]:
    """Yield the duration and the peak memory of an operation."""
    yield Figure(duration_title(operation), history.payments, cost.duration_s)
    yield Figure(f"{operation}: peak memory (MB)", history.payments, cost.peak_mb, note, at_most=MEMORY_TARGET_MB)


def _require_history(shop: Shop, balance_minor: int) -> None:
    """Start the cluster, and check the oldest payment and the sum of the merchant's payments."""
    shop.start()
    with shop.connect(MERCHANT, retry=True) as client:
        require(client.payment(NEEDLE_ID).outcome == "committed", "the oldest payment is not committed")
    found_minor = shop.merchant_balance_minor()
    require(found_minor == balance_minor, f"the merchant has {found_minor:,} minor units, not {balance_minor:,}")


# -- starts ---------------------------------------------------------------------------


def measure_start(history: History, _: Settings) -> Iterator[Figure]:
    """Time `cluster up` and the first statement after it. Then time a start without logs, as on a new machine."""
    with history.copy() as shop:
        yield Figure(duration_title(START), history.payments, shop.start())
        with shop.connect(MERCHANT, retry=True) as client:
            # In the middle, the opening balance is as far as possible from both ends of the history.
            day, started_s = history.first_day + timedelta(days=365), time.monotonic()
            [statement] = client.statements(day, day)
        duration_ms, note = (
            (time.monotonic() - started_s) * 1000,
            f"The statement has {len(statement.movements):,} rows.",
        )
        yield Figure("First one-day statement after a start: duration (ms)", history.payments, duration_ms, note)
        shop.down()
        shutil.rmtree(shop.folder.logs)
        shutil.rmtree(shop.folder.root / shop.config.gateway.commit_log)
        yield Figure(
            duration_title("Start without the log files and the commit log"), history.payments, shop.start()
        )


# -- disk -----------------------------------------------------------------------------


def _folder_size(folder: Path) -> int:
    return sum(path.stat().st_size for path in folder.rglob("*") if path.is_file())


def measure_disk(history: History, _: Settings) -> Iterator[Figure]:
    """Measure the files of the history, with all logs compressed. Real calls add the lines of the audit log."""
    with history.copy() as shop:
        folder, banks = shop.folder, shop.config.banks
        [commit_log] = (path for path in list_logs(shop.config.commit_log(GATEWAY)) if path.suffix == ".log")
        audit_log_before = compressed_size(folder.audit_log(GATEWAY))
        databases = {node: shop.database_size(node) for node in (GATEWAY, *banks)}
        sizes = {
            GATEWAY_DISK: databases[GATEWAY],
            BUSY_BANK_DISK: databases[MERCHANT_BANK],
            OTHER_BANKS_DISK: sum(databases[bank] for bank in banks if bank != MERCHANT_BANK),
            COMMIT_LOG_DISK: compressed_size(commit_log),
            TRANSACTION_LOG_DISK: compressed_size(folder.transaction_log(GATEWAY)),
        }
        per_payment = {files: size / history.payments for files, size in sizes.items()}
        shop.serve()
        with shop.connect(customer(1)[0], retry=True) as client:
            client.pay_many(make_orders(1, _AUDITED_PAYMENTS))
        status = shop.leader_status(GATEWAY).gateway
        shop.down()
        # Each decision has a line, and a payment of the history has more than one decision.
        line_bytes = (compressed_size(folder.audit_log(GATEWAY)) - audit_log_before) / _AUDITED_PAYMENTS
        decisions = status.committed + status.declined - _AUDITED_PAYMENTS
        per_payment[AUDIT_LOG_DISK] = line_bytes * decisions / history.payments
    for files, size in per_payment.items():
        yield Figure(disk_title(files), history.payments, size)
    yield Figure(disk_title(ALL_DISK), history.payments, sum(per_payment.values()))


# -- audits and backups ---------------------------------------------------------------


def _add_one_percent(shop: Shop, history: History) -> None:
    shop.down()
    shop.add_payments(max(1, history.payments // 100), history.population)
    shop.serve()


def _run_online(shop: Shop, *args: str) -> tuple[Cost, str]:
    """Run a command that reads the running nodes. Also return a remark on the memory of those nodes."""
    nodes = NodeMemory(shop)
    return run_command(shop, *args), f"Largest processes of the cluster: {describe_largest(nodes.peaks_mb())}"


def _increment_figures(operation: str, history: History, increment: Cost, full: Cost) -> Iterator[Figure]:
    yield Figure(duration_title(operation), history.payments, increment.duration_s)
    ratio = increment.duration_s / full.duration_s
    yield Figure(
        f"{operation}: duration relative to a full run", history.payments, ratio, at_most=_INCREMENT_TARGET
    )


def measure_audit(history: History, _: Settings) -> Iterator[Figure]:
    """Audit the running cluster in full, then from that checkpoint, and finally audit its files."""
    with history.serving() as shop:
        command = "audit", "--checkpoint", str(shop.folder.root.with_name("checkpoint"))
        full, note = _run_online(shop, *command)
        yield from cost_figures(AUDIT, history, full, note)
        _add_one_percent(shop, history)
        yield from _increment_figures(INCREMENTAL_AUDIT, history, run_command(shop, *command), full)
        shop.down()
        yield from cost_figures(AUDIT_OF_FILES, history, run_command(shop, "audit", "--files"))


def measure_backup(history: History, _: Settings) -> Iterator[Figure]:
    """Back up before and after 1% more payments. Then use the first backup to recover, rehearse and restore."""
    with history.serving() as shop:
        first, second = (str(shop.folder.root.with_name(name)) for name in ("first", "second"))
        yield from cost_figures(BACKUP, history, *_run_online(shop, "backup", first, "--from-scratch"))
        yield Figure(disk_title(BACKUP_DISK), history.payments, _folder_size(Path(first)) / history.payments)
        _add_one_percent(shop, history)
        yield from cost_figures(NEXT_BACKUP, history, *_run_online(shop, "backup", second, "--previous", first))
        shutil.rmtree(second)
        weekly = _run_online(shop, "backup", second, "--previous", first, "--full-audit")
        yield from cost_figures(WEEKLY_BACKUP, history, *weekly)
        shutil.rmtree(second)
        balance_minor = shop.merchant_balance_minor()
        _lose_all_databases(shop)
        yield from cost_figures(RECOVER, history, run_command(shop, *_RECOVER, "--backup", first))
        _require_history(shop, balance_minor)
        yield from cost_figures(REHEARSAL, history, run_command(shop, *_RECOVER, "--backup", first, "--rehearse"))
        if not shop.is_closed_loop:
            shop.down()
            yield from cost_figures(RESTORE, history, run_command(shop, "restore", first, "--yes"))
            _require_history(shop, history.balance_minor)


# -- recovery and migration -----------------------------------------------------------


def _lose_all_databases(shop: Shop) -> None:
    for node in (GATEWAY, *shop.config.banks):
        lose_database(shop, node)


def measure_recovery_from_log(history: History, _: Settings) -> Iterator[Figure]:
    """Rebuild all databases without a backup."""
    with history.copy() as shop:
        _lose_all_databases(shop)
        yield from cost_figures(RECOVER_FROM_LOG, history, run_command(shop, *_RECOVER))
        _require_history(shop, history.balance_minor)


def measure_migration(history: History, _: Settings) -> Iterator[Figure]:
    """Move the largest database to PostgreSQL. A history on PostgreSQL has nothing to move."""
    if history.store == SQLITE:
        with history.copy() as shop:
            declare_postgres(shop)
            set_database(shop.folder.root, GATEWAY, "supervised")
            yield from cost_figures(MIGRATE, history, run_command(shop, "recover", "--yes"))
            _require_history(shop, history.balance_minor)
