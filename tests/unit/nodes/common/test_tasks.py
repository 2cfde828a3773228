"""Tasks that end together."""

import asyncio
from contextlib import suppress

import pytest

from nodes.common.tasks import cancel_all


@pytest.mark.timeout(20)
async def test_a_task_that_swallows_its_cancellation_still_ends():
    started = asyncio.Event()

    async def retry_once():
        started.set()
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        await asyncio.Event().wait()

    task = asyncio.create_task(retry_once())
    await started.wait()
    await cancel_all(task)
    assert task.cancelled()
