"""Failpoints: named places in the code where a test can make the process crash, fail or stall.

`failpoint` does nothing unless a trigger file was passed to `enable_failpoints` at start-up. A node receives that
file through the --failpoints option, which is passed only in clusters that use the test profile. Failpoints cannot
be enabled through the environment or over the network.

A process renames the trigger file before it performs the action, so a trigger fires only once, even if the action
kills the process. Triggers also expire, so a forgotten trigger does no harm. The orchestrator's chaos package
lists all failpoints.
"""

import json
import os
import signal
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from nodes.common.payment_triggers import PaymentTriggers

_FIRED_SUFFIX = ".fired"
_HOLD_POLL_INTERVAL_S = 0.01


class FailpointError(Exception):
    """The error that the failpoint action ``raise`` raises."""


@dataclass(frozen=True, slots=True)
class Trigger:
    """An instruction to perform ``action`` when the process reaches ``point`` for the ``hit``-th time.

    The trigger expires at the Unix time ``until_s``.
    """

    number: str
    """Identifies the trigger. Each process counts the hits of each trigger from zero."""
    point: str
    action: str
    """One of kill, kill-twice, raise, sleep, full, io-error, commit-then-error and hold.

    Only hold stays armed after it fires. It blocks every process that reaches the point until it is disarmed.
    """
    hit: int
    until_s: float
    sleep_s: float = 0.0


def arm_failpoint(path: Path, trigger: Trigger) -> None:
    """Write ``trigger`` to the trigger file at ``path``, replacing any other."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    path.with_suffix(_FIRED_SUFFIX).unlink(missing_ok=True)
    temporary = path.with_suffix(".new")
    temporary.write_text(json.dumps(asdict(trigger)))
    temporary.replace(path)


def disarm_failpoint(path: Path) -> None:
    """Remove the trigger at ``path``, whether or not it has fired."""
    path.unlink(missing_ok=True)
    path.with_suffix(_FIRED_SUFFIX).unlink(missing_ok=True)


def fired_at_s(path: Path) -> float | None:
    """Return the Unix time at which the trigger at ``path`` fired, or None if it has not."""
    try:
        # Renaming the file set its ctime.
        return path.with_suffix(_FIRED_SUFFIX).stat().st_ctime
    except FileNotFoundError:
        return None


def enable_failpoints(
    path: Path | None, *, full: type[Exception] = OSError, io_error: type[Exception] = OSError
) -> None:
    """Make this process obey the trigger file at ``path``, or disable failpoints if ``path`` is None.

    ``full`` and ``io_error`` are the exception types that the process's database driver raises for a full disk and
    for a failing disk.
    """
    global _on_failpoint, _payment_triggers  # noqa: PLW0603 - a process has one trigger file
    _on_failpoint = None if path is None else _TriggerFile(path, full, io_error).check
    _payment_triggers = None if path is None else PaymentTriggers(path)


def failpoint(point: str) -> None:
    """Mark that the process has reached ``point``, and fire the trigger for it if one is armed."""
    if _on_failpoint is not None:
        _on_failpoint(point)


def payment_triggers() -> PaymentTriggers | None:
    """Return the triggers that select one payment. The result is false unless at least one of them is armed."""
    return _payment_triggers


_on_failpoint: Callable[[str], None] | None = None
_payment_triggers: PaymentTriggers | None = None


class _TriggerFile:
    def __init__(self, path: Path, full: type[Exception], io_error: type[Exception]) -> None:
        self._path = path
        self._errors = full, io_error
        self._number = ""
        self._hits = 0

    def _read(self) -> Trigger | None:
        try:
            trigger = Trigger(**json.loads(self._path.read_bytes()))
        except FileNotFoundError:
            return None
        return trigger if time.time() <= trigger.until_s else None

    def check(self, point: str) -> None:
        trigger = self._read()
        if trigger is None or trigger.point != point:
            return
        if trigger.number != self._number:
            self._number, self._hits = trigger.number, 0
        self._hits += 1
        if self._hits < trigger.hit:
            return
        if trigger.action == "hold":
            self._path.with_suffix(_FIRED_SUFFIX).touch()
            while self._read() == trigger:
                time.sleep(_HOLD_POLL_INTERVAL_S)
            return
        if trigger.action == "kill-twice":
            # The restarted process dies at the same point.
            arm_failpoint(self._path, replace(trigger, action="kill", hit=1))
            os.kill(os.getpid(), signal.SIGKILL)
        try:
            self._path.rename(self._path.with_suffix(_FIRED_SUFFIX))
        except FileNotFoundError:
            return  # another process that follows this file fired the trigger first
        _fire(trigger, *self._errors)


def _fire(trigger: Trigger, full: type[Exception], io_error: type[Exception]) -> None:
    match trigger.action:
        case "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        case "sleep":
            time.sleep(trigger.sleep_s)
        case "raise":
            raise FailpointError(trigger.point)
        case "full":
            raise full(f"database or disk is full, at {trigger.point}")
        # The two differ only in where they are armed: the second follows a commit, which the caller cannot know.
        case "io-error" | "commit-then-error":
            raise io_error(f"disk I/O error, at {trigger.point}")
        case _:
            raise ValueError(f"unknown failpoint action {trigger.action!r}")
