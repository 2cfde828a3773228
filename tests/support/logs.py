"""A log that discards its lines, a sample denial, and a reader for logs in JSON lines."""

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


def read_lines(log: Path, skip: int = 0) -> list[dict[str, Any]]:
    """Return the complete lines of a file of JSON lines, except for the first ``skip``.

    Use it for every file that another process appends to. Even a line that is written with a single system call
    becomes visible one page at a time, so the file may end in the middle of a line.
    """
    *lines, _unfinished = log.read_bytes().split(b"\n")
    return [json.loads(line) for line in lines[skip:]]
