"""A log that nobody reads."""

from io import BytesIO
from typing import Any

from nodes.telemetry.logs import EventLog

_unread: Any = BytesIO()
SILENT = EventLog(_unread)
