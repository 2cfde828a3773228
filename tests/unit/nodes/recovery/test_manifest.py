"""Nothing in a backup is used unless its authenticated manifest covers it."""

import os
import shutil
from hashlib import sha256

import pytest
from msgspec import json

from nodes.common.location import MANIFEST
from nodes.recovery.manifest import BackupError, Problem, find_backups, open_backup
from orchestrator.pki.hmac_keys import require_backup_key
from tests.support.backups import flip_a_byte, read_files, restore_and_audit, restore_backup, save_as
from tests.support.backups import folder as folder
from tests.support.in_process_cluster import InProcessCluster

pytestmark = pytest.mark.slow


@pytest.fixture
def backup(folder):
    return save_as(folder, "monday")


def problem_of(call, *arguments, **options):
    with pytest.raises(BackupError) as raised:
        call(*arguments, **options)
    return raised.value.problem


def forge(backup, content=(), **fields):
    """Edit the manifest as somebody without the key can, with a correct checksum."""
    envelope = json.decode((backup / MANIFEST).read_bytes())
    envelope["content"].update(content)
    envelope.update(fields, sha256=sha256(json.encode(envelope["content"])).hexdigest())
    (backup / MANIFEST).write_bytes(json.encode(envelope))


def test_a_change_to_any_file_stops_a_restore_before_it_changes_anything(folder, backup):
    before, files = read_files(folder.state), read_files(backup)
    assert {"cluster.yaml", "users.json", "backup-checkpoint.json", "SBI.db"} <= {path.name for path in files}
    for path, content in files.items():
        flip_a_byte(path)
        assert problem_of(restore_backup, folder, backup) is Problem.DAMAGED, path
        path.write_bytes(content)
    assert read_files(folder.state) == before


def test_a_file_that_changes_after_the_backup_was_opened_is_not_copied(folder, backup, tmp_path):
    opened = open_backup(backup, require_backup_key(folder))
    flip_a_byte(backup / "users.json")
    assert problem_of(opened.copy, "users.json", tmp_path / "copy") is Problem.DAMAGED
    assert not (tmp_path / "copy").exists()


@pytest.mark.parametrize(
    ("edit", "problem"),
    [
        (lambda backup: forge(backup, {"created_at_us": 1}), Problem.DAMAGED),
        (lambda backup: forge(backup, hmac=""), Problem.DAMAGED),
        (lambda backup: forge(backup, {"key_fingerprint": "0"}), Problem.WRONG_KEY),
        (lambda backup: forge(backup, format=1), Problem.OLDER_RELEASE),
        (lambda backup: forge(backup, {"files": {"../../x": ""}, "key_fingerprint": "0"}), Problem.DAMAGED),
        (lambda backup: (backup / MANIFEST).unlink(), Problem.DAMAGED),
    ],
    ids=["edited", "no HMAC", "another fingerprint", "an older format", "a path outside", "deleted"],
)
def test_no_edit_of_the_manifest_bypasses_its_hmac(folder, backup, edit, problem):
    edit(backup)
    assert problem_of(restore_backup, folder, backup) is problem


def test_a_wrong_key_a_lost_key_and_another_cluster_are_told_apart(folder, backup):
    assert problem_of(open_backup, backup, bytes(32), folder.read_cluster_id()) is Problem.WRONG_KEY
    assert problem_of(open_backup, backup, None) is Problem.UNAUTHENTICATED
    assert problem_of(open_backup, backup, bytes(32), "other", unauthenticated=True) is Problem.OTHER_CLUSTER
    assert open_backup(backup, None, unauthenticated=True).read_checkpoint() is None


def test_a_forged_time_does_not_put_a_backup_before_an_authenticated_one(folder, backup):
    forged = shutil.copytree(backup, backup.with_name("forged"))
    forge(forged, {"created_at_us": 2**62, "key_fingerprint": "0"})
    found, _ = find_backups(backup.parent, require_backup_key(folder), unauthenticated=True)
    assert [opened.path for opened in found] == [backup, forged]


def test_planted_files_reach_neither_a_restore_nor_the_next_backup(folder, backup, tmp_path):
    running = InProcessCluster(state := shutil.copytree(backup / "state", tmp_path / "state"))
    running.pay()
    assert [shutil.copy(wal, backup / "state") for wal in state.glob("*-wal")]
    running.stop()
    (backup / "state/api.db").write_text("planted")
    assert restore_and_audit(folder, save_as(folder, "tuesday", since="monday")) == 1
    assert restore_and_audit(folder, backup) == 1
    assert not folder.database("api").exists()


@pytest.mark.parametrize("name", ["state", "state/SBI.db", MANIFEST])
def test_neither_a_symbolic_link_nor_a_named_pipe_is_opened(folder, backup, tmp_path, name):
    (backup / name).symlink_to((backup / name).rename(tmp_path / "elsewhere"))
    assert problem_of(restore_backup, folder, backup) is Problem.DAMAGED
    (backup / name).unlink()
    os.mkfifo(backup / name)
    assert problem_of(restore_backup, folder, backup) is Problem.DAMAGED
