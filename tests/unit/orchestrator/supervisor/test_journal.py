"""Events are kept in memory, and in a file as long as the disk has room."""

import asyncio
from contextlib import aclosing
from pathlib import Path
from types import SimpleNamespace

from orchestrator.supervisor import events as journal_module
from orchestrator.supervisor.events import Journal
from orchestrator.supervisor.handlers import answer


def test_a_full_disk_loses_only_lines_of_the_file():
    journal = Journal(Path("/dev/full"))
    journal.write("HDFC", "started", "process 7")
    assert [entry["event"] for entry in journal.recent(10)] == ["started"]
    journal.close()


async def test_a_slow_follower_loses_events_instead_of_filling_the_memory(tmp_path, monkeypatch):
    monkeypatch.setattr(journal_module, "_QUEUED_MAX", 3)
    kept = Journal(tmp_path / "supervisor.log")
    following = kept.follow(0)
    first = asyncio.ensure_future(anext(following))
    await asyncio.sleep(0)
    for number in range(100):
        kept.write("HDFC", "started", str(number))
    [queue] = kept._followers
    assert queue.qsize() <= 3
    assert (await first)["text"] == "0"
    await following.aclose()
    assert not kept._followers
    kept.close()


async def test_a_follower_misses_no_event_while_it_reads_older_ones(tmp_path):
    kept = Journal(tmp_path / "supervisor.log")
    kept.write("HDFC", "started", "before")
    async with aclosing(answer(SimpleNamespace(journal=kept), {"do": "events", "follow": True})) as told:
        assert (await anext(told))["text"] == "before"
        kept.write("HDFC", "ended", "meanwhile")
        assert (await asyncio.wait_for(anext(told), 5))["text"] == "meanwhile"
    kept.close()
