"""The money check: OK if the books balance, an alarm if a difference lasts, no alarm if it passes."""

import asyncio

import pytest

from interbank.v1 import bank_pb2 as pb
from nodes.core.hash_chain import genesis_head
from nodes.gateway import balance_monitor as money_check
from nodes.gateway.balance_monitor import BalanceMonitor
from nodes.gateway.snapshots import Snapshot, SnapshotUnavailable
from tests.support.silent_log import SILENT


def cut(hdfc_owes_icici, icici_owes_hdfc):
    banks = [
        pb.BankSnapshot(
            bank=bank, totals=[pb.SnapshotTotals(currency="INR", paid_in_minor=1000, due_to_minor={other: due})]
        )
        for bank, other, due in (("HDFC", "ICICI", hdfc_owes_icici), ("ICICI", "HDFC", icici_owes_hdfc))
    ]
    return Snapshot(1, genesis_head("gateway"), banks)


class FakeCuts:
    def __init__(self, *cuts):
        self.cuts = list(cuts)

    async def take(self):
        taken = self.cuts.pop(0)
        if isinstance(taken, Exception):
            raise taken
        return taken


@pytest.fixture(autouse=True)
def no_waiting(monkeypatch):
    monkeypatch.setattr(money_check, "_BETWEEN_LOOKS_S", 0)


def check(*cuts):
    return BalanceMonitor(FakeCuts(*cuts), SILENT)


async def test_balanced_books_are_ok_and_show_what_was_paid_in():
    verdict = await check(cut(30, -30)).check()
    assert (verdict.said, verdict.has_failed) == ("OK 20.00 INR", False)


async def test_a_passing_difference_raises_no_alarm():
    verdict = await check(cut(30, 0), cut(30, -30)).check()
    assert not verdict.has_failed


async def test_a_lasting_difference_raises_an_alarm():
    money = check(cut(30, 0), cut(30, 0), cut(30, 0))
    verdict = await money.check()
    assert verdict.has_failed
    assert verdict.said == "FAILED: HDFC and ICICI disagree by 30 INR on what they owe each other"
    assert money.verdict == verdict


async def run_to_the_end(money):
    """Let it run until the fake has no more cuts."""
    with pytest.raises(IndexError):
        await money.run()


async def test_the_reason_why_a_check_failed_is_kept_until_one_succeeds(monkeypatch):
    monkeypatch.setattr(money_check, "_AGAIN_S", 0)
    monkeypatch.setattr(money_check, "_EVERY_S", 0)
    away = SnapshotUnavailable("HDFC is away")
    money = check(away)
    await run_to_the_end(money)
    assert (money.verdict, money.unknown) == (None, "HDFC is away")
    money = check(cut(0, 0), away)
    await run_to_the_end(money)
    assert (money.verdict.said, money.unknown) == ("OK 20.00 INR", "HDFC is away")
    money = check(away, cut(0, 0))
    await run_to_the_end(money)
    assert (money.verdict.said, money.unknown) == ("OK 20.00 INR", "")


async def test_a_failed_check_is_soon_repeated(monkeypatch):
    monkeypatch.setattr(money_check, "_AGAIN_S", 0)
    monkeypatch.setattr(money_check, "_EVERY_S", 10_000)
    async with asyncio.timeout(10):
        await run_to_the_end(check(SnapshotUnavailable("HDFC is away")))
