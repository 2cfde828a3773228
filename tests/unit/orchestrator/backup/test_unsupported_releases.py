"""A database that needs the code of an earlier release is refused, and no file of its cluster changes."""

import asyncio
from contextlib import aclosing, closing

import apsw
import pytest

from nodes.recovery.options import RecoveryOptions
from nodes.storage.errors import SchemaVersionError
from nodes.storage.webhooks import WebhookStore
from orchestrator.backup.recover_cluster import recover_cluster
from orchestrator.backup.take import audit_copy, take_backup
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import ClusterFolder
from orchestrator.supervisor.lifecycle.up import prepare
from tests.compatibility import RECORDINGS
from tests.compatibility.recording import restore
from tests.support.running_cluster import RunningCluster

pytestmark = pytest.mark.slow

OLD_VERSIONS = {"gateway": 16, "SBI": 6, "api": 3}


@pytest.fixture
def folder(tmp_path):
    restore(RECORDINGS[0], RunningCluster(tmp_path / "cluster", is_web=True), None)
    return ClusterFolder(tmp_path / "cluster")


def mark_as_old(folder, node):
    """Give a database the version of an earlier release, and a WAL such as a killed process leaves."""
    with closing(apsw.Connection(str(folder.database(node)))) as connection:
        connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
        connection.pragma("user_version", OLD_VERSIONS[node])


def assert_refused(root, action):
    def read_files():
        paths = (path for path in root.rglob("*") if path.is_file() and not path.name.endswith(("lock", "-shm")))
        return {path: path.read_bytes() for path in paths}

    before = read_files()
    with pytest.raises(SchemaVersionError):
        action()
    assert read_files() == before


@pytest.mark.parametrize("node", OLD_VERSIONS)
def test_one_old_database_prevents_a_start_and_a_recovery(folder, tmp_path, node):
    mark_as_old(folder, node)
    assert_refused(tmp_path, lambda: prepare(load_config(folder.config)))
    if node != "api":
        assert_refused(tmp_path, lambda: recover_cluster(folder, RecoveryOptions(actor="dave", reason="why")))


def test_a_refused_backup_or_audit_changes_nothing(folder):
    mark_as_old(folder, "gateway")
    assert_refused(folder.root, lambda: take_backup(load_config(folder.config), folder.root / "saved"))
    assert_refused(folder.root, lambda: audit_copy(folder, load_config(folder.config).banks))


def test_the_http_api_does_not_checkpoint_a_database_that_it_refuses(folder):
    async def connect():
        async with aclosing(WebhookStore(folder.database("api"))) as store:
            await store.connect()

    mark_as_old(folder, "api")
    assert_refused(folder.root, lambda: asyncio.run(connect()))
