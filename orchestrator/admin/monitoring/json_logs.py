"""`up --foreground --json-logs`: writes the logs of the nodes and the supervisor to standard output.

The output is meant for a container's log collector. A thread follows the log files, so a node never has to wait
for the reader. A slow reader falls behind, and misses lines only if a log is rotated twice before they are read.
If the reader exits, the logs are still written to their files.
"""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from nodes.telemetry.log_reader import LogFilter, LogFollower, LogLine
from nodes.telemetry.log_stream import write_all
from orchestrator.supervisor.daemon import EventListener
from orchestrator.supervisor.events import SupervisorEvent

_SUPERVISOR = "supervisor"
_POLL_INTERVAL_S = 0.1
_DRAIN_TIMEOUT_S = 2.0


@contextmanager
def stream_json_logs(logs: Path, descriptor: int) -> Iterator[EventListener]:
    """Copy new log lines to ``descriptor``, one JSON object per line, until the block exits.

    Yields a listener. Pass the supervisor's events to it, so that the logs of newly started nodes are followed
    too.
    """
    followers = {_SUPERVISOR: LogFollower(logs, [_SUPERVISOR])}
    stopping = threading.Event()

    def follow_new_node(event: SupervisorEvent) -> None:
        if event["node"] and event["node"] not in followers:
            followers[event["node"]] = LogFollower(logs, [event["node"]])

    def copy() -> None:
        is_last_round = False
        with suppress(OSError):  # the reader is gone
            while not is_last_round:
                is_last_round = stopping.wait(_POLL_INTERVAL_S)
                lines: list[LogLine] = []
                for follower in list(followers.values()):
                    with suppress(OSError):  # the file was being rotated: the next round reads it
                        lines += follower.read_new(LogFilter())
                for line in sorted(lines, key=lambda line: line.time):
                    _write_line(descriptor, line)

    thread = threading.Thread(target=copy, name="json-logs", daemon=True)
    thread.start()
    try:
        yield follow_new_node
    finally:
        stopping.set()
        thread.join(_DRAIN_TIMEOUT_S)


def _write_line(descriptor: int, line: LogLine) -> None:
    fields = {"time": line.time, **line.fields}
    fields["node"] = fields.get("node") or line.node
    write_all(descriptor, json.dumps(fields).encode() + b"\n")
