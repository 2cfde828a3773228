"""Damage in a real restic repository causes a lasting warning, and costs a recovery only what is damaged."""

import json
import shutil
from contextlib import suppress
from hashlib import sha256
from types import SimpleNamespace

import pytest

from nodes.common.errors import CommandError
from nodes.recovery.options import RecoveryOptions
from orchestrator.backup.recover_cluster import rehearse
from orchestrator.backup.rehearsal import rehearse_and_record
from orchestrator.backup.restic import BACKUP, LOG, Restic, SnapshotIncomplete, find_newest
from orchestrator.config.paths import ClusterFolder
from orchestrator.pki.hmac_keys import write_hmac_key
from orchestrator.supervisor.jobs.shipments import read_shipments
from tests.support.backups import CONFIG, saved_keys
from tests.support.backups import folder as folder
from tests.support.repositories import (
    Byte,
    configure,
    find_blob,
    find_pack,
    flip,
    live,
    name_backup,
    recover,
    send,
)
from tests.support.repositories import quick_repositories as quick_repositories
from tests.support.repositories import segmented as segmented
from tests.support.scratch import scratch_directory

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


class Shipped:
    """A cluster that has shipped on three days, and has made a payment after the last backup."""

    def __init__(self, folder, cluster):
        self.folder, self.root = folder, folder.root.parent
        self.keys, self.vault, self.lines = configure(folder), self.root / "vault", []
        for day in 1, 2, 3:
            live(folder, cluster, day)
            send(folder, day)
        with cluster.running() as nodes:
            nodes.now_us = 3 * 86_400 * 10**6
            nodes.pay(1)
        send(folder, 3.1)
        self.decisions = recover(folder, dry_run=True).decisions
        self.restic = Restic(folder.offsite_keys, self.root / "cache")

    def database(self, day):
        return find_pack(self.restic, (self.folder.backups / name_backup(day) / "state/gateway.db").read_bytes())

    def segment(self):
        return find_pack(self.restic, next(self.folder.root.glob("commit-log/gateway/*.log")).read_bytes())

    def snapshot(self, tag):
        return Byte(self.vault / "snapshots" / find_newest(self.restic.list_snapshots(), tag).id, 50)

    def tree(self, tag):
        return find_blob(
            self.restic, json.loads(self.restic.run("cat", "snapshot", self.snapshot(tag).path.name))["tree"]
        )

    def key(self, after):
        [path] = self.vault.glob("keys/*")
        return Byte(path, path.read_bytes().index(after) + len(after) + 5)

    def recover_elsewhere(self, day=None):
        (new := self.root / "new").mkdir()
        return recover(ClusterFolder(new), day, keys=self.keys, announce=self.lines.append)

    def list_named_days(self):
        damaged = " ".join(line for line in self.lines if "damaged" in line)
        return [day for day in (1, 2, 3) if name_backup(day) in damaged]


@pytest.fixture(scope="module")
def shelf(request):
    """Provide a directory, and the `Shipped` whose files have been saved in it."""
    with scratch_directory(request) as path:
        yield SimpleNamespace(path=path, shipped=None)


@pytest.fixture
def tmp_path(shelf):
    """Give every test the same path, because a repository knows its owner by the path."""
    (path := shelf.path / "test").mkdir()
    yield path
    shutil.rmtree(path)


@pytest.fixture
def shipped(folder, segmented, quick_repositories, shelf, tmp_path):
    if shelf.shipped:
        shutil.rmtree(tmp_path)
        shutil.copytree(shelf.path / "saved", tmp_path)
        shelf.shipped.lines.clear()
    else:
        shelf.shipped = Shipped(folder, segmented)
        shutil.copytree(tmp_path, shelf.path / "saved")
    return shelf.shipped


def case(name, *values):
    return pytest.param(*values, id=name)


@pytest.mark.parametrize(
    ("find", "named", "start", "lost"),
    [
        case("an older backup", lambda shipped: shipped.database(2), [2], 3, 0),
        case("the newest backup", lambda shipped: shipped.database(3), [3], 2, 0),
        case("the tree of the backups", lambda shipped: shipped.tree(BACKUP), [3], 2, 0),
        case("the snapshot of the backups", lambda shipped: shipped.snapshot(BACKUP), [], 2, 0),
        case("an index", lambda shipped: Byte(max(shipped.vault.glob("index/*")), 50), [], 3, 0),
        case("the tree of the log", lambda shipped: shipped.tree(LOG), [], 3, 1),
        case("the snapshot of the log", lambda shipped: shipped.snapshot(LOG), [], 3, 1),
        case("the last segment", Shipped.segment, [], 3, None),
    ],
)
def test_a_flipped_bit_fails_the_check_and_costs_only_what_is_damaged(shipped, find, named, start, lost):
    flip(find(shipped))
    with pytest.raises(CommandError):
        send(shipped.folder, 3.2, check=True)
    assert read_shipments(shipped.folder).check_error
    max(
        (shipped.vault / "snapshots").iterdir(), key=lambda path: path.stat().st_mtime_ns
    ).unlink()  # the heartbeat
    result = shipped.recover_elsewhere()
    assert (shipped.list_named_days(), result.backup[-20:]) == (named, name_backup(start))
    assert shipped.decisions - result.decisions in ((0, 1) if lost is None else (lost,))
    assert lost == 0 or any("repository" in loss for loss in result.losses)


def test_a_step_back_passes_over_a_damaged_backup(shipped):
    flip(shipped.database(2))
    result = shipped.recover_elsewhere(2)
    assert (shipped.list_named_days(), result.backup[-20:]) == ([2], name_backup(1))


def test_the_rehearsal_reads_the_repository_and_names_its_damage(shipped):
    options = RecoveryOptions(actor="eve", reason="test")
    assert rehearse_and_record(shipped.folder, options).decisions == shipped.decisions
    flip(shipped.database(3))
    with pytest.raises(CommandError, match=name_backup(3)):
        rehearse_and_record(shipped.folder, options)


def test_damage_fails_a_spare_machines_rehearsal_and_stays_a_warning_on_a_new_machine(shipped):
    flip(shipped.database(2))
    (spare := shipped.root / "spare").mkdir()
    with pytest.raises(CommandError, match=name_backup(2)):
        rehearse(ClusterFolder(spare), RecoveryOptions(actor="eve", reason="test", keys=shipped.keys))
    shipped.recover_elsewhere()
    new = ClusterFolder(shipped.root / "new")
    for day in 40, 40.1:  # The second shipment repeats the check.
        with pytest.raises(CommandError, match="failed its check"):
            send(new, day, thins=None, take_over=True)


@pytest.mark.parametrize(
    "find",
    [
        case("config", lambda shipped: Byte(shipped.vault / "config", 50)),
        case("the key", lambda shipped: shipped.key(b'"data"')),
        case("the key's date", lambda shipped: shipped.key(b'"created"')),
    ],
)
def test_a_damaged_key_or_config_is_noticed_and_a_new_repository_ends_the_problem(shipped, find):
    flip(find(shipped))
    with pytest.raises(CommandError):
        send(shipped.folder, 5, thins=None)
    shipped.vault.rename(shipped.root / "damaged")
    assert not send(shipped.folder, 5, init=True, check=True).check_error
    assert shipped.recover_elsewhere().decisions == shipped.decisions


def test_the_daily_checks_find_any_damage_within_a_month_and_never_forget_it(shipped):
    flip(damaged := shipped.database(2))
    failures = []
    for day in 5, 2, 9, 20, 31:  # Days are skipped, and the clock goes back once.
        with suppress(CommandError):
            send(shipped.folder, day, thins=None)
        if read_shipments(shipped.folder).check_error:  # Pruning can fail too, because it rewrites small packs.
            failures.append(day)
    assert failures == [5, 2, 9, 20, 31][-len(failures) :]
    assert not read_shipments(shipped.folder).list_safe_backups(str(shipped.folder.root / "../vault"))
    flip(damaged)
    assert not send(shipped.folder, 31.1, thins=None).check_error


def test_a_log_that_does_not_continue_the_backup_is_recorded_until_a_new_backup(shipped, segmented):
    with segmented.running() as nodes:
        nodes.pay(1)
        nodes.pay(1)
    max(shipped.folder.root.glob("commit-log/gateway/*.log.*")).unlink()
    assert send(shipped.folder, 3.2).log_gap
    live(shipped.folder, segmented, 4, 5)
    assert not send(shipped.folder, 5).log_gap


def test_the_next_shipment_replaces_the_snapshots_that_the_storage_has_lost(shipped):
    for snapshot in shipped.restic.list_snapshots()[2:]:
        (shipped.vault / "snapshots" / snapshot.id).unlink()
    send(shipped.folder, 3.1)
    result = shipped.recover_elsewhere()
    assert (result.backup[-20:], result.decisions) == (name_backup(3), shipped.decisions)


def test_an_old_backup_that_is_deleted_during_its_upload_fails_no_shipment(shipped, segmented, monkeypatch):
    live(shipped.folder, segmented, 4)
    oldest, run = min(shipped.folder.backups.glob("[0-9]*")), Restic.run

    def delete_during_upload(restic, *arguments, **options):
        output = run(restic, *arguments, **options)
        if oldest.name in arguments:
            shutil.rmtree(oldest)
            raise SnapshotIncomplete("backup", "no such file or directory")
        return output

    monkeypatch.setattr(Restic, "run", delete_during_upload)
    assert name_backup(4) in send(shipped.folder, 4).backup_names
    assert not oldest.exists()


def test_backups_whose_key_has_been_replaced_do_not_count(shipped):
    write_hmac_key(shipped.folder, shipped.folder.backup_key)
    assert not send(shipped.folder, 3.2).has_backup


def test_a_snapshot_from_a_wrong_clock_passes_its_date_to_no_other_and_is_not_the_newest(shipped, segmented):
    for day, date in (4, 34), (5, 5):
        live(shipped.folder, segmented, day)
        send(shipped.folder, date, thins=True)
    days = [
        snapshot.time_s // 86_400 + 1 for snapshot in shipped.restic.list_snapshots() if BACKUP in snapshot.tags
    ]
    assert days == [1, 2, 3, 34, 5]
    assert shipped.recover_elsewhere().backup.endswith(name_backup(5))


def test_a_key_file_cannot_make_restic_take_a_gigabyte(folder, segmented, quick_repositories, tmp_path):
    configure(folder)
    live(folder, segmented, 1)
    send(folder, 1)
    [key] = tmp_path.glob("vault/keys/*")
    content = json.dumps(json.loads(key.read_bytes()) | {"N": 2**20, "r": 8, "p": 1}).encode()
    key.unlink()
    key.with_name(sha256(content).hexdigest()).write_bytes(content)
    with pytest.raises(CommandError, match="MEMORY_LIMIT_MIB"):
        send(folder, 1)


def test_a_stray_repository_of_an_earlier_release_receives_nothing_but_can_be_recovered(shipped):
    shipped.folder.config.write_text(f"{CONFIG}backups: {{offsite: ../vault}}\n")
    before = shipped.restic.list_snapshots()
    with pytest.raises(CommandError, match="s3:"):
        send(shipped.folder, 4)
    assert shipped.restic.list_snapshots() == before
    saved_keys(shipped.folder)
    assert shipped.recover_elsewhere().decisions == shipped.decisions
