"""A log that nobody reads."""

from io import BytesIO

from nodes.telemetry.logs import event_log

SILENT = event_log(BytesIO())
