"""A running cluster's bank with its own ledger, seen as its institution and its operator see it."""

import json
from pathlib import Path

import psycopg

from interbank.v1.bank_pb2 import ReconcileResponse
from orchestrator.admin.client import connect_bank
from orchestrator.admin.money.reconcile import compare_ledger
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import ClusterFolder
from orchestrator.lab.harness.cluster import ClusterHandle
from tests.support.timing import wait_until


def example_dsn(folder: Path, bank: str = "HDFC") -> str:
    """Return the connection string of a bank's ``ledger: example``. It may change at a start."""
    return json.loads(ClusterFolder(folder).example_ledger(bank).options.read_text())["dsn"]


def execute(folder: Path, statement: str, bank: str = "HDFC") -> list[tuple]:
    """Run one statement in a bank's example ledger, and return any rows."""
    with psycopg.connect(example_dsn(folder, bank)) as database:
        cursor = database.execute(statement)
        return cursor.fetchall() if cursor.description else []


def wait_for_outbox(folder: Path, bank: str = "HDFC") -> None:
    """Wait until the bank has all decisions, and its ledger has answered all transfers."""
    cluster = ClusterHandle(ClusterFolder(folder))

    def is_idle() -> bool:
        status = cluster.leader_status(bank).bank
        return status.HasField("own_ledger") and not (status.in_doubt or status.own_ledger.outbox)

    wait_until(is_idle, f"the outbox of {bank} is empty")


def example_balances(folder: Path, bank: str = "HDFC") -> dict[str, int]:
    """Return the minor units in each linked account of an example ledger, after `wait_for_outbox`."""
    wait_for_outbox(folder, bank)
    return dict(execute(folder, "SELECT user_name, balance FROM accounts WHERE user_name IS NOT NULL", bank))


def assert_reconciles(folder: Path, bank: str = "HDFC") -> ReconcileResponse:
    """Require that the ledger matches the bank's records, whatever its connector."""
    wait_for_outbox(folder, bank)
    with connect_bank(load_config(folder / "cluster.yaml"), bank) as client:
        report = compare_ledger(client)
    assert not any((report.differences, report.findings, report.stopped)), report
    return report
