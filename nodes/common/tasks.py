"""Helpers for asyncio tasks that start and end together."""

import asyncio
from collections.abc import Coroutine

_CANCEL_AGAIN_S = 0.5


async def first_to_end(*coroutines: Coroutine[None, None, object]) -> None:
    """Run the coroutines concurrently until one ends, cancel the others, and raise its exception if it failed."""
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in done:
            task.result()
    finally:
        await cancel_all(*tasks)


async def cancel_all(*tasks: asyncio.Task[object]) -> None:
    """Cancel the tasks, and wait until all of them have finished.

    If a gRPC call fails at the moment when it is cancelled, it raises its own error instead of
    `asyncio.CancelledError`, and a task that retries calls would keep running. Any task that is still running
    after a short time is therefore cancelled again.
    """
    timer: asyncio.TimerHandle

    def cancel() -> None:
        nonlocal timer
        for task in tasks:
            task.cancel()
        timer = asyncio.get_running_loop().call_later(_CANCEL_AGAIN_S, cancel)

    cancel()
    try:
        await asyncio.gather(*tasks, return_exceptions=True)
    finally:
        timer.cancel()
