"""A disk is reported while there is time to act, and a healthy disk never is."""

import os
import time

import pytest

from orchestrator.admin.storage import disk_space
from orchestrator.admin.storage.disk_space import Supply, check_disk_space, estimate_hours_left
from orchestrator.config.cluster_yaml import load_config

GIB, NOW = 1024**3, 500_000


@pytest.mark.parametrize(
    ("supply", "is_low"),
    [
        (Supply("bytes", 19, 100), True),
        (Supply("bytes", 21, 100), False),
        (Supply("bytes", 4 * GIB, 4000 * GIB), True),
        (Supply("bytes", 200 * GIB, 4000 * GIB), False),
        (Supply("inodes", 10_000, 10**6), True),
        (Supply("inodes", 100_000, 10**6), False),
        (Supply("inodes", 0, 0), False),
    ],
)
def test_a_supply_is_low_only_if_both_its_share_and_its_amount_are_small(supply, is_low):
    assert supply.is_low is is_low


@pytest.mark.parametrize(
    ("free_before", "hours", "is_reported"),
    [
        pytest.param(lambda ago: 100 + 5 * ago, 4, True, id="a runaway log"),
        pytest.param(lambda ago: 100 + ago, 24, True, id="full in four days"),
        pytest.param(lambda ago: 100 + 5 * (ago // 24), 300, True, id="a nightly dump"),
        pytest.param(lambda ago: 100 + ago // 24, 300, False, id="full in 100 days"),
        pytest.param(lambda _: 100, 300, False, id="steady"),
        pytest.param(lambda ago: 100 + 900 * (ago > 1), 300, False, id="one large file"),
        pytest.param(lambda ago: 900 - 400 * max(0, 2 - ago % 24), 300, False, id="a backup's temporary files"),
        pytest.param(lambda ago: 100 + 100 * max(0, ago // 24 - 6), 288, False, id="the first five backups"),
        pytest.param(lambda ago: 100 + 50 * ago, 2, False, id="too few samples"),
    ],
)
def test_only_a_steady_fall_that_soon_ends_is_a_trend(free_before, hours, is_reported):
    history = {NOW - ago: free_before(ago) for ago in range(hours)}
    assert (estimate_hours_left(history, NOW, free_before(0)) is not None) is is_reported


@pytest.fixture
def config(tmp_path, monkeypatch):
    """Return a cluster whose directories exist, and in which the test can give any of them its own disk."""
    (tmp_path / "cluster.yaml").write_text(
        "banks: {A: {address: localhost:1, database: supervised}}\npostgres: {}\nbackups: {directory: vault}"
    )
    for name in "state/postgres/data/pg_wal", "logs", "commit-log/gateway", "vault", "scratch":
        (tmp_path / name).mkdir(parents=True)
    monkeypatch.setenv("TMPDIR", str(tmp_path / "scratch"))
    return load_config(tmp_path / "cluster.yaml")


def report(free_gib, free_inodes):
    return os.statvfs_result((GIB, GIB, 1000, 1000, free_gib, 10**6, 10**6, free_inodes, 0, 255))


@pytest.mark.parametrize("left", [(1, 10**6), (1000, 5)], ids=["bytes", "inodes"])
@pytest.mark.parametrize(
    ("name", "subject"),
    [
        ("state", "databases"),
        ("state/postgres/data", "databases"),
        ("state/postgres/data/pg_wal", "databases"),
        ("logs", "logs"),
        ("commit-log/gateway", "commit log"),
        ("vault", "backups"),
        ("scratch", "temporary files"),
    ],
)
def test_every_disk_that_the_cluster_uses_is_watched(config, monkeypatch, name, subject, left):
    mount = (config.folder.root / name).resolve()
    monkeypatch.setattr(disk_space, "_identify_disk", lambda path: path.resolve().is_relative_to(mount))
    monkeypatch.setattr(os, "statvfs", lambda path: report(*left if path == mount else (1000, 10**6)))
    assert [(found.code, found.subject) for found in check_disk_space(config)] == [("disk_filling", subject)]


def test_the_trend_is_remembered_on_disk_and_reports_a_half_empty_disk(config, monkeypatch):
    counts = []
    for hour in range(4):
        monkeypatch.setattr(time, "time", lambda hour=hour: (NOW + hour) * 3600)
        monkeypatch.setattr(os, "statvfs", lambda _, hour=hour: report(700 - 50 * hour, 10**6))
        counts.append(len(list(check_disk_space(config, is_recording=True))))
    assert counts == [0, 0, 0, 1]
