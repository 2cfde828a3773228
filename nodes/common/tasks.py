"""Finding the current asyncio task, and ending tasks that belong together."""

import asyncio
from collections.abc import Coroutine
from typing import Any


async def first_to_end(*parts: Coroutine[None, None, None]) -> None:
    """Run the parts concurrently until one ends; cancel the others, and raise the error of the one that ended."""
    tasks = [asyncio.ensure_future(part) for part in parts]
    try:
        ended, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in ended:
            task.result()
    finally:
        await cancel_all(*tasks)


async def cancel_all(*tasks: "asyncio.Task[Any]") -> None:
    """Cancel the tasks, and return when all have ended."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def is_cancelled() -> bool:
    """Return whether the current task itself was cancelled, and not only the call that it awaits."""
    task = asyncio.current_task()
    return task is None or task.cancelling() > 0


def this_task() -> "asyncio.Task[object]":
    """Return the task that runs now, such as that of a call."""
    task = asyncio.current_task()
    assert task is not None, "gRPC calls methods in tasks"
    return task
