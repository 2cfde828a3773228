"""Finds the days that a closed settlement window covers, so that every page calls it by the same name."""

from datetime import date, datetime, tzinfo

from interbank.v1 import settlement_pb2
from nodes.core.models import BY_GATEWAY
from nodes.core.settlement import Window, find_last_day
from nodes.presentation.reconciliation import month_of
from nodes.storage.interface import GatewayStore
from nodes.wire.codec import timestamp_to_proto


async def read_last_day(store: GatewayStore, window: Window, zone: tzinfo) -> date:
    """Return the last local day of a closed window. The first window begins with the first decision."""
    if not (opened_at_us := window.opened_at_us):
        first = await store.read_decisions(0, 1)
        opened_at_us = first[0].decided_at_us if first else window.closed_at_us
    opened, closed = (
        datetime.fromtimestamp(at_us // 10**6, zone).date() for at_us in (opened_at_us, window.closed_at_us)
    )
    return find_last_day(opened, closed, is_scheduled=window.closed_by == BY_GATEWAY)


async def read_month(store: GatewayStore, window: Window, zone: tzinfo) -> date | None:
    """Return the first day of the calendar month that a closed window covers, if it covers one."""
    period = settlement_pb2.Window(
        opened_at=timestamp_to_proto(window.opened_at_us) if window.opened_at_us else None,
        last_date=(await read_last_day(store, window, zone)).isoformat(),
    )
    return month_of(period, zone)
