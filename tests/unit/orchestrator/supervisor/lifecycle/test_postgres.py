"""The supervised PostgreSQL server, without nodes: who may connect, and how it starts and ends."""

import subprocess
import sys
from pathlib import Path

import psycopg
import pytest
from click.testing import CliRunner

from orchestrator.cli.lifecycle import init
from orchestrator.supervisor.lifecycle import postgres
from orchestrator.supervisor.postmaster import read_state
from tests.support.replicated import ReplicatedCluster
from tests.support.timing import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def config(tmp_path_factory):
    config = ReplicatedCluster(tmp_path_factory.mktemp("with space")).config
    postgres.ensure_databases(config)
    return config


def connect(config, **overrides):
    location = config.database("HDFC")
    return psycopg.connect(location.url, **{"password": location.password_file.read_text(), **overrides})


def test_a_node_reaches_only_its_own_database_with_tls_and_its_password(config):
    with postgres.running(config):
        connect(config).close()
        for overrides, error in (
            ({"password": "wrong"}, "password authentication failed"),
            ({"dbname": "gateway"}, "no pg_hba.conf entry"),
            ({"sslmode": "disable"}, "no pg_hba.conf entry"),
            ({"user": "postgres", "dbname": "postgres"}, "password authentication failed"),
        ):
            with pytest.raises(psycopg.OperationalError, match=error):
                connect(config, **overrides)
    with pytest.raises(psycopg.OperationalError, match="refused"):
        connect(config)


def test_a_lost_password_is_replaced_and_the_data_stays(config):
    with postgres.running(config), connect(config) as connection:
        connection.execute("CREATE TABLE kept AS SELECT 1")
    config.folder.postgres_password("HDFC").unlink()
    with postgres.running(config), connect(config) as connection:
        assert connection.execute("TABLE kept").fetchall() == [(1,)]


@pytest.mark.skipif(sys.platform != "linux", reason="needs the parent-death signal")
def test_the_server_ends_with_its_killed_parent_and_starts_again(config):
    program = f"""
import os, pathlib
from orchestrator.config.cluster_yaml import load_config
from orchestrator.supervisor.lifecycle import postgres
with postgres.running(load_config(pathlib.Path({str(config.folder.config)!r}))):
    os.kill(os.getpid(), 9)
"""
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == -9
    wait_until(lambda: read_state(config.folder.postgres_data)[0] == 0, "the server ends")
    with postgres.running(config):
        connect(config).close()


def test_without_postgresql_init_says_what_to_install_and_writes_nothing(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(Path, "glob", lambda *_: [])
    result = CliRunner().invoke(init, [str(tmp_path / "new"), "--replicated"])
    assert "apt install postgresql" in str(result.exception)
    assert not (tmp_path / "new").exists()
