"""The operator's commands work on PostgreSQL: in a cluster with both stores, and in one with replicas."""

import json
import os
import signal
from functools import reduce
from operator import getitem
from pathlib import Path

import pytest
import yaml

from interbank import ClientError
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.users import read_users
from orchestrator.shell.session import connect
from orchestrator.supervisor.postmaster import find_programs
from tests.support.cluster_files import set_database
from tests.support.guides import Reader, code_blocks
from tests.support.postgres import PASSWORD
from tests.support.replicated import ReplicatedCluster
from tests.support.running_cluster import ROOT, RunningCluster
from tests.support.timing import wait_until
from tests.support.tools import require_programs

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(600)]


def audited_payments(cluster, *options):
    """Count the decisions other than those that have opened the accounts."""
    openings = sum(len(user.accounts) for user in read_users(load_config(cluster.folder / "cluster.yaml")))
    return json.loads(cluster.run("audit", "-o", "json", *options).stdout)["decisions"] - openings


def pay(client, key):
    return client.pay("alice@ICICI", "bob@HDFC", "10", "INR", idempotency_key=key)


def test_the_guide_works_as_shown(postgres, tmp_path, monkeypatch):
    require_programs("openssl")
    administrator = {"PGHOST": "localhost", "PGPORT": postgres.port, "PGUSER": "postgres", "PGPASSWORD": PASSWORD}
    for name, value in {**administrator, "PATH": f"{find_programs()}:{os.environ['PATH']}"}.items():
        monkeypatch.setenv(name, str(value))
    (tmp_path / "payments").mkdir()
    with RunningCluster(tmp_path / "payments") as cluster:
        reader = Reader(cluster)
        for language, block in code_blocks(ROOT / "docs/how-to/postgresql.md"):
            here = block.replace("db.example.org:5432", f"localhost:{postgres.port}")
            here = here.replace("/etc/ssl/db-ca.crt", str(postgres.ca))
            if language == "yaml" and "password_file" in here:
                shown = yaml.safe_load(here)["banks"]["HDFC"]
            elif language == "console":
                if "cluster recover HDFC" in here:
                    set_database(cluster.folder, "HDFC", shown["database"], Path(shown["password_file"]))
                reader.console(here)


def test_every_command_works_with_replicas(tmp_path):
    for name in ("old", "new"):
        (tmp_path / name).mkdir()
    with ReplicatedCluster(tmp_path / "old", lease_duration="3s") as cluster:
        cluster.run("up")
        with connect(cluster.config) as client:
            client.login("alice", "alice123")
            paid = pay(client, "rent").transaction_id
        for pid in [cluster.nodes()[cluster.leader(node)].pid for node in ("gateway", "HDFC")]:
            os.kill(pid, signal.SIGSTOP)
        assert "cannot be queried" not in cluster.run("indoubt", "ls").stdout
        assert "requested by alice" in cluster.run("payment", "explain", paid).stdout
        assert audited_payments(cluster) == 1
        cluster.run("up")  # The supervisor has to replace them first.
        assert paid in cluster.run("payment", "ls").stdout
        assert "+10.00" in cluster.run("settlement").stdout

        serial = json.loads(cluster.run("certs", "rotate", "HDFC", "-o", "json").stdout)["serial"]
        assert {cluster.nodes()[name].certificate["serial"] for name in ("HDFC-1", "HDFC-2")} == {serial}
        cluster.run("certs", "revoke", "SBI")
        cluster.run("certs", "rotate", "SBI")
        cluster.run("up")
        backup = json.loads(cluster.run("backup", "-o", "json").stdout)["backup"]
        cluster.run("keys", "save", keys := str(tmp_path / "keys"))
        cluster.run("down")
        assert audited_payments(cluster, "--files") == 1

    with RunningCluster(tmp_path / "new") as restored:
        (restored.folder / "cluster.yaml").unlink()
        restored.run("recover", "--backup", backup, "--keys", keys, "--accept-loss")
        assert not list(restored.folder.glob("state/*.db"))
        restored.run("up")
        restored.shell("alice", "pay bob@HDFC 10 from ICICI")
        assert audited_payments(restored) == 2


def use_database(cluster, location, *keys):
    file = cluster.folder / "cluster.yaml"
    document = yaml.safe_load(file.read_text())
    section = reduce(getitem, keys, document)
    section["database"] = location.url
    if location.password_file:
        section["password_file"] = str(location.password_file)
    file.write_text(yaml.safe_dump(document))


def test_doctor_and_up_name_a_pooler_in_transaction_mode(postgres, tmp_path):
    database = postgres.create_database()
    with (
        RunningCluster(tmp_path, has_sbi=False) as cluster,
        postgres.pooled(database, "pool_mode = transaction") as pooled,
    ):
        use_database(cluster, pooled, "banks", "HDFC")
        assert "PgBouncer" in cluster.run("doctor", expect=1).stdout
        assert "PgBouncer" in cluster.run("up", expect=1).stderr


def test_a_publication_stops_no_node_and_whatever_does_is_shown(postgres, tmp_path):
    databases = {name: postgres.create_database() for name in ("gateway", "HDFC", "api")}
    refuse = "CREATE TRIGGER broken BEFORE {} EXECUTE FUNCTION refuse_change()"
    with RunningCluster(tmp_path, is_web=True, has_sbi=False) as cluster:

        def require_shown(cause):
            wait_until(lambda: cause in cluster.run("status", expect=None).stdout, f"the status has {cause!r}")
            assert cause in cluster.run("doctor", expect=1).stdout

        for keys in ["gateway"], ["banks", "HDFC"], ["api"]:
            use_database(cluster, databases[keys[-1]], *keys)
        cluster.run("up")
        for database in databases.values():
            postgres.sql("CREATE PUBLICATION everything FOR ALL TABLES", database)
        cluster.shell("alice", "pay bob@HDFC 10 from ICICI")
        cluster.run("status")

        postgres.sql(refuse.format("UPDATE ON lease"), databases["HDFC"])
        postgres.sql("REVOKE SELECT ON endpoint FROM node", databases["api"])
        require_shown("lease is written once")
        require_shown("SELECT on the table endpoint")
        assert all("lease is written once" in cluster.nodes()["HDFC"].reason for _ in range(3))
        postgres.sql("DROP TRIGGER broken ON lease", databases["HDFC"])
        postgres.sql("GRANT SELECT ON endpoint TO node", databases["api"])
        wait_until(lambda: not cluster.run("status", expect=None).returncode, "all is well again")

        with postgres.connect(databases["HDFC"]) as other, other.transaction():
            other.execute("SELECT FROM lease FOR UPDATE")
            require_shown("keeps the lease locked")

        # The next term begins well, and would fail only at the next login.
        postgres.sql(refuse.format("INSERT ON session"), databases["gateway"])
        with connect(load_config(tmp_path / "cluster.yaml")) as client, pytest.raises(ClientError):
            client.login("alice", "alice123")
        wait_until(lambda: cluster.nodes()["gateway"].is_ready, "the next term")
        require_shown("session is written once")
