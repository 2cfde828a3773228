"""An operator who has followed the guide hears of a problem and of its end, even on a new machine."""

import json
import os
import re
import signal
from pathlib import Path

import pytest

from nodes.common.lock import is_held
from nodes.control.client import fetch_supervisor, send_command
from orchestrator.config.paths import ClusterFolder
from tests.support.alert_services import SECRET, Mailbox, Receiver, count
from tests.support.running_cluster import RunningCluster, call
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

INIT = "init", "--name=Campus Pay", "--currency=EUR", "--time-zone=UTC", "--bank=UNI", "--free-ports"


def check_alerts(folder):
    lines = call(folder, "doctor").stdout.splitlines()
    return [word for line in lines if "alerts" in line.split()[:2] for word in line.lower().split()[:2]]


def test_the_outage_of_a_bank_and_its_end_are_announced_although_the_supervisor_is_killed(tmp_path):
    with (
        Mailbox().running() as mail,
        Receiver().running() as web,
        RunningCluster(tmp_path, has_sbi=False) as cluster,
    ):
        folder = ClusterFolder(tmp_path)

        def have_heard(kind):
            pattern = r"(\w+) HDFC: .*\[not_serving\]"
            return all(re.findall(pattern, "\n".join(each.messages))[-1:] == [kind] for each in (mail, web))

        folder.config.write_text(folder.config.read_text() + "alerts: {after: 1s}\n")
        urls = f"send_to: {mail.url}\nsend_to: {web.url}\nheartbeat: {web.heartbeat_url}\n"
        (tmp_path / "alerts.secret").write_text(urls)
        cluster.run("up")
        assert not (tmp_path / "alerts.secret").stat().st_mode & 0o006
        send_command(folder.control_socket, {"do": "halt", "node": "HDFC"})
        wait_until(lambda: have_heard("PROBLEM"), "the alert arrives")
        wait_until(lambda: web.heartbeats, "the heartbeat arrives")
        assert SECRET not in cluster.run("status", "-o", "json", expect=None).stdout

        os.kill(fetch_supervisor(folder.control_socket)["pid"], signal.SIGKILL)
        wait_until(lambda: not is_held(folder.supervisor_lock), "the supervisor is gone")
        cluster.run("up")
        wait_until(lambda: have_heard("RESOLVED"), "the alert ends")
    assert not [path for path in folder.logs.rglob("*") if path.is_file() and SECRET.encode() in path.read_bytes()]


def test_the_test_command_tries_every_url_and_names_the_line_that_fails(tmp_path):
    call(tmp_path, *INIT).check_returncode()
    assert (tmp_path / "alerts.secret").stat().st_mode & 0o777 == 0o600
    assert call(tmp_path, "alerts", "test").returncode == 1, "the file has no URL yet"
    assert "warn" in check_alerts(tmp_path)
    with Receiver().running() as web:
        mail = Mailbox()
        urls = f"send_to: {mail.url}\nsend_to: {web.url}\nheartbeat: {web.heartbeat_url}\n"
        (tmp_path / "alerts.secret").write_text(urls)
        failed = call(tmp_path, "alerts", "test", "-o", "json")
        assert (failed.returncode, len(web.messages), web.heartbeats) == (1, 1, 1)
        assert "line 1" in json.loads(failed.stdout)["error"]
        assert SECRET not in failed.stdout + failed.stderr
        with mail.running():
            call(tmp_path, "alerts", "test").check_returncode()
    assert "Campus Pay" in mail.messages[0]
    assert "ok" in check_alerts(tmp_path)


def test_a_recovered_cluster_can_send_alerts_or_says_that_it_cannot(tmp_path):
    with Receiver().running() as web, RunningCluster(tmp_path / "old", has_sbi=False) as cluster:
        with (cluster.folder / "cluster.yaml").open("a") as file:
            file.write("alerts: {}\n")
        (cluster.folder / "alerts.secret").write_text("# nothing yet\n")
        cluster.run("up")
        cluster.run("keys", "save", str(tmp_path / "early"))
        (cluster.folder / "alerts.secret").write_text(f"send_to: {web.url}\n")
        cluster.run("keys", "save", str(tmp_path / "late"))
        backup = cluster.report("backup")["backup"]
        cluster.run("down")
        for keys, code in (("early", 1), ("late", 0)):
            (new := tmp_path / f"from-{keys}").mkdir()
            done = call(
                new, "recover", "--backup", backup, "--keys", str(tmp_path / keys), "--yes", "--accept-loss"
            )
            assert done.returncode == 0, done.stderr
            assert ("alerts.secret" in done.stdout + done.stderr) == bool(code)
            assert call(new, "alerts", "test").returncode == code


def test_a_cluster_that_its_unit_cannot_start_sends_one_alert(tmp_path):
    with Receiver().running() as web, RunningCluster(tmp_path, has_sbi=False) as cluster:
        folder = ClusterFolder(tmp_path)
        folder.config.write_text(folder.config.read_text() + "alerts: {}\n")
        (tmp_path / "alerts.secret").write_text(f"send_to: {web.url}\n")
        cluster.run("up")
        wait_until(folder.alert_state.exists, "the supervisor has checked the nodes")
        cluster.run("down")
        folder.config.write_text("not: [valid")
        for _ in range(8):
            cluster.run("up", "--foreground", expect=1)
        assert count(web, "PROBLEM", "start_failed") == 1


@pytest.mark.parametrize("key", ["send_to", "urls_file"])
def test_a_url_in_cluster_yaml_is_refused_without_being_repeated(tmp_path, key):
    cluster = RunningCluster(tmp_path)
    with (tmp_path / "cluster.yaml").open("a") as file:
        file.write(f"alerts:\n  {key}: ntfy://{SECRET}\n")
    assert SECRET not in cluster.run("up", "--dry-run", expect=1).stderr


def test_an_export_says_that_it_sends_no_alerts_and_contains_no_url(tmp_path):
    call(tmp_path, *INIT).check_returncode()
    (tmp_path / "alerts.secret").write_text(f"send_to: ntfy://{SECRET}\n")
    exported = call(tmp_path, "export", "compose")
    assert (exported.returncode, "`alerts`" in exported.stderr) == (0, True), exported.stderr
    files = filter(Path.is_file, (tmp_path / "compose").rglob("*"))
    assert not [path for path in files if SECRET.encode() in path.read_bytes()]
    assert call(tmp_path, "alerts", "test").returncode == 1
