"""A stopped cluster that ships to a real restic repository for several days, and ways to damage the copy."""

import json
from dataclasses import replace
from datetime import UTC, datetime
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple
from unittest.mock import patch

import pytest

from nodes.recovery.options import RecoveryOptions
from nodes.storage.commit_log_process import DirectCaller
from orchestrator.backup import ship
from orchestrator.backup.recover_cluster import recover_cluster
from orchestrator.backup.restic import Restic
from orchestrator.backup.retention import prune
from orchestrator.backup.take import NAME_FORMAT
from orchestrator.config.cluster_yaml import load_config
from orchestrator.pki.offsite_keys import PASSWORD, ensure_offsite_keys
from orchestrator.supervisor.jobs.shipments import read_shipments, write_shipments
from tests.support.backups import CONFIG, back_up, saved_keys
from tests.support.commit_logs import Logged
from tests.support.recovery import log_location
from tests.support.restic_keys import cheapen_key
from tests.support.tools import require_programs, skip_for_lack_of

DAY_S = 86_400


@pytest.fixture
def other_disk(tmp_path):
    """Return a directory on another file system than ``tmp_path``."""
    for parent in map(Path, ("/dev/shm", "/var/tmp")):
        if parent.is_dir() and parent.stat().st_dev != tmp_path.stat().st_dev:
            with TemporaryDirectory(dir=parent) as directory:
                yield Path(directory)
            return
    skip_for_lack_of("a second file system")


@pytest.fixture
def path_in_memory():
    """Return a directory for a cluster, so that `other_disk` can be a real disk, as a repository's must be."""
    if not Path("/dev/shm").is_dir():
        skip_for_lack_of("a second file system")
    with TemporaryDirectory(dir="/dev/shm") as directory:
        yield Path(directory)


@pytest.fixture
def segmented(folder, monkeypatch):
    """Give the cluster a log in which every commit has its own segment."""
    monkeypatch.setattr("nodes.storage.commit_log.SEGMENT_BYTES", 1)
    monkeypatch.setattr("nodes.telemetry.archives.Archiver._run", lambda _: None)
    monkeypatch.setattr("orchestrator.backup.retention.ProcessCaller", lambda *args, **_: DirectCaller(*args))
    cluster = Logged(folder.state)
    cluster.location = log_location(folder.root)
    return cluster


@pytest.fixture
def quick_repositories(folder, monkeypatch):
    """Make new repositories quick to open, and let everything outside the cluster's directory be another disk."""

    def run(restic, command, *arguments, real=Restic.run, **options):
        output = real(restic, command, *arguments, **options)
        if command == "init":
            cheapen_key(Path(restic.address), (folder.offsite_keys / PASSWORD).read_bytes().strip())
        return output

    monkeypatch.setattr(Restic, "run", run)
    monkeypatch.setattr("orchestrator.admin.storage.disks._MEMORY_TYPES", ())
    monkeypatch.setattr(
        "orchestrator.admin.storage.disks._find_device", lambda path: folder.relative(path) is None
    )


def configure(folder, repository="../vault"):
    """Name a repository, and return the key file."""
    require_programs("restic")
    folder.config.write_text(f"{CONFIG}backups: {{offsite: {folder.root / repository}}}\n")
    ensure_offsite_keys(load_config(folder.config))
    return saved_keys(folder)


def name_backup(day):
    return datetime(1970, 1, day, 3, tzinfo=UTC).strftime(NAME_FORMAT)


def live(folder, cluster, *days, keep=None):
    """Make one payment and one backup on each of these days of January 1970, and return the days that are kept."""
    for day in days:
        with cluster.running() as nodes:
            nodes.now_us = (day - 1) * DAY_S * 10**6 + 60 * 10**6
            nodes.pay(1)
        back_up(folder, name_backup(day))
        assert not prune(load_config(folder.config), folder.backups / name_backup(day), keep).problems
    return sorted(int(path.name[8:10]) for path in folder.backups.iterdir())


def send(folder, day, *, thins=False, **options):
    """Ship at noon of a day. With ``thins=None``, the daily check runs if it is due."""
    config = load_config(folder.config)
    if thins is not None:
        write_shipments(folder, replace(read_shipments(folder), pruned_s=float(thins)))
    with patch.object(ship, "time") as clock:
        clock.time.return_value = (day - 0.5) * DAY_S
        options = {"init": False, "take_over": False, **options}
        return ship.ship(config, folder.backups, config.commit_log_root, **options)


def recover(folder, day=None, **options):
    to_us = day and int((day - 0.5) * DAY_S * 10**6)
    return recover_cluster(folder, RecoveryOptions(actor="eve", reason="test", to_us=to_us, **options))


class Byte(NamedTuple):
    path: Path
    offset: int


def find_blob(restic, blob_id):
    """Return a byte in the middle of a blob."""
    for index in restic.run("list", "index", "--no-lock").split():
        for pack in json.loads(restic.run("cat", "index", index, "--no-lock"))["packs"]:
            for blob in pack["blobs"]:
                if blob["id"] == blob_id:
                    path = Path(restic.address, "data", pack["id"][:2], pack["id"])
                    return Byte(path, blob["offset"] + blob["length"] // 2)
    raise LookupError(blob_id)


def find_pack(restic, content):
    """Return a byte of the pack that stores a file with this ``content``, which is too small to be split."""
    return find_blob(restic, sha256(content).hexdigest())


def flip(byte):
    """Flip one bit. A second call repairs the file."""
    content = bytearray(byte.path.read_bytes())
    content[byte.offset] ^= 1
    byte.path.chmod(0o600)
    byte.path.write_bytes(content)
