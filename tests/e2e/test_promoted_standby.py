"""An asynchronous PostgreSQL standby is promoted although it is behind, and `recover` brings back the rest."""

import re

import pytest

from tests.support.postgres import Postgres
from tests.support.running_cluster import RunningCluster
from tests.support.scratch import scratch_directory
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster, pytest.mark.timeout(300)]

NODES = "gateway", "HDFC", "ICICI"


def use_server(cluster, server):
    config = cluster.folder / "cluster.yaml"
    text = config.read_text()
    for node in NODES:
        server.create_database(node)
        keys = rf"\1  database: {server.url(node)}\n\1  password_file: {server.password_file}\n"
        text = re.sub(rf"(?m)^( *){node}:\n", rf"\g<0>{keys}", text)
    config.write_text(text)


def pay(cluster, *amounts):
    cluster.shell(
        "alice", *(f"pay bob@HDFC {amount} from ICICI memo order-{amount} id {amount}" for amount in amounts)
    )


def observe(cluster):
    return [cluster.shell_json(user, line) for user in ("alice", "bob") for line in ("history", "balance")]


def test_the_seven_payments_that_a_promoted_standby_lacks_all_return(tmp_path, request):
    with (
        scratch_directory(request) as servers,
        Postgres(servers / "primary") as primary,
        Postgres(servers / "standby", primary) as standby,
        RunningCluster(tmp_path, has_sbi=False) as cluster,
    ):
        use_server(cluster, primary)
        cluster.run("up")
        pay(cluster, 100)
        observe(cluster)
        [(written,)] = primary.sql("SELECT pg_current_wal_lsn()")
        has_replayed = f"SELECT pg_last_wal_replay_lsn() >= '{written}'"
        wait_until(lambda: standby.sql(has_replayed) == [(True,)], "the standby to catch up")
        standby.configure("primary_conninfo", "")
        wait_until(lambda: not primary.sql("TABLE pg_stat_replication"), "the replication to stop")
        pay(cluster, *range(1, 8))
        before = observe(cluster)

        primary.stop()
        cluster.run("down")
        standby.sql("SELECT pg_promote()")
        config = tmp_path / "cluster.yaml"
        config.write_text(config.read_text().replace(f":{primary.port}/", f":{standby.port}/"))
        assert cluster.run("up", expect=None).returncode
        cluster.run("down")

        result = cluster.report("recover", "--yes")
        assert {result["databases"][node]["state"] for node in NODES} == {"stale"}
        assert [bank["committed"] for bank in result["banks"].values()] == [7, 7]
        cluster.run("up")
        assert observe(cluster) == before
        pay(cluster, 8)
        assert cluster.report("audit")["is_clean"]
