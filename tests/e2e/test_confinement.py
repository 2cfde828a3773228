"""A cluster with confined processes can be operated as usual. test_safeguards.py attacks those processes."""

import json
import os
import shutil
import ssl
import subprocess
import sys
from contextlib import contextmanager

import httpx
import pytest

from nodes.common.files import atomic_write
from nodes.common.platform import landlock_version
from orchestrator.config.paths import ClusterFolder
from orchestrator.config.ports import reserve_port
from tests.support import webhooks
from tests.support.running_cluster import RunningCluster, environment
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(300), pytest.mark.real_processes]


@contextmanager
def start(folder):
    with RunningCluster(folder, is_web=True, has_sbi=False) as cluster:
        config, address = cluster.folder / "cluster.yaml", f"localhost:{cluster.ports['5080']}"
        replicas = f"  replicas: [{{address: '{address}', audience: customers}}, 'localhost:{reserve_port()}']\n"
        config.write_text(config.read_text().replace(f"  address: {address}\n", replicas))
        cluster.run("up")
        yield cluster


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with start(tmp_path_factory.mktemp("confined")) as cluster:
        yield cluster


def log_in(cluster):
    """Log in at the customers' console and at the API, and return both status codes."""
    context = ssl.create_default_context(cafile=cluster.folder / "certs/ca/ca.crt")
    context.load_cert_chain(cluster.folder / "certs/client/shell.crt", cluster.folder / "certs/client/shell.key")
    form, console = {"user": "alice", "password": "alice123"}, f"http://localhost:{cluster.ports['5080']}"
    with httpx.Client(verify=context, trust_env=False, timeout=60) as client:
        return (
            client.post(f"{console}/login", data=form, headers={"Origin": console}).status_code,
            client.post(f"{cluster.api_url}/v1/sessions", json=form).status_code,
        )


def test_certificates_and_the_authority_rotate_without_a_restart(cluster):
    before = cluster.nodes()
    assert log_in(cluster) == (303, 201)
    cluster.run("certs", "rotate", "customer-console", "api", "--revoke")
    cluster.run("certs", "rotate", "--ca")
    wait_until(lambda: log_in(cluster) == (303, 201), "both processes serve with their new certificates")
    for name, after in cluster.nodes().items():
        assert after.pid == before[name].pid
        assert after.certificate["serial"] != before[name].certificate["serial"]


@pytest.mark.parametrize("size_bytes", [7, 2**40])
def test_a_damaged_list_in_a_public_process_does_not_prevent_a_revocation(cluster, size_bytes):
    (planted := cluster.folder / "state/console-1.certs/revoked.crl").write_text("damaged")
    os.truncate(planted, size_bytes)
    try:
        cluster.run("certs", "revoke", f"client/lost-{size_bytes}", expect=None)
        assert f"client/lost-{size_bytes}" in (cluster.folder / "certs/ca/revoked.json").read_text()
    finally:
        planted.unlink()


def test_a_confined_log_rotates_and_cluster_logs_reads_it(cluster):
    log = cluster.folder / "logs/console-1/console-1.log"
    with log.open("a") as file:
        file.write(f"{' ' * 1023}\n" * 20 * 1024)
    cluster.run("restart", "console-1")
    assert log_in(cluster)[0] == 303
    assert log.with_suffix(".log.1").exists()
    wait_until(lambda: "/login" in cluster.run("logs", "console-1", "-n", "5").stdout, "the request is logged")


def test_doctor_says_whether_the_running_processes_are_confined_whatever_it_could_do_itself(cluster):
    def status(**variables):
        output = cluster.run("doctor", "-o", "json", expect=None, **variables).stdout
        return [check["status"] for check in json.loads(output)["checks"] if check["check"] == "confinement"]

    assert status() == status(INTERBANK_PORTABLE="1") == ["ok" if landlock_version() else "warn"]


def test_an_installation_whose_processes_are_not_confined_has_a_standing_warning(tmp_path):
    def report(command):
        return json.loads(cluster.run(command, "-o", "json", expect=None).stdout)

    with RunningCluster(tmp_path, is_web=True, has_sbi=False) as cluster:
        text = (tmp_path / "cluster.yaml").read_text().replace("\ndemo: true", "")
        (tmp_path / "cluster.yaml").write_text(f"{text}backups: {{directory: backups}}\n")
        cluster.run("up", INTERBANK_PORTABLE="1")
        wait_until(
            lambda: "not_confined" in {found["code"] for found in report("status")["coded_warnings"]},
            "the warning",
        )
        [check] = (check for check in report("doctor")["checks"] if check["check"] == "confinement")
        assert (check["status"], "console" in check["detail"]) == ("warn", True)


def test_a_cluster_of_release_3_0_gets_the_certificate_and_keeps_the_database_of_its_api(tmp_path):
    with start(tmp_path) as cluster:
        cluster.run("down")
        database = ClusterFolder(cluster.folder).api_database
        inode = database.stat().st_ino
        for path in database.parent.iterdir():
            path.rename(cluster.folder / "state" / path.name)
        for path in cluster.folder.glob("certs/client/customer-console.*"):
            path.unlink()
        cluster.run("up")
        assert database.stat().st_ino == inode
        assert log_in(cluster) == (303, 201)


@pytest.mark.skipif(not landlock_version(), reason="the kernel has no Landlock")
def test_webhooks_continue_after_the_resolvers_files_are_replaced_by_a_rename(tmp_path):
    # The cluster sees this directory as /etc, in a mount namespace of its own. It asks no name server.
    (etc := tmp_path / "etc").mkdir()
    hosts = "127.0.0.1 localhost\n"
    for name, text in {"hosts": hosts, "resolv.conf": "", "nsswitch.conf": "hosts: files\n"}.items():
        (etc / name).write_text(text)
    inside = ["unshare", "--mount", "sh", "-c", 'mount --bind "$0" /etc && exec "$@"', etc]
    if not shutil.which("unshare") or subprocess.run([*inside, "true"], check=False).returncode:
        pytest.skip("needs the right to mount a file system")

    def replace(name, text):
        before = cluster.nodes()
        atomic_write(etc / name, text.encode())

        def has_restarted():
            api = cluster.nodes()["api"]
            return api.is_ready and api.pid != before["api"].pid

        wait_until(has_restarted, "the API has new rules")
        assert cluster.nodes()["gateway"].pid == before["gateway"].pid

    def pay_and_await_webhook():
        count = len(receiver.requests())
        cluster.shell("alice", "pay bob@HDFC 1 from ICICI")
        wait_until(lambda: len(receiver.requests()) > count, "the webhook arrives")

    with (
        RunningCluster(tmp_path / "cluster", is_web=True, has_sbi=False) as cluster,
        webhooks.receiving(tmp_path / "received") as receiver,
    ):
        up = [*inside, sys.executable, "-m", "orchestrator", "up"]
        subprocess.run(up, cwd=cluster.folder, env=environment(), check=True)
        replace("hosts", f"{hosts}127.0.0.1 shop.example\n")
        context = ssl.create_default_context(cafile=cluster.folder / "certs/ca/ca.crt")
        with cluster.client("alice") as alice:
            key = alice.create_api_key("shop", ["webhooks"], password="alice123")
        headers = {"Authorization": f"Bearer {key.secret}"}
        with httpx.Client(verify=context, trust_env=False, timeout=60, headers=headers) as client:
            endpoint = {"url": f"http://shop.example:{receiver.port}"}
            client.post(f"{cluster.api_url}/v1/webhook_endpoints", json=endpoint).raise_for_status()
        pay_and_await_webhook()
        replace("resolv.conf", "options ndots:1\n")
        pay_and_await_webhook()
        assert cluster.nodes()["api"].is_confined
