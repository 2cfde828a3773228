"""The timeout of test clusters, a fake clock, and polling for events that send no signal of their own."""

import asyncio
import time
from collections.abc import Callable

PAYMENT_TIMEOUT_S = 10
"""Makes every deadline five times as long as its default. A test that waits for a timeout sets a shorter one."""
_TIMEOUT_S = 60.0


def wait_until(condition: Callable[[], object], what: str, within_s: float = _TIMEOUT_S) -> None:
    """Poll until ``condition``; fail with ``what`` if it takes too long."""
    started_s = time.monotonic()
    while not condition():
        waited_s = time.monotonic() - started_s
        assert waited_s < within_s, f"timed out after {within_s} s waiting for: {what}"
        # Most conditions ask a node, and would take the processor from what they wait for.
        time.sleep(min(max(0.01, waited_s / 10), 0.1))


async def until(condition: Callable[[], object]) -> None:
    """Let the event loop run until ``condition``; fail if it takes too long."""
    deadline_s = time.monotonic() + _TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline_s, f"timed out after {_TIMEOUT_S} s"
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
