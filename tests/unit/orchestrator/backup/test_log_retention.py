"""`cluster backup --keep` deletes the segments of the commit log that no kept backup needs, and no others."""

import json
import os
import shutil
from contextlib import closing, suppress
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest
from click.testing import CliRunner
from msgspec.structs import asdict

from interbank.blocking import run_without_loop
from interbank.v1.operator_pb2 import RecordBackupRequest
from nodes.core.history.records import LogPosition
from nodes.gateway.logs.commit_log import CommitLog
from nodes.gateway.services.operations.service import OperatorService
from nodes.rpc.errors import FailedPrecondition
from nodes.storage.commit_log import NO_SERIAL, read_starts
from nodes.storage.commit_log_process import DirectCaller, ProcessCaller
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.gateway_tables import with_serial
from nodes.storage.log_retention import Horizon, delete_oldest_segment
from nodes.storage.registry_tables import RegistryWrites
from nodes.telemetry import archives
from orchestrator.admin.money.audit_commit_log import check_commit_log
from orchestrator.backup import retention
from orchestrator.cli.backups.backup import backup as backup_command
from orchestrator.cli.backups.recover import recover as recover_command
from tests.support.backups import at_gateway, back_up, flip_a_byte
from tests.support.backups import folder as folder
from tests.support.commit_logs import Logged
from tests.support.credentials import COMMIT_LOG_KEY as KEY
from tests.support.fsyncs import recording_fsyncs
from tests.support.in_process_cluster import OPENING_MINOR
from tests.support.recovery import declare_in_file, log_location

pytestmark = pytest.mark.slow
OLD, NEWER = "2001-01-01T00-00-00Z", "2002-01-01T00-00-00Z"


@pytest.fixture(autouse=True)
def cluster(folder, monkeypatch):
    """Give the cluster a log in which every commit has its own segment."""
    monkeypatch.setattr("nodes.storage.commit_log.SEGMENT_BYTES", 1)
    monkeypatch.setattr(archives.Archiver, "_run", lambda _: None)
    monkeypatch.setattr(retention, "ProcessCaller", lambda *args, **_: DirectCaller(*args))
    declare_in_file(folder.database("gateway"), dict.fromkeys(("alice", "bob"), OPENING_MINOR))
    cluster = Logged(folder.state)
    cluster.location = log_location(folder.root)
    pay(cluster)
    return cluster


def pay(cluster):
    with cluster.running() as nodes:
        nodes.pay(1)
        nodes.pay(1)


def files(location):
    return set(location.folder.glob("*.log*"))


def position(folder):
    return at_gateway(folder, lambda store: store.tables.position())


def begin_timeline(folder):
    timeline = position(folder).timeline + 1
    at_gateway(folder, lambda store: store.commit(with_serial(GatewayChanges(), timeline, 0)))


def keep(folder, count, *options):
    """Run the command, and return its result. The new backup is renamed, so another can follow within a second."""
    words = [f"--file={folder.config}", "-o", "json", f"--keep={count}", *options]
    done = CliRunner().invoke(backup_command, words, catch_exceptions=False)
    assert done.exit_code == 0, done.output
    result = SimpleNamespace(**json.loads(done.stdout))
    shutil.move(result.backup, f"{result.backup[:-20]}3000-01-01T00-00-{result.decisions:02}Z")
    result.has_warned = "not_pruned" in [warning["code"] for warning in result.coded_warnings]
    return result


def recover(folder, *options):
    words = [f"--file={folder.config}", "--reason=fire", *options]
    done = CliRunner().invoke(recover_command, [*words, "--yes"], catch_exceptions=False)
    assert done.exit_code == 0, done.output


def assert_rolls_forward(folder, backup):
    expected = position(folder).head
    shutil.rmtree(folder.state)
    recover(folder, f"--backup={backup}")
    assert at_gateway(folder, lambda store: store.tables.has_entry(expected))


def test_a_pruned_log_passes_the_audit_is_continued_and_rolls_the_oldest_backup_forward(
    folder, cluster, monkeypatch
):
    monkeypatch.setattr(retention, "ProcessCaller", ProcessCaller)
    back_up(folder, OLD)
    pay(cluster)
    back_up(folder, NEWER)
    with cluster.running():  # These changes follow the backup, but precede the next chain entry.
        cluster.commit(registry=RegistryWrites(notes={"first": "kept"}))
        cluster.commit(registry=RegistryWrites(notes={"second": "kept"}))
    pay(cluster)
    archiver = archives.Archiver(cluster.segment)
    for segment in archives.list_archives(cluster.segment)[::2]:
        archiver._compress(segment)
    sizes = {path: path.stat().st_size for path in files(cluster.location)}
    result = keep(folder, 2)
    gone = sizes.keys() - files(cluster.location)
    assert result.deleted_backups == [str(folder.backups / OLD)]
    assert result.deleted_segments == len(gone) > 0
    assert result.deleted_segment_bytes == sum(map(sizes.get, gone))
    pay(cluster)
    assert all(
        start.head.number for _, start in read_starts(cluster.location.folder, position(folder).timeline, KEY)
    )
    assert check_commit_log(cluster.location, KEY, is_running=False) == ([], [])
    recover(folder, "--rehearse")
    assert_rolls_forward(folder, folder.backups / NEWER)
    assert at_gateway(folder, lambda store: store.registry.note("first")) == "kept"


@pytest.mark.parametrize(("name", "into"), [("named", "backups"), (OLD, "backups"), (NEWER, "elsewhere")])
def test_a_named_or_marked_backup_and_one_in_the_default_directory_keep_their_log(folder, cluster, name, into):
    back_up(folder, name)
    (folder.backups / f".keep-{OLD}").touch()
    pay(cluster)
    assert keep(folder, 1, f"--into={folder.root / into}").deleted_segments
    assert_rolls_forward(folder, folder.backups / name)


@pytest.mark.parametrize("cause", ["damaged", "not mounted"])
def test_the_log_stays_while_a_backup_cannot_be_read(folder, cause):
    back_up(folder, OLD)
    if cause == "damaged":
        flip_a_byte(folder.backups / OLD / "backup.json")
    else:
        folder.backup_place.write_text(json.dumps([str(folder.backups)] * 2))
    result = keep(folder, 1)
    assert (result.deleted_segments, result.has_warned) == (0, True)


def test_an_abandoned_timeline_stays_until_the_cluster_has_started_and_its_backups_are_gone(folder, cluster):
    back_up(folder, OLD)
    abandoned = files(cluster.location)
    begin_timeline(folder)
    result = keep(folder, 1)
    assert (result.deleted_backups, result.deleted_segments, result.has_warned) == ([], 0, True)
    pay(cluster)
    keep(folder, 3)
    assert abandoned < files(cluster.location)
    pay(cluster)
    keep(folder, 3)
    assert not abandoned & files(cluster.location)
    assert_rolls_forward(folder, min(folder.backups.glob("3*")))


def test_nothing_is_deleted_by_a_stale_horizon_or_before_a_new_timeline_has_caught_up(folder, cluster):
    old = position(folder).timeline
    begin_timeline(folder)
    pay(cluster)
    end, log = position(folder), cluster.location.folder
    horizon = Horizon(end.timeline, end.head.number, end.timeline)
    assert delete_oldest_segment(log, KEY, Horizon(old, 1000, old), end) is None
    assert delete_oldest_segment(log, KEY, horizon, LogPosition(end.timeline, NO_SERIAL, end.head)) is None
    assert delete_oldest_segment(log, bytes(32), horizon, end) is None
    assert delete_oldest_segment(log, KEY, horizon, end)


def test_no_step_leaves_a_gap_and_the_current_segment_and_foreign_files_stay(folder, cluster):
    end, log = position(folder), cluster.location.folder
    horizon, current = Horizon(end.timeline, 1000, end.timeline), cluster.segment
    while delete_oldest_segment(log, KEY, horizon, end):
        assert check_commit_log(cluster.location, KEY, is_running=False) == ([], [])
    assert files(cluster.location) == {current}
    shutil.copy(current, log / "1.log")
    shutil.copy(current, f"{current}.{2 * 10**18}")  # The log was copied during a rotation.
    (log / f"{current.name}.{10**18}").write_text("not a segment")
    assert delete_oldest_segment(log, KEY, horizon, end) is None


def test_an_audit_is_not_misled_by_segments_that_are_deleted_while_it_reads(folder, cluster):
    end = position(folder)

    def prune(*_):
        while delete_oldest_segment(cluster.location.folder, KEY, Horizon(end.timeline, 1000, 0), end):
            pass

    with patch("nodes.storage.commit_log.Progress.advance", prune):
        assert check_commit_log(cluster.location, KEY, is_running=False) == ([], [])
    assert len(files(cluster.location)) == 1


def test_the_log_of_another_directory_stays(folder, cluster, tmp_path):
    log = cluster.location.folder
    log.symlink_to(log.rename(tmp_path / "shared"))
    (log / "owner").write_text("/srv/original\n")
    assert not keep(folder, 1).deleted_segments


def test_a_log_that_hangs_does_not_fail_the_backup(folder, cluster, monkeypatch):
    monkeypatch.setattr(retention, "ProcessCaller", ProcessCaller)
    monkeypatch.setattr("nodes.storage.commit_log_process.HUNG_AFTER_S", 0.2)
    os.mkfifo(f"{cluster.segment}.{10**18}")
    assert keep(folder, 1).has_warned


def test_the_leader_and_a_follower_obey_the_horizon_of_a_backup_on_another_host(cluster, tmp_path):
    async def query(function):
        return await function(nodes.gateway)

    def announce(*horizon):
        service = OperatorService(SimpleNamespace(query=query), Mock())
        with patch("nodes.gateway.services.operations.service.current_caller"):
            run_without_loop(service.RecordBackup(RecordBackupRequest(**asdict(Horizon(*horizon))), None))

    def run_both():
        for _ in range(100):
            run_without_loop(replica.follow(follower))
            with patch("nodes.gateway.logs.commit_log.asyncio.sleep", side_effect=EOFError), suppress(EOFError):
                run_without_loop(cluster.log.run(query))
        return [
            next(read_starts(log.folder, end.timeline, KEY))[1].head.number for log in (cluster.location, other)
        ]

    other = log_location(tmp_path / "replica")
    with cluster.running() as nodes, closing(CommitLog(other, KEY)) as replica:
        tables = nodes.gateway.store.tables
        follower, end = (
            SimpleNamespace(tables=tables, durable_position=tables.position),
            run_without_loop(tables.position()),
        )
        for foreign in (end.timeline - 1, 1, 0), (end.timeline, 1000, 0):
            with pytest.raises(FailedPrecondition):
                announce(*foreign)
        assert run_both() == [0, 0]
        nodes.pay(1)
        with patch.object(archives, "delete", side_effect=PermissionError):
            announce(end.timeline, end.head.number + 1, 0)
            assert (run_both(), cluster.warnings()) == ([0, 0], [])
        announce(end.timeline, end.head.number + 1, end.timeline)
        assert run_both() == [end.head.number] * 2


def test_a_followers_second_head_file_survives_a_power_failure(cluster, tmp_path):
    location = log_location(tmp_path / "replica")
    location.logs.mkdir(parents=True, exist_ok=True)
    with cluster.running() as nodes, closing(CommitLog(location, KEY)) as replica:
        tables = nodes.gateway.store.tables
        with recording_fsyncs(location.logs) as synced:
            run_without_loop(replica.follow(SimpleNamespace(tables=tables, durable_position=tables.position)))
    [head] = location.logs.iterdir()
    assert (head.name, head.stat().st_size) in synced
