"""Members leave with one command, and the running gateway erases their data 30 days after they were paid."""

import json
import sqlite3
from contextlib import closing

import pytest

from interbank.v1.admin_pb2 import ListUsersRequest
from interbank.v1.payout_pb2 import PAYOUT_RESOLUTION_PAID_BY_HAND, ListPayoutsRequest, ResolvePayoutsRequest
from orchestrator.admin.client import connect_gateway
from orchestrator.admin.money.payouts import PAYOUT_TIMEOUT_S, list_payouts
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import ClusterFolder
from tests.support.running_cluster import RunningCluster, environment
from tests.support.shifted_clock import ShiftedClock
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster]

PAID = "Paula Quill", "DE89370400440532013000"
OWED = "Otto Quill", "NL91ABNA0417164300"


def find_in_tables(database, texts):
    """Return those of the texts that any table contains."""
    with closing(sqlite3.connect(database)) as connection:
        tables = connection.execute("SELECT name FROM sqlite_schema WHERE type = 'table'").fetchall()
        content = repr([connection.execute(f'SELECT * FROM "{table}"').fetchall() for (table,) in tables])
    return [text for text in texts if text in content]


def test_members_leave_and_only_the_one_who_was_paid_is_erased_a_month_later(tmp_path):
    clock, files = ShiftedClock(tmp_path / "clock"), ClusterFolder(tmp_path / "cluster")
    (tmp_path / "cluster").mkdir()
    with RunningCluster(tmp_path / "cluster", has_sbi=False) as cluster:
        users = json.loads((cluster.folder / "users.json").read_text())
        login = {"role": "customer", "password_hash": users["users"][0]["password_hash"]}
        users["users"] += [{"name": name, "accounts": {"HDFC": "5"}, **login} for name in ("m1", "m2", "m3")]
        (cluster.folder / "users.json").write_text(json.dumps(users))
        shifted = environment(PYTHONPATH=f"{clock.directory}:{environment()['PYTHONPATH']}")
        assert cluster.begin("up", env=shifted).wait() == 0
        cluster.run("user", "set", "m1", "--display-name", PAID[0])
        cluster.run("user", "set", "m2", "--display-name", OWED[0])
        cluster.run("account", "freeze", "m3@HDFC", "--reason", "a dispute")
        listed = tmp_path / "leavers.csv"
        listed.write_text(f"Holder;Name;IBAN\n{PAID[0]};m1;{PAID[1]}\n{OWED[0]};m2;{OWED[1]}\n;m3;\n")
        leave = "user", "leave", "--list", str(listed), "--reason", "graduated", "--yes"
        assert cluster.report(*leave, "--dry-run", expect=3)["left"] == []
        report = cluster.report(*leave, expect=3)
        assert (report["left"], [*report["left_out"]], report["withdrawn_minor"]) == (["m1", "m2"], ["m3"], 1000)
        again = cluster.report(*leave, expect=3)
        assert (again["left"], again["left_earlier"], [*again["left_out"]]) == ([], ["m1", "m2"], ["m3"])
        cluster.run("user", "leave", "m1", "m2", "--reason", "graduated")
        cluster.run("audit")
        with connect_gateway(load_config(files.config)) as gateway:
            [owed] = list_payouts(gateway, ListPayoutsRequest(user="m1"))
            paid = {"resolution": PAYOUT_RESOLUTION_PAID_BY_HAND, "actor": "dave", "reason": "in cash"}
            gateway.call(ResolvePayoutsRequest(payout_ids=[owed.id], **paid), PAYOUT_TIMEOUT_S)

            def has_name():
                return bool(gateway.call(ListUsersRequest(prefix="m1")).users[0].display_name)

            assert has_name()
            clock.set(clock.now_s() + 31 * 86_400)
            wait_until(lambda: not has_name(), "the name of m1 is erased")
    assert find_in_tables(files.database("gateway"), [*PAID, *OWED]) == [*OWED]
