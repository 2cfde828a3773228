"""An intact commit log gives the lost database back exactly. Any other log is noticed, and changes nothing."""

import errno
import shutil
from contextlib import closing, suppress
from unittest.mock import patch

import pytest

from interbank.blocking import run_without_loop
from interbank.v1.operator_pb2 import GetStatusResponse
from nodes.common.errors import ConfigError
from nodes.common.location import LogLocation
from nodes.core.users.changes import new_user
from nodes.gateway.logs.commit_log import CommitLog
from nodes.storage import commit_log
from nodes.storage.gateway_changes import ProposalRow, RowChange, Session, SessionChanges
from nodes.storage.gateway_tables import PROPOSAL, RECENT_COMMITS_KEPT
from nodes.telemetry.archives import Archiver, list_archives
from tests.support.commit_logs import Logged, full_disk, put_back
from tests.support.credentials import COMMIT_LOG_KEY
from tests.support.every_kind import close, payment, settle
from tests.support.fsyncs import recording_fsyncs
from tests.support.gateway.administered import entry
from tests.support.recovery import logging_commits, open_store, read_truncations
from tests.support.statuses import warning_codes
from tests.support.timing import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster(tmp_path):
    return Logged(tmp_path / "cluster")


@pytest.fixture
def used(cluster):
    with cluster.running():
        cluster.use_everything()
    return cluster


# -- an intact log --------------------------------------------------------------


def test_every_table_comes_back_as_it_was_however_often_the_database_is_lost(used):
    for _ in range(2):
        used.assert_exact_recovery()
        with used.running() as nodes:
            assert nodes.submit(used.declined).replayed
            nodes.pay()
    assert len(used.nodes.audit().recoveries) == 2
    assert len(list(used.location.folder.glob("*.log"))) == 1, "an exact recovery continues the timeline"


def test_a_database_from_before_the_commit_log_is_written_to_it_in_small_pages(cluster, monkeypatch):
    monkeypatch.setattr("nodes.storage.gateway_tables.RECORDS_PAGE", 1)
    with cluster.running(with_log=False):
        cluster.use_everything()
    with cluster.running():
        cluster.withdraw_everything()
    cluster.assert_exact_recovery()


@pytest.mark.parametrize("logins", [1, RECENT_COMMITS_KEPT + 1], ids=["recent commits", "a snapshot"])
def test_the_log_catches_up_on_what_took_effect_while_its_disk_was_full(used, logins):
    with used.running() as nodes, full_disk():
        used.withdraw_everything()
        used.commit(sessions=SessionChanges(ended=["live"]))
        for number in range(logins):
            used.commit(sessions=SessionChanges(created=[Session(str(number), "bob", "", "", "", 1.0, 2.0)]))
        nodes.pay()
        used.log.describe(status := GetStatusResponse())
    assert warning_codes(status) == ["commit_log_unwritable"]
    assert "No space left" in status.warnings[0]
    with used.running():
        assert used.warnings() == []
    used.assert_exact_recovery()


async def test_a_catch_up_gains_on_payments_however_rare_its_turns_are(tmp_path, monkeypatch):
    for name, value in (("_SHORT_GAP", 0), ("_PAGE_RECORDS", 2), ("_GAIN_MIN", 1), ("_LAG_WARNING_S", 0)):
        monkeypatch.setattr(f"nodes.gateway.logs.commit_log.{name}", value)
    logged, turns, warnings = Logged(tmp_path), 0, set()
    with logged.running(with_log=False) as nodes:
        for _ in range(10):
            nodes.pay(1)

    async def after_payments(function):
        nonlocal turns
        turns += 1
        assert turns < 100
        for _ in range(5):
            nodes.pay(1)
        warnings.update(logged.warnings())
        await function(nodes.gateway)

    with logged.running() as nodes:
        with patch("nodes.gateway.logs.commit_log.asyncio.sleep", side_effect=EOFError), suppress(EOFError):
            await logged.log.run(after_payments)  # It sleeps only once it has caught up.
        assert turns > 5
        assert warnings == {"commit_log_behind"}
        assert logged.warnings() == []


def test_every_commit_is_synced_once_before_it_is_acknowledged(used):
    with used.running() as nodes:
        for commit in (nodes.pay, lambda: used.commit(sessions=SessionChanges(ended=["live"]))):
            with recording_fsyncs(used.location.folder) as synced:
                commit()
            assert synced == [(used.segment.name, used.segment.stat().st_size)]


@pytest.mark.parametrize("index", [0, 1])
def test_each_payment_that_the_log_lacks_is_synced_to_both_head_files(used, index):
    head = used.location.head_files[index]
    with used.running() as nodes, full_disk(), recording_fsyncs(head.parent) as synced:
        nodes.pay(), nodes.pay()
    assert synced.count((head.name, head.stat().st_size)) == 2


def test_a_record_whose_sync_has_failed_is_written_again(used):
    with used.running() as nodes:
        nodes.pay()
        durable = used.segment.read_bytes()
        with patch("nodes.storage.commit_log.fsync", side_effect=OSError(errno.EIO, "Input/output error")):
            nodes.pay()
        assert (used.segment.read_bytes(), used.warnings()) == (durable, ["commit_log_unwritable"])
    with used.running():
        pass
    used.assert_exact_recovery()


def test_the_log_is_synced_at_the_start_and_on_both_sides_of_a_rotation(used):
    def written():
        return used.segment.name, used.segment.stat().st_size

    with recording_fsyncs(used.location.folder) as synced, used.running() as nodes:
        assert written() in synced
        synced.clear()
        full = written()
        with patch.object(commit_log, "SEGMENT_BYTES", full[1]), patch.object(Archiver, "_compress"):
            nodes.pay()
        assert synced[::2] == [full, written()]
        assert used.segment.name in synced[1], "the directory has the new segment"


def test_a_torn_last_record_of_which_nobody_was_told_is_harmless(used):
    for _ in range(2):
        with used.segment.open("ab") as file:
            file.write(b"\x40\0\0\0half a record")
        used.assert_exact_recovery()
        with used.running() as nodes:
            nodes.pay()


def test_a_log_that_is_deleted_while_the_gateway_runs_is_written_again(used):
    with used.running():
        shutil.rmtree(used.location.folder)
        used.withdraw_everything()
    with used.running():
        pass
    used.assert_exact_recovery()


@pytest.mark.parametrize("is_same_machine", [True, False])
def test_an_undecided_payment_stays_in_doubt_only_if_its_decision_may_not_have_been_shipped(used, is_same_machine):
    with used.running() as nodes:
        held = payment(5)
        nodes.gateway.store.around_commit = lambda _store, _changes: nodes.gateway.store.fence()  # lost
        nodes.submit(held, missed_by="HDFC ICICI")
    used.database.unlink()
    if not is_same_machine:
        shutil.rmtree(used.location.logs)
    result = used.recover()
    assert (result.losses, len(result.unknown)) == ([], 0 if is_same_machine else 2)


def test_a_decision_that_no_bank_has_received_comes_from_the_log(used):
    with used.running() as nodes:
        nodes.submit(held := payment(5), missed_by="HDFC ICICI")
    used.assert_exact_recovery()
    with used.running() as nodes:
        assert nodes.submit(held).decision.is_committed


# -- segments -------------------------------------------------------------------


@pytest.fixture
def segmented(cluster, monkeypatch):
    """Return a cluster whose log has closed segments, and that has a copy of the database from the middle."""
    monkeypatch.setattr(commit_log, "SEGMENT_BYTES", 1500)
    with cluster.running() as nodes:
        cluster.use_everything()
        cluster.covered = list_archives(cluster.segment)
        nodes.copy_database("gateway", cluster.folder / "copy")
        cluster.withdraw_everything()
        for _ in range(9):
            nodes.pay(1)
        wait_until(lambda: not any(path.exists() for path in list_archives(cluster.segment)), "all is compressed")
    return cluster


def test_closed_segments_are_compressed_and_replayed(segmented):
    assert len(list(segmented.location.folder.glob("*.zst"))) > 3
    segmented.assert_exact_recovery()


def test_segments_that_a_backup_covers_can_be_deleted(segmented):
    for path in segmented.covered:
        path.with_name(f"{path.name}.zst").unlink()
    before = segmented.tables()
    segmented.database.unlink()
    segmented.assert_refused("--backup")
    (segmented.folder / "copy").rename(segmented.database)
    assert segmented.recover().losses == []
    for name in ("decision", "user_record", "password", "registered_file", "settlement_window"):
        assert segmented.tables()[name] == before[name]


def test_a_missing_or_corrupt_segment_is_named(segmented):
    segmented.database.unlink()
    middle = sorted(segmented.location.folder.glob("*.zst"))[2]
    middle.write_bytes(middle.read_bytes()[:-9] + bytes(9))
    segmented.assert_refused(f"can be trusted only up to transaction .*{middle.name} is damaged")
    middle.unlink()
    segmented.assert_refused("can be trusted only up to transaction .* the segment before .* is missing")


# -- a log that is not the whole history ----------------------------------------


def fill_the_disk(cluster):
    with cluster.running(), full_disk():
        cluster.withdraw_everything()


def lose_the_folder(cluster):
    """Both the log and its own head file stay as they were before the withdrawals."""
    kept = shutil.copytree(cluster.location.folder, cluster.folder.parent / "kept")
    with cluster.running():
        cluster.withdraw_everything()
    shutil.copytree(kept, cluster.location.folder, dirs_exist_ok=True)


def damage(change):
    def apply(cluster):
        size = cluster.segment.stat().st_size
        with cluster.running():
            cluster.withdraw_everything()
        cluster.segment.write_bytes(change(cluster.segment.read_bytes(), size))

    return apply


def drop_a_record(data, at):
    return data[:at] + data[at + 8 + int.from_bytes(data[at : at + 4], "little") :]


GAPS = {
    "a full disk": (fill_the_disk, "head shows that the database had reached"),
    "an old folder": (lose_the_folder, "commit-log.head shows that the database had reached transaction 9"),
    "truncated between records": (damage(lambda data, at: data[:at]), "reached transaction 9"),
    "truncated in a record": (damage(lambda data, at: data[: at + 20]), "reached transaction 9"),
    "a flipped bit": (
        damage(lambda data, at: data[: at + 20] + bytes([data[at + 20] ^ 1]) + data[at + 21 :]),
        "can be trusted only up to transaction 7 .* has a damaged or forged record at byte",
    ),
    "edited": (damage(drop_a_record), "can be trusted only up to transaction 7 .* damaged or forged"),
}


@pytest.mark.parametrize(("cause", "message"), GAPS.values(), ids=GAPS)
def test_a_log_that_is_evidently_incomplete_is_used_only_if_the_operator_accepts_the_loss(used, cause, message):
    cause(used)
    used.database.unlink()
    used.assert_refused(message)
    assert used.recover().replayed == 7
    assert used.what_still_works() == [True] * 3
    used.assert_exact_recovery()


def test_a_log_that_was_rolled_back_with_its_head_files_shows_its_age(used):
    kept = {path: path.read_bytes() for path in (used.segment, *used.location.head_files)}
    ends_at_us = used.nodes.now_us
    with used.running():
        used.withdraw_everything()
    put_back(kept), used.database.unlink()
    assert used.recover().ends_at_us == ends_at_us


def test_the_log_holds_no_proposal_but_exposes_a_database_from_before_its_rejection(used):
    def store(content):
        with used.running():
            used.commit(rows=[RowChange(PROPOSAL, [ProposalRow("id", content)], ("sealed",))])

    store(b"a waiting proposal")
    older = used.database.read_bytes()
    store(b"a rejected proposal")
    assert not any(b" proposal" in path.read_bytes() for path in used.location.folder.iterdir())
    used.database.write_bytes(older)
    with pytest.raises(ConfigError), used.running():
        pass
    assert used.recover().losses == []
    with open_store(used.database) as recovered:
        assert run_without_loop(recovered.tables.proposals()) == []


def test_the_log_of_another_cluster_contributes_nothing(used, tmp_path):
    other = Logged(tmp_path / "other")
    with other.running(key=bytes(32)):
        other.store_user(new_user(entry("mallory"), "hash", "eve"), mallory="hash")
        other.nodes.pay(), other.nodes.pay()
    shutil.rmtree(used.location.folder)
    shutil.copytree(other.location.folder, used.location.folder)
    used.database.unlink()
    used.assert_refused("cannot be used: .* another cluster")
    shutil.rmtree(used.location.folder)
    result = used.recover()
    assert (result.commit_log, used.tables()["password"], result.committed) == (None, [], 4)


def test_the_log_of_an_abandoned_timeline_is_not_replayed_as_payments(used, tmp_path):
    backup = used.nodes.copy(tmp_path)
    with used.running() as nodes:
        nodes.submit(undone := payment(7))
    abandoned = shutil.copytree(used.folder / "commit-log", tmp_path / "abandoned")
    witness = used.location.head_files[1].read_bytes()
    backup.copy(used.folder)
    shutil.rmtree(used.location.folder)
    used.recover()
    with used.running() as nodes:
        nodes.pay(1)
    assert used.location.head_files[1].read_bytes() != witness
    shutil.rmtree(used.folder / "commit-log")
    shutil.copytree(abandoned, used.folder / "commit-log")
    used.database.unlink()
    used.assert_refused("cannot be used: .* abandoned")
    used.recover()
    with open_store(used.database) as store:
        assert run_without_loop(store.load_decisions([undone.key])) == {}


def test_a_window_that_the_banks_show_as_settled_is_not_settled_twice_after_a_gap(cluster):
    with cluster.running() as nodes:
        windows = [close(nodes), close(nodes)]
        nodes.pay(20)
        windows += [close(nodes)]
        close(nodes)
        with full_disk():
            for window in windows:
                settle(nodes, window)
    cluster.database.unlink()
    cluster.recover()
    with cluster.running() as nodes:
        assert min(nodes.gateway.windows.unpaid) == 4


# -- replicas -------------------------------------------------------------------


def test_the_replica_whose_log_reaches_furthest_is_replayed_and_one_log_is_enough(used, tmp_path):
    other = LogLocation(tmp_path / "gateway-2", tmp_path / "logs-2")
    with used.running(with_log=False) as nodes, logging_commits(nodes.gateway.store, other):
        used.withdraw_everything()
    used.assert_exact_recovery(other)
    assert not read_truncations(used.database)
    shutil.rmtree(used.location.folder), shutil.rmtree(used.location.logs)
    used.assert_exact_recovery(other)
    assert read_truncations(used.database), "the lost log may have been the longer one"
    assert used.what_still_works() == [False] * 3


# -- the start of a gateway -----------------------------------------------------


@pytest.mark.parametrize("remaining", ["the log", "the second head file"])
@pytest.mark.parametrize("database", ["lost", "an old copy"])
def test_a_gateway_refuses_a_database_that_lacks_a_logout_of_which_no_bank_knows(used, database, remaining):
    shutil.copy(used.database, old := used.folder / "copy")
    with used.running():
        used.commit(sessions=SessionChanges(ended=["live"]))
    used.database.unlink() if database == "lost" else old.replace(used.database)
    if remaining == "the log":
        used.location.delete_heads()
    else:
        shutil.rmtree(used.location.folder)
    with pytest.raises(ConfigError, match="cluster recover"), used.running():
        pass


def test_a_database_that_is_current_is_not_recovered(used):
    before = used.database.read_bytes()
    assert used.recover() is None
    assert used.database.read_bytes() == before


def test_two_gateways_cannot_share_a_log(used):
    with (
        used.running() as nodes,
        closing(CommitLog(used.location, COMMIT_LOG_KEY)) as second,
        pytest.raises(ConfigError, match="another gateway"),
    ):
        run_without_loop(second.require_current(nodes.gateway.store))
