"""The life of one cluster with real nodes: up in a fresh checkout, changes while it runs, restarts, down, wipe."""

import json
import os
import shutil
import signal
import subprocess

import psutil
import pytest

from orchestrator.config.ports import reserve_port
from tests.support.processes import is_alive
from tests.support.running_cluster import DEADLINE_S, ROOT, RunningCluster
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.real_processes]

CHECKOUT = ["certs", "certs/README.md", "cluster.yaml", "logs", "logs/README.md", "users.json"]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    # Some tests wait until calls to a silent node time out.
    with RunningCluster(tmp_path_factory.mktemp("cluster"), payment_timeout_s=3) as cluster:
        for name in ("certs", "logs"):
            (cluster.folder / name).mkdir(mode=0o755)
            shutil.copy(ROOT / name / "README.md", cluster.folder / name)
        cluster.first_up = cluster.run("up")
        yield cluster


@pytest.fixture
def edit(cluster):
    """Return a function that replaces a text in a file of the cluster until the test is over."""
    originals = {}

    def edit(name, old, new):
        path = cluster.folder / name
        originals.setdefault(path, path.read_text())
        assert old in path.read_text()
        path.write_text(path.read_text().replace(old, new, 1))

    yield edit
    for path, text in originals.items():
        path.write_text(text)


def pids(cluster):
    return {name: node.pid for name, node in cluster.nodes().items()}


def is_ready(cluster):
    return all(node.is_ready for node in cluster.nodes().values())


@pytest.mark.ci
def test_the_first_up_starts_all_nodes_and_keeps_their_files_private(cluster):
    assert "4 of 4 serving" in cluster.first_up.stdout
    for text in ("certificates: created in certs", "The cluster is up.", "demo passwords: alice / alice123"):
        assert text in cluster.first_up.stderr
    paths = [path for name in ("state", "logs") for path in (cluster.folder / name).rglob("*")]
    paths += [cluster.folder / name for name in ("certs", "logs", "state")]
    assert {"gateway.db", "HDFC.log", "supervisor.log", "control.sock"} <= {path.name for path in paths}
    assert [path.name for path in paths if path.stat().st_mode & 0o077] == ["README.md"]


@pytest.mark.ci
def test_a_second_up_reports_changed_settings_and_applies_none(cluster, edit):
    before = pids(cluster)
    edit("cluster.yaml", "# profile: standard", "profile: test\nliveness: {hung_after: 9s}")
    stderr = cluster.run("up").stderr
    assert "The cluster is already up" in stderr
    assert "profile, liveness" in stderr
    assert pids(cluster) == before
    rejected = cluster.run("chaos", "crash", "HDFC", "--at", "bank.vote.after-send", "--wait", "100ms", expect=1)
    assert "without `profile: test`" in rejected.stderr
    assert not any("--failpoints" in psutil.Process(pid).cmdline() for pid in before.values())


def test_indoubt_a_backup_and_a_watched_audit_report_an_unresponsive_bank(cluster, tmp_path):
    cluster.run("chaos", "pause", "HDFC", "--hold")
    with cluster.begin("audit", "-w", stdout=subprocess.PIPE, stderr=subprocess.PIPE) as audit:
        try:
            assert "HDFC" in cluster.run("indoubt", "ls", "-o", "json", expect=1).stdout
            assert audit.stdout.readline().startswith("not checked: HDFC: ")
            assert list(cluster.report("backup", str(tmp_path / "without"))["absent_banks"]) == ["HDFC"]
            cluster.run("chaos", "resume", "HDFC")
            wait_until(lambda: "all records agree" in audit.stdout.readline(), "the audit is complete")
            saved = cluster.report("backup", str(tmp_path / "with"))
            assert (saved["absent_banks"], saved["previous"]) == ({}, str(tmp_path / "without"))
        finally:
            audit.kill()


@pytest.mark.ci
def test_status_ps_and_logs_cover_every_node(cluster):
    wait_until(lambda: is_ready(cluster), "all nodes are ready")
    with cluster.begin("status", "-w", "-o", "json", stdout=subprocess.PIPE) as watch:
        document = "".join(iter(watch.stdout.readline, "}\n")) + "}"
        watch.kill()
    assert json.loads(document)["summary"].startswith("4 of 4 serving")
    processes = {
        each["name"]: each["pid"] for each in json.loads(cluster.run("ps", "-o", "json").stdout)["processes"]
    }
    assert processes.items() >= pids(cluster).items()
    assert processes.keys() - {*pids(cluster), "inspector"} == {"supervisor", "health_check", "commit_log_process"}
    output = cluster.run("logs", "-o", "json", "-n", "10000").stdout
    lines = [json.loads(line) for line in output.splitlines()]
    assert {line["node"] for line in lines} == pids(cluster).keys()
    assert [line["time"] for line in lines] == sorted(line["time"] for line in lines)


@pytest.mark.ci
def test_restart_reports_the_new_process(cluster):
    before = pids(cluster)["HDFC"]
    restarted = json.loads(cluster.run("restart", "HDFC", "-o", "json").stdout)
    assert restarted == {"node": "HDFC", "pid": pids(cluster)["HDFC"]}
    assert restarted["pid"] != before


@pytest.mark.ci
def test_a_bank_is_added_while_the_others_run_and_a_restarted_gateway_still_knows_it(cluster):
    before = pids(cluster)
    users = json.loads((cluster.folder / "users.json").read_text())
    users["users"][0]["accounts"]["AXIS"] = "10.00"
    (cluster.folder / "users.json").write_text(json.dumps(users))
    config = cluster.folder / "cluster.yaml"
    config.write_text(
        config.read_text().replace("  SBI:\n", f"  AXIS: {{address: localhost:{reserve_port()}}}\n  SBI:\n")
    )
    assert "added to the running cluster: AXIS\n" in cluster.run("up").stderr
    assert pids(cluster).items() > before.items()

    os.kill(before["gateway"], signal.SIGKILL)
    wait_until(lambda: pids(cluster)["gateway"] != before["gateway"] and is_ready(cluster), "the gateway is back")
    events = map(json.loads, cluster.run("events", "-o", "json").stdout.splitlines())
    assert ("backoff", "killed") in [(event["event"], event.get("reason_code")) for event in events]
    assert cluster.shell_json("alice", "pay bob@HDFC 4 from AXIS")["payment"]["state"] == "committed"
    cluster.run("audit")


@pytest.mark.ci
def test_a_renamed_bank_is_not_added(cluster, edit):
    edit("cluster.yaml", "  SBI:", "  SBI2:")
    edit("users.json", (cluster.folder / "users.json").read_text(), '{"users": []}')
    stderr = cluster.run("up", expect=None).stderr
    assert all(word in stderr for word in ("SBI2", "`cluster down`"))
    assert "SBI2" not in cluster.nodes()


def test_a_wipe_returns_to_a_fresh_checkout_from_which_a_backup_runs_in_the_foreground(cluster, tmp_path):
    ca = (cluster.folder / "certs/ca/ca.crt").read_bytes()
    cluster.run("backup", str(tmp_path / "backup"))
    cluster.run("keys", "save", keys := str(tmp_path / "keys"))
    running = pids(cluster).values()
    cluster.run("down", "--wipe", "--yes")
    assert not any(map(is_alive, running))
    assert sorted(str(path.relative_to(cluster.folder)) for path in cluster.folder.rglob("*")) == CHECKOUT

    cluster.run("recover", "--backup", str(tmp_path / "backup"), "--keys", keys, "--accept-loss")
    assert (cluster.folder / "certs/ca/ca.crt").read_bytes() == ca
    assert (cluster.folder / "certs/README.md").read_bytes() == (ROOT / "certs/README.md").read_bytes()
    (cluster.folder / "state/recovered").unlink()  # As the refusal to start a recovered cluster advises.
    with cluster.begin("up", "--foreground", "-o", "json", stdout=subprocess.PIPE) as foreground:
        try:
            next(event for event in map(json.loads, foreground.stdout) if event["event"] == "ready")
        finally:
            foreground.terminate()
        last = foreground.communicate(timeout=DEADLINE_S)[0].splitlines()[-1]
    assert (foreground.returncode, json.loads(last)["event"]) == (0, "supervisor-stopped")
