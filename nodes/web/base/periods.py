"""Names settlement windows for staff, who know a window that covers a calendar month by that month."""

from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

from interbank.v1 import settlement_pb2 as pb
from nodes.core.models import BY_GATEWAY
from nodes.presentation.reconciliation import name_period
from nodes.web.base.sessions import Session
from nodes.web.base.state import Console
from nodes.web.options import ConsoleOptions


def name_window(config: ConsoleOptions, window: pb.Window) -> str:
    """Return ``January 2027`` if the cluster has months and the window covers one, or else ``Window 7``."""
    if not config.has_months:
        return f"Window {window.number}"
    zone = ZoneInfo(config.time_zone)
    if not window.HasField("closed_at"):  # It gets the name that it will have once the schedule has closed it.
        first_day = datetime.now(zone).replace(day=1, hour=0, minute=0, second=0, microsecond=0)
        opened_at = window.opened_at if window.HasField("opened_at") else None
        window = pb.Window(number=window.number, opened_at=opened_at, closed_by=BY_GATEWAY)
        window.closed_at.FromDatetime((first_day + timedelta(days=31)).replace(day=1))
    return name_period(window, zone)


async def read_months(console: Console, session: Session, count: int, newest: int = 0) -> dict[int, str]:
    """Return the names of ``count`` windows by number, from ``newest`` or the open window backwards.

    The result is empty unless the cluster has months. Raises `ClientError`.
    """
    if not console.config.has_months:
        return {}
    query = pb.ListWindowsRequest(page_size=count, before=newest and newest + 1)
    listed = await session.call(console, query)
    return {window.number: name_window(console.config, window) for window in listed.windows}
