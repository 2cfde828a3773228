"""An event loop without IO and without a clock, for the tasks of the real streams."""

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context, copy_context
from typing import Any

from nodes.rpc.errors import FailedPrecondition

_TIMEOUT_MIN_S = 1.0
"""A timer of this length is a timeout, and never fires: the schedule itself breaks streams at any moment."""


class Loop(asyncio.AbstractEventLoop):
    """Runs callbacks in order, and only when the schedule calls `run_ready`."""

    def __init__(self) -> None:
        self._ready: deque[tuple[Context, Callable[..., object], tuple[Any, ...]]] = deque()
        self._timers: list[tuple[asyncio.Handle, Callable[..., object], tuple[Any, ...]]] = []
        self._tasks: dict[asyncio.Task[Any], None] = {}

    def run_ready(self) -> None:
        """Run until every task waits. Raises the error of a task, unless that is how a stream ends."""
        outer = asyncio._get_running_loop()
        if outer is self:
            return
        asyncio._set_running_loop(self)
        try:
            while self._ready:
                context, callback, args = self._ready.popleft()
                context.run(callback, *args)
        finally:
            asyncio._set_running_loop(outer)

    def fire_timers(self) -> None:
        """End every short delay, such as that of lingering decisions."""
        timers, self._timers = self._timers, []
        for handle, callback, args in timers:
            if not handle.cancelled():
                self.call_soon(callback, *args)
        self.run_ready()

    def close(self) -> None:
        """Cancel all tasks. Their errors no longer matter, since the schedule has its result."""
        while self._tasks:
            for task in self._tasks:
                task.cancel()
            with suppress(Exception):
                self.run_ready()

    def _end_task(self, task: asyncio.Task[Any]) -> None:
        del self._tasks[task]
        if not task.cancelled() and not isinstance(task.exception(), ConnectionError | FailedPrecondition):
            task.result()

    # -- what asyncio calls -----------------------------------------------------

    def create_task(self, coro: Any, **_: Any) -> asyncio.Task[Any]:
        """Start a task at the next `run_ready`."""
        task = asyncio.Task(coro, loop=self)
        self._tasks[task] = None
        task.add_done_callback(self._end_task)
        return task

    def create_future(self) -> asyncio.Future[Any]:
        """Return a future of this loop."""
        return asyncio.Future(loop=self)

    def call_soon(self, callback: Any, *args: Any, context: Context | None = None) -> Any:  # type: ignore[override]
        """Queue a callback, which cannot be cancelled."""
        self._ready.append((copy_context() if context is None else context, callback, args))

    def call_later(self, delay: float, callback: Any, *args: Any, **_: Any) -> Any:  # type: ignore[override]
        """Keep a callback for `fire_timers`, unless it is a timeout."""
        handle = asyncio.Handle(callback, args, self)
        if delay < _TIMEOUT_MIN_S:
            self._timers.append((handle, callback, args))
        return handle

    def call_at(self, when: float, callback: Any, *args: Any, **_: Any) -> Any:  # type: ignore[override]
        """Like `call_later`, since the time is always 0."""
        return self.call_later(when, callback, *args)

    def time(self) -> float:
        """Return 0."""
        return 0.0

    def get_debug(self) -> bool:
        """Return False."""
        return False
