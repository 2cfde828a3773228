"""The commands that start, show, restart and stop a cluster, with the real nodes."""

import json
import os
import signal
import subprocess

import psutil
import pytest

from tests.support.watching import is_alive, wait_until

pytestmark = pytest.mark.cluster


def pids(cluster):
    return {name: node["pid"] for name, node in cluster.nodes().items()}


@pytest.fixture
def edited(cluster):
    """Return a function that changes a text in a file of the cluster, until the test is over."""
    before = {}

    def edit(name, old, new):
        path = cluster.folder / name
        before.setdefault(path, path.read_text())
        assert old in path.read_text()
        path.write_text(path.read_text().replace(old, new, 1))

    yield edit
    for path, text in before.items():
        path.write_text(text)


def test_up_starts_all_nodes_and_a_second_up_changes_nothing(cluster):
    assert "4 of 4 serving" in cluster.upped.stdout
    assert "The cluster is up." in cluster.upped.stderr
    assert "users.json has demo passwords: alice / alice123" in cluster.upped.stderr
    before = pids(cluster)
    assert "The cluster is already up" in cluster.run("up").stderr
    assert pids(cluster) == before


def test_changed_settings_that_are_not_in_effect_are_reported(cluster, edited):
    edited("cluster.yaml", "# profile: standard", "profile: test\nliveness: {hung_after: 9s}")
    edited("cluster.yaml", "# payment_timeout: 2s", "payment_timeout: 9s")
    for said in (cluster.run("up").stderr, cluster.run("doctor").stdout):
        assert "profile, gateway, liveness changed in cluster.yaml since the cluster was started" in said
        assert "This cluster has `profile: test`" not in said


def test_a_later_change_to_the_test_profile_enables_no_crash_points(cluster, edited):
    edited("cluster.yaml", "# profile: standard", "profile: test")
    refused = cluster.run("chaos", "crash", "HDFC", "--at", "bank.vote.after-send", "--wait", "100ms", expect=1)
    assert "the cluster was started without `profile: test` and has no crash points" in refused.stderr
    for pid in pids(cluster).values():
        assert "--failpoints" not in psutil.Process(pid).cmdline()


def test_up_reports_a_changed_opening_balance_until_it_is_put_back(cluster, edited):
    edited("users.json", "5,000.00", "9,000.00")
    changed = cluster.run("up", expect=16)
    assert "! HDFC: the account of alice was opened with 5,000.00 INR" in changed.stdout
    edited("users.json", "9,000.00", "5,000.00")
    cluster.run("up")


def test_the_json_of_indoubt_ls_names_a_bank_that_does_not_answer(cluster):
    cluster.run("chaos", "pause", "HDFC", "--hold")
    try:
        shown = cluster.run("indoubt", "ls", "-o", "json", expect=1)
    finally:
        cluster.run("chaos", "resume", "HDFC")
    assert json.loads(shown.stdout) == {"in_doubt": [], "silent": {"HDFC": "it does not answer"}}


def test_a_watched_audit_goes_on_while_a_node_is_away(cluster):
    cluster.run("chaos", "pause", "HDFC", "--hold")
    with cluster.begin("audit", "-w", stdout=subprocess.PIPE, stderr=subprocess.PIPE) as watch:
        try:
            assert "cannot audit: " in watch.stderr.readline()
            cluster.run("chaos", "resume", "HDFC")
            assert "all records agree" in watch.stdout.readline()
        finally:
            watch.kill()
            cluster.run("chaos", "resume", "HDFC")


def test_status_can_be_watched_as_json(cluster):
    wait_until(lambda: all(node["is_ready"] for node in cluster.nodes().values()), "all serve")
    with cluster.begin("status", "-w", "-o", "json", stdout=subprocess.PIPE) as watch:
        document = "".join(iter(watch.stdout.readline, "}\n")) + "}"
        watch.kill()
    assert json.loads(document)["summary"].startswith("4 of 4 serving")


def test_state_and_logs_are_private(cluster):
    kept = [path for name in ("state", "logs") for path in (cluster.folder / name).rglob("*")]
    assert {"gateway.db", "HDFC.log", "supervisor.log", "control.sock"} <= {path.name for path in kept}
    assert [path.name for path in kept if path.stat().st_mode & 0o077] == []


def test_a_killed_bank_comes_back_and_the_events_say_why(cluster):
    pid = pids(cluster)["HDFC"]
    os.kill(pid, signal.SIGKILL)
    wait_until(lambda: cluster.nodes()["HDFC"]["is_ready"] and pids(cluster)["HDFC"] != pid, "HDFC is back")
    assert "killed by signal 9; next start in 0.1 s" in cluster.run("events").stdout


def test_logs_of_all_nodes_are_merged_by_time_without_audit_logs(cluster):
    for name in ("audit.log", "HDFC.audit.log"):
        with (cluster.folder / "logs" / name).open("a") as log:
            log.write('{"at":"2026-01-01T00:00:00Z","rpc":"RegisterBank"}\n')
    lines = cluster.run("logs", "-o", "json", "--grep", "RegisterBank", "-n", "100").stdout.splitlines()
    shown = [json.loads(line) for line in lines]
    assert {line["node"] for line in shown} == {"gateway", "HDFC", "ICICI", "SBI"}
    assert [line["time"] for line in shown] == sorted(line["time"] for line in shown)
    nobody = cluster.run("logs", "nobody", expect=2).stderr
    assert "there is no node 'nobody'; known nodes: HDFC, ICICI, SBI, gateway" in nobody


def test_ps_names_every_process(cluster):
    listed = json.loads(cluster.run("ps", "-o", "json").stdout)["processes"]
    running = {process["name"]: process["pid"] for process in listed}
    assert running.keys() == {"supervisor", "health_check", *pids(cluster)}
    assert running.items() >= pids(cluster).items()


def test_commands_report_what_they_did_as_json(cluster):
    killed = json.loads(cluster.run("chaos", "kill", "HDFC", "-o", "json").stdout)
    assert killed == {"node": "HDFC", "done": "killed"}
    restarted = json.loads(cluster.run("restart", "HDFC", "-o", "json").stdout)
    assert restarted == {"node": "HDFC", "pid": pids(cluster)["HDFC"]}
    events = [json.loads(line) for line in cluster.run("events", "-n", "5", "-o", "json").stdout.splitlines()]
    assert {"node": "HDFC", "event": "ready"}.items() <= events[-1].items()


def test_down_ends_every_process_and_wipe_removes_every_generated_file(cluster):
    running = pids(cluster).values()
    assert cluster.run("down", "--wipe", expect=None).returncode, "it must ask"
    cluster.run("down", "--wipe", "--yes")
    assert not any(map(is_alive, running))
    assert sorted(path.name for path in cluster.folder.iterdir()) == ["cluster.yaml", "users.json"]
