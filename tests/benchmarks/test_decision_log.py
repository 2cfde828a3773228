"""The peer's decision log: an entry is durable before the call returns, and concurrent ones share a sync."""

import asyncio
import os

import pytest

from tests.benchmarks.decision_log import DecisionLog

pytestmark = pytest.mark.slow


async def test_concurrent_decisions_share_a_sync(tmp_path):
    with DecisionLog(tmp_path / "log") as log:
        await asyncio.gather(*(log.record(str(number)) for number in range(50)))
        assert log.syncs == 1
        await log.record("51")
        assert log.syncs == 2
    lines = (tmp_path / "log").read_text().splitlines()
    assert lines == [f"commit {number}" for number in [*range(50), 51]]


async def test_a_decision_returns_only_after_its_sync(tmp_path, monkeypatch):
    returned = []

    def sync(_):
        assert not returned
        assert (tmp_path / "log").read_text() == "commit a\n"

    monkeypatch.setattr(os, "fdatasync", sync)
    with DecisionLog(tmp_path / "log") as log:
        await log.record("a")
        returned.append("a")
    assert log.syncs == 1
