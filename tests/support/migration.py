"""A stopped cluster on SQLite, and a PostgreSQL database to migrate it to."""

from dataclasses import replace

import pytest

from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import ClusterFolder
from orchestrator.pki.certificates import ensure_certificates
from tests.support.cluster_files import set_database
from tests.support.in_process_cluster import InProcessCluster

CONFIG = """\
banks:
  HDFC:
    address: localhost:9001  # a comment
  ICICI: {address: 'localhost:9002'}
  SBI: {address: 'localhost:9003'}
"""


@pytest.fixture
def folder(tmp_path):
    """Return a stopped cluster on SQLite, in which ICICI has paid HDFC."""
    folder = ClusterFolder(tmp_path)
    folder.config.write_text(CONFIG)
    (tmp_path / "users.json").write_text('{"users": []}')
    list(ensure_certificates(load_config(folder.config)))
    folder.state.mkdir()
    cluster = InProcessCluster(folder.state)
    cluster.pay(payer_bank="ICICI", payee_bank="HDFC")
    cluster.stop()
    return folder


@pytest.fixture
def database(postgres, folder):
    return replace(postgres.create_database("migrated"), cluster_id=folder.read_cluster_id())


@pytest.fixture
def migrate(run, folder, database):
    def move(node):
        set_database(folder.root, node, database.url, database.password_file)
        return run("recover", "--yes")

    return move
