"""The lock that keeps one test's fault away from the requests of other tests."""

import asyncio

from orchestrator.lab.sandbox.state import ReadersWriterLock


async def test_readers_overlap_and_a_writer_runs_alone_before_later_readers():
    lock, steps = ReadersWriterLock(), []

    async def hold(name):
        async with lock.exclusive() if name == "W" else lock.shared():
            steps.append(name)
            await asyncio.sleep(0)
            steps.append(name)

    await asyncio.gather(*map(hold, "abWc"))
    assert "".join(steps) == "ababWWcc"
