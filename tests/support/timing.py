"""The timeout of test clusters, a fake clock, and polling for events that send no signal of their own."""

import asyncio
import time
from collections.abc import Callable

from nodes.common.waiting import Deadline, poll

PAYMENT_TIMEOUT_S = 10
"""Makes every deadline five times as long as its default. A test that waits for a timeout sets a shorter one."""
_REST_MAX_S = 0.5


def wait_until(condition: Callable[[], object], what: str) -> None:
    """Poll until ``condition``; fail with ``what`` when a `Deadline` expires."""

    def probe() -> object:
        started_s = time.monotonic()
        if not (result := condition()):  # A probe that runs a command would otherwise keep a core busy.
            time.sleep(min(time.monotonic() - started_s, _REST_MAX_S))
        return result

    assert poll(probe), f"gave up waiting for: {what}"


async def until(condition: Callable[[], object]) -> None:
    """Let the event loop run until ``condition``; fail when a `Deadline` expires."""
    deadline = Deadline()
    while not condition():
        assert not deadline.has_expired(), "gave up waiting"
        await asyncio.sleep(0.001)


async def run_ready_tasks(rounds: int = 20) -> None:
    """Let tasks that wait for no timer and no IO run until they block."""
    for _ in range(rounds):
        await asyncio.sleep(0)


class Clock:
    """Returns ``now_s`` when called."""

    now_s = 1_800_000_000.0

    def __call__(self) -> float:
        return self.now_s
