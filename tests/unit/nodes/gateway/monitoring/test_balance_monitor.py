"""The balance monitor raises an alarm for a lasting imbalance, and for nothing else."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from interbank.v1 import bank_pb2 as pb
from nodes.core.history.hash_chain import genesis_head
from nodes.gateway.banks.snapshots import Snapshot, SnapshotUnavailable
from nodes.gateway.monitoring import balance_monitor
from nodes.gateway.monitoring.balance_monitor import BalanceMonitor
from tests.support.logs import SILENT

UNAVAILABLE = SnapshotUnavailable("HDFC is unavailable")


def snapshot(hdfc_owes_icici, icici_owes_hdfc, own_ledger=""):
    banks = [
        pb.BankSnapshot(
            bank=bank,
            has_own_ledger=bank == own_ledger,
            totals=[pb.SnapshotTotals(currency="INR", paid_in_minor=1000, due_to_minor={other: due})],
        )
        for bank, other, due in (("HDFC", "ICICI", hdfc_owes_icici), ("ICICI", "HDFC", icici_owes_hdfc))
    ]
    return Snapshot(1, genesis_head("gateway"), banks)


def without(whole, *absent):
    banks = [bank for bank in whole.banks if bank.bank not in absent]
    return whole._replace(banks=banks, absent=dict.fromkeys(absent, "it is not connected"))


@pytest.mark.parametrize(
    ("snapshots", "summary", "error"),
    [
        ([snapshot(30, -30)], "OK 20.00 INR", ""),
        ([snapshot(30, -30, "HDFC")], "OK 20.00 INR, not counting the balances at HDFC", ""),
        ([snapshot(30, 0), snapshot(30, -30)], "OK 20.00 INR", ""),
        ([snapshot(30, 0)] * 3, "FAILED: HDFC and ICICI disagree", ""),
        ([UNAVAILABLE], None, "HDFC is unavailable"),
        ([snapshot(0, 0), UNAVAILABLE], "OK 20.00 INR", "HDFC is unavailable"),
        ([UNAVAILABLE, snapshot(0, 0)], "OK 20.00 INR", ""),
    ],
    ids=["balanced", "own ledger", "transient", "lasting", "no snapshot", "bank lost", "bank back"],
)
async def test_the_monitor_keeps_the_latest_result_and_error(monkeypatch, snapshots, summary, error):
    for interval in ("_INTERVAL_S", "_RETRY_INTERVAL_S", "_ATTEMPT_INTERVAL_S"):
        monkeypatch.setattr(balance_monitor, interval, 0)
    take = AsyncMock(side_effect=[*snapshots, asyncio.CancelledError])
    monitor = BalanceMonitor(SimpleNamespace(take=take), SILENT)
    with pytest.raises(asyncio.CancelledError):
        await monitor.run()
    assert monitor.error == error
    if summary is None:
        assert monitor.latest is None
    else:
        assert monitor.latest.summary.startswith(summary)
        assert monitor.latest.has_failed == summary.startswith("FAILED")


@pytest.mark.parametrize("is_during_check", [False, True])
async def test_a_total_from_before_an_opening_is_withdrawn_and_taken_again(monkeypatch, is_during_check):
    monkeypatch.setattr(balance_monitor, "_RETRY_INTERVAL_S", 0)
    monkeypatch.setattr(balance_monitor, "_INTERVAL_S", 3600)
    shown = []

    async def take():
        shown.append(monitor.latest)
        if len(shown) > 1:
            raise asyncio.CancelledError
        if is_during_check:
            monitor.discard_total()
        else:
            asyncio.get_running_loop().call_soon(monitor.discard_total)
        return snapshot(0, 0)

    monitor = BalanceMonitor(SimpleNamespace(take=take), SILENT)
    with pytest.raises(asyncio.CancelledError):
        await monitor.run()
    assert shown == [None, None]


def test_an_opening_does_not_silence_an_alarm():
    monitor = BalanceMonitor(SimpleNamespace(), SILENT)
    monitor.latest = alarm = balance_monitor.BalanceCheck("FAILED", True, 0)
    monitor.discard_total()
    assert monitor.latest is alarm


async def test_a_partial_check_names_the_absent_bank_and_counts_the_money_at_the_others():
    snapshots = [without(snapshot(30, -30), "ICICI"), without(snapshot(0, 0), "HDFC", "ICICI"), snapshot(0, 0)]
    monitor = BalanceMonitor(SimpleNamespace(take=AsyncMock(side_effect=snapshots)), SILENT)
    started_at_s, check = monitor.complete_at_s, await monitor.check()
    assert (check.summary, check.has_failed) == ("PARTIAL 9.70 INR; ICICI not checked", False)
    with pytest.raises(SnapshotUnavailable):
        await monitor.check()
    assert monitor.complete_at_s == started_at_s
    assert (await monitor.check()).at_s == monitor.complete_at_s


async def test_an_alarm_needs_no_third_bank_and_lasts_until_both_banks_are_read_and_agree(monkeypatch):
    monkeypatch.setattr(balance_monitor, "_ATTEMPT_INTERVAL_S", 0)
    take = AsyncMock()
    monitor = BalanceMonitor(SimpleNamespace(take=take), SILENT)
    for owed, absent, has_failed in [(0, "SBI", True), (0, "ICICI", True), (0, "HDFC", True), (-30, "SBI", False)]:
        take.return_value = without(snapshot(30, owed), absent)
        check = await monitor.check()
        assert (check.has_failed, check.unchecked) == (has_failed, (absent,))


async def test_a_bank_that_never_opens_its_accounts_does_not_prevent_the_first_check(monkeypatch):
    for interval in ("_INTERVAL_S", "_RETRY_INTERVAL_S", "_START_WAIT_MAX_S"):
        monkeypatch.setattr(balance_monitor, interval, 0)
    take = AsyncMock(side_effect=[snapshot(0, 0), asyncio.CancelledError])
    monitor = BalanceMonitor(SimpleNamespace(take=take), SILENT)
    with pytest.raises(asyncio.CancelledError):
        await monitor.run(is_starting=lambda: True)
    assert monitor.latest
