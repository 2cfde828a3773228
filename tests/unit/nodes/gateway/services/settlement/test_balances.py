"""A window's balances are those of the ledgers when it closed, whatever has happened since."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from interbank.blocking import run_without_loop
from nodes.bank.batch import LedgerSnapshot
from nodes.bank.engine import snapshot_to_proto
from nodes.core.models import Kind
from nodes.core.settlement import clearing_of
from nodes.gateway.banks.snapshots import Snapshot
from nodes.gateway.services.settlement import balances as window_balances
from tests.support.every_kind import close, opening, order, settle
from tests.support.in_process_cluster import InProcessCluster


def read_balances(cluster, window, *, own_ledger="", absent=""):
    """Map each bank to its deposits, withdrawals and closing balance."""

    def query(function):
        return function(cluster.gateway)

    ledgers = {
        name: LedgerSnapshot(
            1, bank.chain.head, clearing_of(run_without_loop(bank.store.own_accounts())), 0, name == own_ledger
        )
        for name, bank in cluster.banks.items()
        if name != absent
    }
    banks = [snapshot_to_proto(ledger, name) for name, ledger in ledgers.items()]
    snapshot = Snapshot(1, cluster.gateway.chain.head, banks, {absent: "down"} if absent else {})
    engine = SimpleNamespace(
        query=query, read=query, snapshots=SimpleNamespace(take=AsyncMock(return_value=snapshot))
    )
    rows = run_without_loop(window_balances.read_balances(engine, window))
    return {row.bank: (row.deposits_minor, row.withdrawals_minor, row.closing_minor) for row in rows}


@pytest.mark.slow
def test_each_window_sums_its_own_deposits_and_withdrawals(tmp_path, monkeypatch):
    monkeypatch.setattr("nodes.storage.books.STEP_ROWS", 2)
    cluster, windows = InProcessCluster(tmp_path), []
    for number in range(3):
        cluster.pay(100, payee_bank="SBI")
        cluster.pay(10, payer_bank="HDFC", payee_bank="SBI")
        cluster.submit(opening(f"user{number}", 4))
        for kind, amounts in (Kind.DEPOSIT, (20, 30)), (Kind.WITHDRAWAL, (9999, 1, 2)):
            for amount_minor in amounts:
                cluster.submit(order(kind, "bob", amount_minor))
        windows.append(close(cluster))
        if number < 2:
            settle(cluster, windows[-1])
    for count, window in enumerate(windows, 1):
        assert read_balances(cluster, window) == {
            "HDFC": ("0", "0", str(2000 - 10 * count)),
            "ICICI": ("0", "0", str(2000 - 100 * count)),
            "SBI": ("54", "3", str(2000 + 161 * count)),
        }
    partial = read_balances(cluster, windows[0], own_ledger="HDFC", absent="ICICI")
    assert [closing for *_, closing in partial.values()] == ["", "", "2161"]
    cluster.stop()
