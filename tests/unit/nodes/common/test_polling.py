"""The timing of periodic tasks, on a fake clock."""

from types import SimpleNamespace

import pytest

from nodes.common import polling


@pytest.mark.parametrize("now_s", [9.999, 10.0, 10.1, 10.45])
def test_tasks_wake_at_the_same_tick_and_never_repeat_one(monkeypatch, now_s):
    monkeypatch.setattr(polling, "time", SimpleNamespace(monotonic=lambda: now_s))
    assert now_s + polling.until_tick_s(0.5) == pytest.approx(10.5)
