"""A log that discards its lines, a sample denial, and a reader for the audit log."""

import json
from io import BytesIO
from pathlib import Path
from typing import Any

from nodes.telemetry.audit_log import Denial
from nodes.telemetry.logs import event_log

SILENT = event_log(BytesIO())


DENIAL = Denial(
    "/interbank.v1.PaymentService/Pay", "payments.test/client/shell", "t", "PERMISSION_DENIED", "no", {}
)


def read_lines(folder: Path) -> list[dict[str, Any]]:
    """Return the lines of the audit log in ``folder``."""
    return [json.loads(line) for line in (folder / "audit.log").read_text().splitlines()]
