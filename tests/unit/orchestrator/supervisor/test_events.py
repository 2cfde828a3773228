"""Events are kept in memory and in a file, and streamed to followers."""

from contextlib import aclosing, closing
from pathlib import Path

import pytest

from orchestrator.supervisor.events import EventRecorder


async def test_a_full_disk_loses_only_the_lines_of_the_file():
    with closing(EventRecorder(Path("/dev/full"))) as recorder:
        recorder.write("HDFC", "started", "process 7")
        assert [entry["event"] async for entry in recorder.read(10, follow=False)] == ["started"]


async def test_a_follower_misses_nothing_during_the_history(tmp_path):
    with closing(EventRecorder(tmp_path / "supervisor.log")) as recorder:
        recorder.write("HDFC", "started", "history")
        async with aclosing(recorder.read(10, follow=True)) as follower:
            texts = [(await anext(follower))["text"]]
            for text in ("first", "second"):
                recorder.write("HDFC", "started", text)
            texts += [(await anext(follower))["text"] for _ in range(2)]
            recorder.write("HDFC", "started", "later")
            assert [*texts, (await anext(follower))["text"]] == ["history", "first", "second", "later"]


@pytest.mark.slow
async def test_only_the_newest_events_are_read(tmp_path):
    recorder = EventRecorder(tmp_path / "supervisor.log")
    written = [recorder.write("HDFC", "started", text) for text in "abc"]
    for count in range(4):
        assert [entry async for entry in recorder.read(count, follow=False)] == written[3 - count :]
    recorder.close()
