"""The latest payments, newest first, each with the fields of a line of transactions.json."""

import json
from collections import deque
from typing import Any

from nodes.telemetry.archives import list_files, read_lines
from orchestrator.config.paths import ClusterFolder


def read_latest(folder: ClusterFolder, count: int, user: str = "") -> list[dict[str, Any]]:
    """Return at most ``count`` payments from the transaction log, only those from or to ``user`` if given."""
    # Each replica writes a complete log, but that of a stopped one lacks the end.
    log = max(folder.transaction_logs(), key=lambda path: path.stat().st_mtime, default=None)
    needle = f'"{user}@'.encode() if user else b""
    lines: list[bytes] = []
    for file in reversed(list_files(log) if log else []):
        complete = (line for line in read_lines(file, needle) if line.endswith(b"}\n"))
        lines += reversed(deque(complete, maxlen=count - len(lines)))
        if len(lines) == count:
            break
    return list(map(json.loads, lines))
