"""Settlement windows at a gateway whose banks the test controls: the schedule, huge sums, and a lying bank."""

import asyncio
import time
from datetime import datetime
from itertools import count
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock
from zoneinfo import ZoneInfo

import pytest

from interbank.v1 import settlement_pb2 as pb
from nodes.common.clock import Clock
from nodes.common.tasks import cancel_all
from nodes.core.models import Reason, Transaction
from nodes.core.totals import Flow
from nodes.gateway.batch import close_window
from nodes.gateway.services.payments.payout_labels import find_month
from nodes.gateway.services.settlement.schedule import Schedule, close_windows, parse_times
from nodes.gateway.services.settlement.service import SettlementService
from nodes.rpc.errors import Unavailable
from tests.support.gateway.calling import assert_fields
from tests.support.gateway.engine import settle
from tests.support.timing import run_ready_tasks

DAY_US = 86_400_000_000
CLOSE = pb.CloseWindowRequest(number=1, actor="priya")
SETTLE = pb.SettleWindowRequest(number=1, actor="priya", reference="RTGS 1")


@pytest.fixture(autouse=True)
def _caller(monkeypatch):
    monkeypatch.setattr(
        "nodes.gateway.services.settlement.service.current_caller", Mock(return_value=Mock(principal=None))
    )


@pytest.mark.parametrize(
    ("zone", "times", "after", "expected"),
    [
        ("Asia/Kolkata", "17:00", "2026-12-18T16:59:59+05:30", "2026-12-18T17:00+05:30"),
        ("Asia/Kolkata", "17:00", "2026-12-18T17:00+05:30", "2026-12-19T17:00+05:30"),
        ("Asia/Kolkata", "0:00,9:00", "2026-12-18T00:00+05:30", "2026-12-18T09:00+05:30"),
        ("Asia/Kolkata", "0:00,9:00", "2026-12-31T09:01+05:30", "2027-01-01T00:00+05:30"),
        ("Europe/Berlin", "17:00", "2026-03-28T17:00+01:00", "2026-03-29T17:00+02:00"),
        ("Europe/Berlin", "02:30", "2026-03-28T02:30+01:00", "2026-03-29T03:30+02:00"),
        ("Europe/Berlin", "02:30", "2026-10-25T02:30+02:00", "2026-10-26T02:30+01:00"),
        ("Europe/Berlin", "02:30", "2026-10-25T02:10+01:00", "2026-10-25T02:30+01:00"),
        ("Asia/Kolkata", "month", "2026-12-31T23:59:59+05:30", "2027-01-01T00:00+05:30"),
        ("Asia/Kolkata", "month", "2027-01-01T00:00+05:30", "2027-02-01T00:00+05:30"),
        ("UTC", "month", "2028-02-28T12:00+00:00", "2028-03-01T00:00+00:00"),
        ("Europe/Berlin", "month", "2026-03-01T00:00+01:00", "2026-04-01T00:00+02:00"),
        ("Europe/Berlin", "month", "2026-10-25T02:30+01:00", "2026-11-01T00:00+01:00"),
        ("America/Asuncion", "month", "2023-09-01T00:00-04:00", "2023-10-01T01:00-03:00"),  # no midnight
        ("America/Havana", "month", "2020-10-01T00:00-04:00", "2020-11-01T00:00-04:00"),  # two midnights
        ("America/Havana", "month", "2020-11-01T00:00-04:00", "2020-12-01T00:00-05:00"),
    ],
)
def test_the_next_closing_is_at_the_next_scheduled_local_time(zone, times, after, expected):
    schedule = Schedule(close_every="month") if times == "month" else Schedule(parse_times(times))
    after_us, expected_us = (int(datetime.fromisoformat(each).timestamp()) * 10**6 for each in (after, expected))
    assert schedule.next_close_us(after_us, ZoneInfo(zone)) == expected_us


async def closers_after_a_term(gateway):
    """Run a daily schedule, whose time is twelve hours away, until it is idle. Return who closed each window."""
    task = asyncio.create_task(
        close_windows(gateway.engine, gateway.audit, Schedule([(int(time.time()) + 43_200) % 86_400]))
    )
    for _ in range(5):
        await run_ready_tasks()
        await settle(gateway.engine)
    await cancel_all(task)
    return [window.closed_by for window in await gateway.store.windows()]


async def test_after_days_of_downtime_the_schedule_closes_one_window_and_a_restart_closes_none(gateway):
    await gateway.engine.query(lambda state: close_window(state, "priya", time.time_ns() // 1000 - 3 * DAY_US))
    assert await closers_after_a_term(gateway) == ["priya", "@gateway"]
    assert await closers_after_a_term(gateway) == ["priya", "@gateway"]


async def test_a_first_month_that_closed_late_is_the_month_of_its_first_decision(gateway, monkeypatch):
    first_us, closed_us = (
        int(datetime.fromisoformat(f"{day}T12:00Z").timestamp()) * 10**6 for day in ("2027-01-09", "2027-02-03")
    )
    await gateway.engine.query(lambda state: close_window(state, "@gateway", closed_us))
    monkeypatch.setattr(gateway.store, "read_decisions", AsyncMock(return_value=[Mock(decided_at_us=first_us)]))
    service = SettlementService(gateway.engine, gateway.audit, Mock())
    _, listed = (await service.ListWindows(pb.ListWindowsRequest(), None)).windows
    month = await gateway.engine.query(lambda state: find_month(1, state))
    assert (listed.last_date, month.isoformat()) == ("2027-01-31", "2027-01-01")


async def test_a_month_closes_once_at_local_midnight_or_at_the_first_start_after_it(gateway, monkeypatch):
    def to_us(local):
        return int(datetime.fromisoformat(local).replace(tzinfo=zone).timestamp()) * 10**6

    gateway.coordinator.time_zone = zone = ZoneInfo("Europe/Berlin")
    await gateway.engine.query(lambda state: close_window(state, "priya", to_us("2026-03-15")))
    monkeypatch.setattr(
        "nodes.gateway.services.settlement.schedule.asyncio", Mock(sleep=AsyncMock(side_effect=TimeoutError))
    )
    starts = "2026-03-31T23:59:59", "2026-04-01", "2026-04-01", "2026-06-02", "2026-06-30", "2026-07-01"
    for now_us in map(to_us, starts):
        monkeypatch.setattr("nodes.gateway.services.settlement.schedule.clock", Clock(Mock(return_value=now_us)))
        with pytest.raises(TimeoutError):
            await close_windows(gateway.engine, gateway.audit, Schedule(close_every="month"))
    closed_at_us = [window.closed_at_us for window in await gateway.store.windows()][1:]
    assert closed_at_us == [*map(to_us, ["2026-04-01", "2026-06-02", "2026-07-01"])]


@pytest.mark.parametrize(
    ("closings", "due"),
    [
        (["2027-01-01T00:00+01:00", "2027-02-01T00:00+01:00"], "2027-03-01T00:00-05:00"),  # moved from Berlin
        (["2027-01-01T00:00+01:00", "2027-02-01T03:10+01:00"], "2027-03-01T00:00-05:00"),
        (["2026-12-01T00:00-05:00", "2027-01-31T18:00-05:00"], "2027-02-01T00:00-05:00"),  # December, closed late
        (["2027-01-30T18:00-05:00", "2027-01-31T18:00-05:00"], "2027-02-01T00:00-05:00"),  # It was daily.
    ],
)
async def test_a_month_is_not_closed_again_in_a_zone_further_west(gateway, monkeypatch, closings, due):
    *closed_us, due_us = (int(datetime.fromisoformat(each).timestamp()) * 10**6 for each in (*closings, due))
    for at_us in closed_us:
        await gateway.engine.query(lambda state, at_us=at_us: close_window(state, "@gateway", at_us))
    gateway.coordinator.time_zone = ZoneInfo("America/New_York")
    monkeypatch.setattr(
        "nodes.gateway.services.settlement.schedule.asyncio", Mock(sleep=AsyncMock(side_effect=TimeoutError))
    )
    for now_us in due_us - 10**6, due_us:
        monkeypatch.setattr("nodes.gateway.services.settlement.schedule.clock", Clock(Mock(return_value=now_us)))
        with pytest.raises(TimeoutError):
            await close_windows(gateway.engine, gateway.audit, Schedule(close_every="month"))
    assert [window.closed_at_us for window in await gateway.store.windows()] == [*closed_us, due_us]


@pytest.mark.parametrize("ahead_us", [30 * DAY_US, DAY_US, 10**6])
async def test_the_schedule_continues_after_the_clock_was_corrected(gateway, monkeypatch, ahead_us):
    now_us = DAY_US // 2

    async def sleep(seconds):
        nonlocal now_us
        now_us += DAY_US // 4 * (seconds > 0)
        if now_us >= 3 * DAY_US:
            raise TimeoutError

    monkeypatch.setattr("nodes.gateway.services.settlement.schedule.clock", Clock(lambda: now_us))
    monkeypatch.setattr("nodes.gateway.services.settlement.schedule.asyncio", SimpleNamespace(sleep=sleep))
    await gateway.engine.query(lambda state: close_window(state, "priya", now_us + ahead_us))
    with pytest.raises(TimeoutError):
        await close_windows(gateway.engine, gateway.audit, Schedule([0]))
    assert [each.closed_at_us for each in await gateway.store.windows()][1:] == [DAY_US, 2 * DAY_US]


async def test_a_gateway_on_a_blank_database_closes_no_window(gateway, monkeypatch):
    days = count(DAY_US, DAY_US)
    monkeypatch.setattr("nodes.gateway.services.settlement.schedule.clock", Clock(lambda: next(days)))
    monkeypatch.setattr(
        "nodes.gateway.services.settlement.schedule.asyncio", Mock(sleep=AsyncMock(side_effect=TimeoutError))
    )
    with pytest.raises(TimeoutError):
        await close_windows(gateway.engine, gateway.audit, Schedule([0]))
    assert not await gateway.store.windows()


async def test_no_window_closes_while_the_clock_is_wrong(gateway, monkeypatch):
    await gateway.engine.query(lambda state: close_window(state, "priya", time.time_ns() // 1000 - 3 * DAY_US))
    monkeypatch.setattr(gateway.engine, "clock", Clock())
    gateway.engine.clock.start(max_offset_s=30)
    assert await closers_after_a_term(gateway) == ["priya"]


async def test_the_first_window_is_due_from_its_first_decision_on(gateway):
    assert await closers_after_a_term(gateway) == []
    await gateway.record(Transaction(bytes(16), "alice", "SBI", "bob", "HDFC", 5, "INR", ""))  # in 1970
    assert await closers_after_a_term(gateway) == ["@gateway"]


async def test_a_gateway_whose_database_may_be_stale_closes_no_window(gateway):
    await gateway.record(Transaction(bytes(16), "alice", "SBI", "bob", "HDFC", 5, "INR", ""))
    gateway.engine.divergence.may_lack_records = lambda _: True
    assert await closers_after_a_term(gateway) == []
    with pytest.raises(Unavailable):
        await SettlementService(gateway.engine, gateway.audit, None).CloseWindow(CLOSE, None)


async def close_with_debt(gateway, amount_minor, transactions):
    gateway.coordinator.totals.flows["SBI"] = {"HDFC": Flow("INR", 1, amount_minor)}
    service = SettlementService(gateway.engine, gateway.audit, transactions)
    return service, (await service.CloseWindow(CLOSE, None)).window


async def test_only_a_closed_window_with_debts_needs_settlement(gateway):
    service, _ = await close_with_debt(gateway, 5, None)
    gateway.coordinator.totals.flows["SBI"]["SBI"] = Flow("INR", 1, 7)
    await service.CloseWindow(pb.CloseWindowRequest(number=2, actor="priya"), None)
    gateway.coordinator.totals.flows["HDFC"] = {"SBI": Flow("INR", 1, 9)}
    listed = await service.ListWindows(pb.ListWindowsRequest(), None)
    assert {window.number: window.needs_settlement for window in listed.windows} == {1: True, 2: False, 3: False}


async def test_sums_beyond_64_bits_are_exact_and_never_sent_to_a_bank(gateway):
    service, window = await close_with_debt(gateway, 2**70 + 1, None)
    assert [int(bank.net_minor) for bank in window.banks] == [2**70 + 1, -(2**70) - 1]
    assert (await gateway.store.windows())[0].flows["SBI"]["HDFC"].gross_minor == 2**70 + 1
    [debt] = (await service.SettleWindow(SETTLE, None)).remaining
    assert "maximum amount" in debt.error


async def test_a_bank_cannot_keep_its_claim_by_voting_that_it_is_already_settled(gateway):
    declined = SimpleNamespace(decision=SimpleNamespace(reason=Reason.ALREADY_SETTLED))
    service, _ = await close_with_debt(gateway, 5, Mock(submit=AsyncMock(return_value=declined)))
    response = await service.SettleWindow(SETTLE, None)
    assert (response.window.state, len(response.remaining)) == (pb.WINDOW_STATE_CLOSED, 1)


@pytest.mark.slow
async def test_a_banks_position_sums_its_counterparties_and_keeps_internal_payments_apart(gateway):
    gateway.coordinator.totals.flows.update(
        SBI={"HDFC": Flow("INR", 1, 10), "ICICI": Flow("INR", 2, 20), "SBI": Flow("INR", 4, 40)},
        HDFC={"SBI": Flow("INR", 8, 80)},
        ICICI={"SBI": Flow("INR", 16, 160)},
    )
    window = (await SettlementService(gateway.engine, gateway.audit, None).CloseWindow(CLOSE, None)).window
    assert_fields(window.banks[2], out_count=3, in_count=24, within_count=4)
    assert_fields(window.banks[2], out_minor="30", in_minor="240", within_minor="40", net_minor="210")
    assert window.transfers == 31


@pytest.mark.slow
async def test_pages_list_each_window_once_with_who_closed_and_settled_it(gateway):
    service = SettlementService(gateway.engine, gateway.audit, None)
    for number in (1, 2):
        await service.CloseWindow(pb.CloseWindowRequest(number=number, actor="ravi"), None)
    await service.SettleWindow(SETTLE, None)
    for before, numbers in (0, [3, 2]), (2, [1]):
        page = await service.ListWindows(pb.ListWindowsRequest(page_size=2, before=before), None)
        assert [window.number for window in page.windows] == numbers
    assert_fields(page.windows[0], closed_by="ravi", settled_by="priya", reference="RTGS 1")


@pytest.mark.slow
async def test_the_schedule_follows_the_clusters_time_zone(gateway, monkeypatch):
    gateway.coordinator.time_zone = ZoneInfo("Asia/Kolkata")
    await gateway.engine.query(lambda state: close_window(state, "priya", 1))
    monkeypatch.setattr(
        "nodes.gateway.services.settlement.schedule.clock", Clock(lambda: DAY_US // 2)
    )  # 17:30 there
    monkeypatch.setattr(
        "nodes.gateway.services.settlement.schedule.asyncio", Mock(sleep=AsyncMock(side_effect=TimeoutError))
    )
    with pytest.raises(TimeoutError):
        await close_windows(gateway.engine, gateway.audit, Schedule(parse_times("17:00")))
    assert len(await gateway.store.windows()) == 2
