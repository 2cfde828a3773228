"""A stopped cluster with one payment, and ways to take, damage and restore its backups."""

from contextlib import closing, contextmanager

import apsw
import pytest
from msgspec import msgpack
from msgspec.structs import replace

from interbank.blocking import run_without_loop
from nodes.core.models import Decision
from nodes.recovery.manifest import write_manifest
from nodes.recovery.options import RecoveryOptions
from nodes.recovery.point_in_time.history import END_OF_BACKUP
from nodes.storage import database_at
from orchestrator.admin.money.audit import read_stopped
from orchestrator.backup import take as backup_module
from orchestrator.backup.recover_cluster import recover_cluster
from orchestrator.backup.take import audit_copy, take_backup
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import ClusterFolder
from orchestrator.pki.certificates import ensure_certificates
from orchestrator.pki.hmac_keys import write_hmac_key
from orchestrator.pki.key_file import save_keys
from tests.support.credentials import COMMIT_LOG_KEY
from tests.support.in_process_cluster import BANKS, OPENING_MINOR, InProcessCluster
from tests.support.recovery import declare_in_file

CONFIG = "banks:\n" + "".join(
    f"  {bank}:\n    address: localhost:{port}\n" for port, bank in enumerate(BANKS, 7000)
)


def restore_backup(folder, backup, **options):
    """Do what `cluster restore --accept-loss` does. The ``options`` are fields of `RecoveryOptions`."""
    return recover_cluster(
        folder, RecoveryOptions(actor="priya", reason="test", backup=backup, to_us=END_OF_BACKUP, **options)
    )


@pytest.fixture
def folder(tmp_path):
    """Create a stopped cluster in which one payment was made."""
    folder = ClusterFolder(tmp_path / "cluster")
    folder.state.mkdir(parents=True)
    folder.config.write_text(CONFIG)
    (folder.root / "users.json").write_text('{"users": []}')
    list(ensure_certificates(load_config(folder.config)))
    write_hmac_key(folder, folder.commit_log_key, COMMIT_LOG_KEY)
    pay(folder)
    declare_users(folder)
    return folder


def declare_users(folder):
    """List the accounts in the gateway's registry, without which no ledger can be rolled forward."""
    declare_in_file(folder.database("gateway"), dict.fromkeys(("alice", "bob"), OPENING_MINOR))


def save_files(cluster, root):
    """Return a backup in ``root`` of a stopped `InProcessCluster` that has no configuration."""
    (root / "state").mkdir(parents=True)
    return write_manifest(root, cluster.copy(root / "state").audit(), bytes(32), "", 0)


def pay(folder):
    cluster = InProcessCluster(folder.state)
    cluster.pay()
    cluster.stop()


def at_gateway(folder, call):
    """Return the result of a call on the gateway's store."""
    store = run_without_loop(database_at(folder.database("gateway")).open_gateway())
    try:
        return run_without_loop(call(store))
    finally:
        run_without_loop(store.close())


def save(folder):
    into = folder.root / "saved"
    return into, take_backup(load_config(folder.config), into).report


def saved_keys(folder):
    save_keys(load_config(folder.config), path := folder.root.with_name("keys"))
    return path


@pytest.fixture
def run_banks(folder, monkeypatch):
    """Return a function that makes the cluster seem to run, with the banks' records passed through ``change``."""

    def run(change):
        @contextmanager
        def read_running(_, since, *, for_backup, skipped):
            assert for_backup or not since
            banks = {bank: folder.database(bank) for bank in BANKS}
            with read_stopped(folder.database("gateway"), banks, since) as (gateway, ledgers):
                for page in gateway.decisions():  # A value of the wrong type does not survive the wire.
                    msgpack.decode(msgpack.encode(page), type=list[Decision])
                yield (  # A running node does not check its constraints and indexes for an audit.
                    replace(gateway, absent=skipped, file_errors=()),
                    [replace(bank, file_errors=()) for bank in change(ledgers) if bank.name not in skipped],
                )

        monkeypatch.setattr(backup_module, "is_responding", lambda _: True)
        monkeypatch.setattr(backup_module, "read_running", read_running)

    return run


def back_up(folder, name, **options):
    return take_backup(load_config(folder.config), folder.root / "backups" / name, **options)


def save_as(folder, name, since=None):
    backups = folder.root / "backups"
    result = back_up(folder, name, from_scratch=not since)
    assert (result.previous, result.warnings) == (since and backups / since, {})
    return backups / name


def read_files(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file() and path.suffix != ".lock"}


def flip_a_byte(path):
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 1
    path.write_bytes(content)


def restore_and_audit(folder, backup):
    """Restore a backup, require that a full audit passes, and return the number of decisions."""
    restore_backup(folder, backup)
    report = audit_copy(folder, BANKS)
    assert report.findings == []
    return report.decisions


def read_rows(backup):
    assert audit_copy(ClusterFolder(backup), BANKS).findings == []
    rows = {}
    for node in ("gateway", *BANKS):
        with closing(apsw.Connection(str(ClusterFolder(backup).database(node)))) as database:
            for (table,) in database.execute("SELECT name FROM sqlite_schema WHERE type = 'table'").fetchall():
                # These tables depend on how a database was written. The audit has checked the holds.
                if table not in ("hold_batch", "search_secret"):
                    rows[node, table] = sorted(database.execute(f"SELECT * FROM {table}"), key=str)
    return rows
