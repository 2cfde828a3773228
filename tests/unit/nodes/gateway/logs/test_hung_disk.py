"""The gateway goes on while the process that writes its commit log hangs, and the log catches up afterwards."""

import asyncio
import errno
import os
import shutil
from contextlib import asynccontextmanager, closing
from types import SimpleNamespace
from unittest.mock import patch

import psutil
import pytest

from nodes.common.errors import RecoveryNeeded, TransientError
from nodes.common.hung_disk import DiskHung
from nodes.common.tasks import cancel_all
from nodes.gateway.logs import commit_log
from nodes.storage import commit_log_process, database_at
from nodes.storage.commit_log import HeadFile, recorded_positions
from nodes.storage.commit_log_files import LogFiles
from nodes.storage.gateway_changes import GatewayChanges, SessionChanges
from nodes.telemetry import archives
from tests.support.credentials import COMMIT_LOG_KEY
from tests.support.in_process_cluster import InProcessCluster
from tests.support.recovery import log_location, logging_commits
from tests.support.statuses import codes_from
from tests.support.timing import wait_until


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch):
    for name in ("_POLL_INTERVAL_S", "_RETRY_INTERVAL_S"):
        monkeypatch.setattr(commit_log, name, 0.01)


@asynccontextmanager
async def leading(folder, **options):
    async with await database_at(folder / "gateway.db").open_gateway() as store:
        with closing(commit_log.CommitLog(log_location(folder), COMMIT_LOG_KEY, **options)) as log:
            await log.require_current(store)
            await log.lead(store)
            yield store, log


async def log_out(store, session="session"):
    await store.commit(GatewayChanges(sessions=SessionChanges(ended=[session])))


async def catch_up(store, log):
    """Run the log's background task until it has had its turn in the engine, or has failed."""
    turn = asyncio.get_running_loop().create_future()

    async def query(function):
        result = await function(SimpleNamespace(store=store))
        if result is None and not turn.done():
            turn.set_result(None)
        return result

    task = asyncio.create_task(log.run(query))
    done, _ = await asyncio.wait([task, turn], return_when=asyncio.FIRST_COMPLETED)
    done.pop().result()
    await cancel_all(task)


def serials(folder):
    """Return how far the log, its own head file and the second head file reach."""
    return [position.serial for position in recorded_positions(log_location(folder), COMMIT_LOG_KEY)[0].values()]


def unreadable(folder):
    return patch.object(LogFiles, "read_positions", side_effect=DiskHung(folder))


async def test_a_commit_waits_for_a_slow_writer_but_not_for_one_that_hangs_or_has_died(tmp_path):
    others = set(psutil.Process().children())
    async with leading(tmp_path, is_isolated=True) as (store, log):
        [writer] = set(psutil.Process().children()) - others
        writer.suspend()
        asyncio.get_running_loop().call_later(0.05, writer.resume)
        await log_out(store)
        assert (serials(tmp_path), codes_from(log.describe)) == ([1, 1, 1], [])

        writer.suspend()
        with patch.object(commit_log_process, "HUNG_AFTER_S", 0.05):
            await log_out(store, "more than a pipe holds" * 10_000)
            await log_out(store)
        assert (serials(tmp_path), codes_from(log.describe)) == ([1, 1, 3], ["commit_log_hung"])
        writer.resume()
        await catch_up(store, log)
        assert (serials(tmp_path), codes_from(log.describe)) == ([3, 3, 3], [])

        writer.kill()
        await log_out(store)
        await catch_up(store, log)
        assert (serials(tmp_path), codes_from(log.describe)) == ([4, 4, 4], [])


async def test_nothing_is_written_while_an_earlier_process_holds_the_lock(tmp_path, monkeypatch):
    monkeypatch.setattr("nodes.storage.commit_log_files._LOCK_WAIT_S", 0)
    async with leading(tmp_path):
        earlier = HeadFile(log_location(tmp_path).head_files[0], COMMIT_LOG_KEY)
    earlier.open()
    async with leading(tmp_path) as (store, log):
        await log_out(store)
        assert (serials(tmp_path), codes_from(log.describe)) == ([0, 0, 1], ["commit_log_unwritable"])
        earlier.close()
        await catch_up(store, log)
        assert serials(tmp_path) == [1, 1, 1]


@pytest.mark.parametrize("is_stale", [False, True])
async def test_a_log_that_hung_at_the_start_is_compared_with_the_database_before_it_is_changed(tmp_path, is_stale):
    async with leading(tmp_path):
        pass
    old = shutil.copy(tmp_path / "gateway.db", tmp_path / "old")
    async with leading(tmp_path) as (store, _):
        await log_out(store)
    if is_stale:
        old.replace(tmp_path / "gateway.db")
        with unreadable(tmp_path), pytest.raises(RecoveryNeeded):
            await leading(tmp_path).__aenter__()
        shutil.rmtree(tmp_path / "logs")
    read_positions = LogFiles.read_positions
    with unreadable(tmp_path) as read:
        async with leading(tmp_path) as (store, log):
            await log_out(store), await log_out(store)
            read.side_effect = read_positions
            if is_stale:
                with pytest.raises(RecoveryNeeded):
                    await catch_up(store, log)
            else:
                await catch_up(store, log)
    assert serials(tmp_path) == ([1, 1, 2] if is_stale else [3, 3, 3])


async def test_a_new_database_does_not_serve_while_the_log_cannot_be_read(tmp_path):
    with unreadable(tmp_path), pytest.raises(TransientError):
        await leading(tmp_path).__aenter__()


async def test_the_log_works_on_a_share_without_locks(tmp_path):
    with patch("nodes.storage.commit_log.fcntl") as fcntl:
        fcntl.flock.side_effect = OSError(errno.ENOLCK, os.strerror(errno.ENOLCK))
        async with leading(tmp_path) as (store, log):
            await log_out(store)
            assert (serials(tmp_path), codes_from(log.describe)) == ([1, 1, 1], [])


def test_a_new_leader_closes_a_short_gap_before_it_serves(tmp_path, monkeypatch):
    for name in ("_PAGE_RECORDS", "_GAIN_MIN"):
        monkeypatch.setattr(commit_log, name, 2)
    nodes = InProcessCluster(tmp_path)
    for _ in range(5):
        nodes.pay(1)
    with logging_commits(nodes.gateway.store, location := log_location(tmp_path)):
        nodes.pay(1)
        assert recorded_positions(location, COMMIT_LOG_KEY)[0][location.folder].head == nodes.gateway.chain.head
    nodes.stop()


async def test_a_link_in_place_of_the_head_file_is_reported_and_not_followed(tmp_path):
    (secret := tmp_path / "ca.key").write_text("secret")
    log_location(tmp_path).folder.mkdir(parents=True)
    log_location(tmp_path).head_files[0].symlink_to(secret)
    async with leading(tmp_path) as (store, log):
        await log_out(store)
        assert (secret.read_text(), codes_from(log.describe)) == ("secret", ["commit_log_unwritable"])


@pytest.mark.parametrize("name", [f"1.log.{10**18}", ".1.log.part"])
def test_a_link_among_the_segments_neither_reveals_nor_overwrites_its_target(tmp_path, name):
    (secret := tmp_path / "ca.key").write_text("secret")
    (tmp_path / name).symlink_to(secret)
    (tmp_path / f"1.log.{10**18}").touch()
    with patch.object(archives, "print_error") as warn, closing(archives.Archiver(tmp_path / "1.log")):
        wait_until(lambda: warn.called or any(tmp_path.glob("*.zst")), "the archiver has had its turn")
    assert (secret.read_bytes(), list(tmp_path.glob("*.zst"))) == (b"secret", [])
