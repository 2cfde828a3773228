"""Named places where a test makes this process die, fail or stall, between any two steps that matter.

`failpoint` does nothing unless `obey` told this process at its start which file its orders come in. Nodes get that
file by the flag --crash-points, which only a cluster with the profile test passes. Neither the environment nor the
network can enable it.

An order is a small file. It strikes once, or twice if it says so: this process and the next of its name. A process
removes the file before it carries out the order, so the order never strikes again, however the process ends. It
also expires at the time written in it, so a forgotten order does no harm later. All points are described in
`orchestrator.chaos.crash_registry`.
"""

import json
import os
import signal
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from pathlib import Path

_STRUCK = ".struck"


class CrashPointReached(Exception):
    """Raised by the action ``raise``."""


@dataclass(frozen=True, slots=True)
class Order:
    """Do ``action`` when a process reaches ``point`` for the ``hit``-th time, until ``until_s`` (since 1970)."""

    number: str
    """Identifies this order. Each order counts its own hits, in each process."""
    point: str
    action: str
    hit: int
    until_s: float
    sleep_s: float = 0.0


def give_order(path: Path, order: Order) -> None:
    """Give the processes that obey ``path`` this order, in place of any other."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    path.with_suffix(_STRUCK).unlink(missing_ok=True)
    beside = path.with_suffix(".new")
    beside.write_text(json.dumps(asdict(order)))
    beside.replace(path)


def take_back(path: Path) -> None:
    """Remove the order, and the trace of one that was carried out."""
    path.unlink(missing_ok=True)
    path.with_suffix(_STRUCK).unlink(missing_ok=True)


def struck_at_s(path: Path) -> float | None:
    """Return when the last order was carried out, in seconds since 1970; None if it was not."""
    try:
        # Renaming the file set this time, and nothing has changed it since.
        return path.with_suffix(_STRUCK).stat().st_ctime
    except FileNotFoundError:
        return None


def obey(path: Path | None) -> None:
    """Take orders from ``path`` from now on; from nowhere if it is None."""
    global _look  # noqa: PLW0603 - one process, one source of orders
    _look = None if path is None else _Obeyed(path).look


def takes_orders() -> bool:
    """Return whether this process may be told to crash. Some points need another way of doing things."""
    return _look is not None


def failpoint(point: str) -> None:
    """Mark that the process has reached ``point``."""
    if _look is not None:
        _look(point)


_look: Callable[[str], None] | None = None


class _Obeyed:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._number = ""
        self._hits = 0

    def look(self, point: str) -> None:
        try:
            order = Order(**json.loads(self._path.read_bytes()))
        except FileNotFoundError:
            return
        if order.point != point or time.time() > order.until_s:
            return
        if order.number != self._number:
            self._number, self._hits = order.number, 0
        self._hits += 1
        if self._hits < order.hit:
            return
        if order.action == "kill-twice":
            # The next process of this name dies here as well.
            give_order(self._path, replace(order, action="kill", hit=1))
            _kill(order)
        if self._claim():
            _ACTIONS[order.action](order)

    def _claim(self) -> bool:
        try:
            self._path.rename(self._path.with_suffix(_STRUCK))
        except FileNotFoundError:
            return False  # another process of the same name was first
        return True


def _kill(_: Order) -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def _raise(order: Order) -> None:
    raise CrashPointReached(order.point)


def _sleep(order: Order) -> None:
    time.sleep(order.sleep_s)


def _full(order: Order) -> None:
    import apsw  # noqa: PLC0415 - the supervisor has no database

    raise apsw.FullError(f"database or disk is full, at {order.point}")


def _io_error(order: Order) -> None:
    import apsw  # noqa: PLC0415 - the supervisor has no database

    raise apsw.IOError(f"disk I/O error, at {order.point}")


_ACTIONS: dict[str, Callable[[Order], None]] = {
    "kill": _kill,
    "raise": _raise,
    "sleep": _sleep,
    "full": _full,
    "io-error": _io_error,
    # The same error, but after the commit was made: the caller cannot know that.
    "commit-then-error": _io_error,
}
"""The possible actions. The last three only make sense where a store writes."""
