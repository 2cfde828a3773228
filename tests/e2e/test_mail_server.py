"""The section `mail` in a whole cluster, with a real SMTP server."""

import os
import pty

import pytest

from orchestrator.config.cluster_yaml import load_config
from orchestrator.deploy.processes import describe_process
from orchestrator.pki.key_file import list_credential_files
from tests.support.running_cluster import DEADLINE_S, RunningCluster, call
from tests.support.smtp import PASSWORD, SENDER, SmtpServer, link_in
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster]


def invite(cluster, name):
    options = "--role", "customer", "--invite", "--contact", f"{name}@uni.example", "--reason", "intake"
    return cluster.run("user", "add", name, *options).stdout


def mail_warnings(cluster):
    found = cluster.report("status", expect=None)["coded_warnings"]
    return [each["code"] for each in found if each["code"].startswith("mail_")]


def test_init_writes_the_section_and_doctor_asks_for_the_password(tmp_path):
    real = "init", "--name=Pay", "--currency=EUR", "--time-zone=UTC", "--bank=UNI", "--mail-server=localhost:1"
    refused = call(tmp_path, *real)
    assert (refused.returncode, "--mail-sender" in refused.stderr, [*tmp_path.iterdir()]) == (1, True, [])
    call(tmp_path, *real, f"--mail-sender={SENDER}").check_returncode()
    assert (secret := tmp_path / "mail.secret").stat().st_mode & 0o077 == 0
    assert secret in list_credential_files(load_config(tmp_path / "cluster.yaml"))
    doctor = call(tmp_path, "doctor", "-o", "json")
    assert (doctor.returncode != 0, "mail.secret" in doctor.stdout) == (True, True)


def test_invitations_outlast_an_outage_and_a_restart_while_payments_go_on(tmp_path):
    with (
        SmtpServer(tmp_path / "smtp") as server,
        RunningCluster(tmp_path / "cluster", is_web=True, has_sbi=False) as cluster,
    ):
        cluster.run("up")
        assert "/activate#" in invite(cluster, "early")
        cluster.run("down")
        server.configure(cluster.folder)

        # Without a terminal, nobody can vouch for the existing address, so only mail stays off.
        assert "--trust-addresses" in cluster.run("up").stderr
        cluster.run("apply", "--yes")
        wait_until(lambda: mail_warnings(cluster) == ["mail_unconfirmed"], "the warning")
        assert "/activate#" in invite(cluster, "second")
        keyboard, terminal = pty.openpty()
        os.write(keyboard, b"y\n")
        with cluster.begin("up", stdin=terminal, stderr=terminal) as asking:
            assert asking.wait(DEADLINE_S) == 0
        assert b": 2." in os.read(keyboard, 4096)
        os.close(keyboard)
        os.close(terminal)

        assert "/activate#" not in invite(cluster, "anna")
        link = link_in(server.wait_for("anna@uni.example"))
        assert link.startswith(f"{cluster.console_url}/activate#")
        assert f"localhost:{server.port} accepts" in cluster.run("doctor", "-o", "json", expect=None).stdout

        server.is_slow, attempts = True, server.attempts
        invite(cluster, "bert")
        wait_until(lambda: server.attempts > attempts, "the gateway waits for the server")
        cluster.shell("alice", "pay bob@HDFC 1 from ICICI")
        server.stop()
        invite(cluster, "cora")
        cluster.run("restart", "gateway", expect=None)
        wait_until(lambda: mail_warnings(cluster) == ["mail_failing"], "the warning")
        cluster.shell("alice", "pay bob@HDFC 1 from ICICI")
        server.is_slow = False
        server.start()
        server.wait_for("bert@uni.example")
        server.wait_for("cora@uni.example")
        wait_until(lambda: not mail_warnings(cluster), "the end of the warning")
        assert len(server.messages) == 3

        config = load_config(cluster.folder / "cluster.yaml")
        for member in config.members + config.web_members:
            process = describe_process(config, member)
            assert (f"{PASSWORD}\n".encode() in process.files.values()) == (member.node == "gateway")
            assert not any(PASSWORD in word or "mail.secret" in word for word in process.arguments)
    for path in filter(lambda path: path.is_file() and path.name != "mail.secret", cluster.folder.rglob("*")):
        assert not any(text.encode() in path.read_bytes() for text in (PASSWORD, link.partition("#")[2])), path
