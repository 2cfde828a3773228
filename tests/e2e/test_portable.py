"""A cluster on another system than Linux, behind NAT, and in a container."""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import psutil
import pytest

from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.ports import reserve_port
from orchestrator.supervisor.lifecycle.up import prepare
from tests.support.processes import is_alive
from tests.support.running_cluster import DEADLINE_S, ROOT, RunningCluster, environment
from tests.support.safeguards import decline_safeguards
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.real_processes]

NOT_LINUX = {
    "INTERBANK_PORTABLE": "1",
    "PYTHONPATH": f"{ROOT}:{ROOT / 'client'}:{ROOT / 'tests/support/not_linux'}",
}
PAY = ("shell", "-u", "alice", "-e", "pay bob@HDFC 1 from ICICI")
NO_SUCH_USER = 54321


def can_unshare():
    command = ["unshare", "--mount", "--pid", "--net", "--fork", "--mount-proc", "setpriv", "--version"]
    return shutil.which("unshare") and not subprocess.run(command, capture_output=True, check=False).returncode


needs_namespaces = pytest.mark.skipif(not can_unshare(), reason="needs root, unshare and setpriv")


def set_address(cluster, default_port, replacement):
    config = cluster.folder / "cluster.yaml"
    decline_safeguards(config)
    config.write_text(config.read_text().replace(f"localhost:{cluster.ports[default_port]}", replacement, 1))


def test_the_daily_commands_work_with_the_portable_ways(tmp_path):
    with RunningCluster(tmp_path / ("longer-than-a-socket-address-" * 4), is_test=True, has_sbi=False) as cluster:

        def run(*args, **options):
            return cluster.run(*args, password="alice123", **NOT_LINUX, **options)

        run("up")
        before = cluster.nodes()["HDFC"].pid
        run("chaos", "kill", "HDFC")
        wait_until(lambda: (node := cluster.nodes()["HDFC"]).is_ready and node.pid != before, "HDFC is back")
        run("up")
        run("status")
        assert "Paid" in run(*PAY).stdout
        assert "disk-full needs Linux" in run("chaos", "run", "--only", "disk-full", expect=1).stderr

        # A paused node cannot notice that its lifeline has closed.
        run("chaos", "pause", "ICICI", "--hold")
        supervisor = psutil.Process(cluster.nodes()["ICICI"].pid).parent()
        children = supervisor.children()
        supervisor.kill()
        wait_until(lambda: not any(is_alive(child.pid) for child in children), "no child is left")

        run("up")
        assert "The cluster is down" in run("down").stderr
        assert "all ledgers add up" in run("demo").stdout


@pytest.mark.parametrize(
    ("host", "cause"), [("192.0.2.7", "is on no network interface"), ("nowhere.invalid", "is not a known host")]
)
def test_an_address_of_another_machine_fails_doctor_and_up_with_the_remedy(tmp_path, host, cause):
    with RunningCluster(tmp_path) as cluster:
        set_address(cluster, "50052", f"{host}:{cluster.gateway_port}")
        for command in ("doctor", "up"):
            done = cluster.run(command, expect=1)
            assert f"{host} {cause}" in done.stdout + done.stderr
            assert "listen: 0.0.0.0" in done.stdout + done.stderr
        assert not (tmp_path / "logs/supervisor.log").exists()


@pytest.mark.parametrize("is_test", [False, True], ids=["directly", "through-the-proxy"])
def test_a_cluster_works_behind_addresses_that_its_own_host_cannot_reach(tmp_path, is_test):
    with RunningCluster(tmp_path, is_test=is_test, has_sbi=False) as cluster:
        set_address(cluster, "50052", f"Pay_1.invalid.:443\n  listen: 0.0.0.0:{cluster.gateway_port}")
        set_address(cluster, "60051", f"hdfc.invalid:443\n    listen: '[::]:{reserve_port()}'")
        assert "cluster.yaml" not in cluster.run("up").stderr  # no drift
        assert "Paid" in cluster.run(*PAY, password="alice123").stdout
        cluster.run("audit")
        if not is_test:
            cluster.run("certs", "rotate", "gateway")
            cluster.run("doctor")


@needs_namespaces
def test_a_name_in_the_hosts_file_works_while_dns_is_silent(tmp_path):
    """The name server is a socket that never answers, in a network namespace with nothing but loopback."""
    (tmp_path / "hosts").write_text("127.0.0.1 localhost pay_gateway\n")
    (tmp_path / "resolv.conf").write_text("nameserver 127.0.0.1\noptions timeout:30\n")
    script = """
import fcntl, socket, struct, subprocess, sys
server = socket.socket(type=socket.SOCK_DGRAM)
fcntl.ioctl(server, 0x8914, struct.pack("16sH22x", b"lo", 1))  # SIOCSIFFLAGS: up
server.bind(("127.0.0.1", 53))
for name in ("hosts", "resolv.conf"):
    subprocess.run(["mount", "--bind", name, f"/etc/{name}"], check=True)
subprocess.run([sys.executable, "-m", "orchestrator", "up", "--wait", "20s"], check=True)
"""
    set_address(RunningCluster(tmp_path, has_sbi=False), "50052", "PAY_gateway:50052")
    command = [
        "unshare",
        "--mount",
        "--net",
        "--pid",
        "--kill-child",
        "--mount-proc",
        sys.executable,
        "-c",
        script,
    ]
    subprocess.run(command, cwd=tmp_path, env=environment(), timeout=DEADLINE_S, check=True)


@pytest.mark.parametrize("reader", ["stalled", "closed"])
def test_a_reader_of_json_logs_cannot_stop_payments(tmp_path, reader):
    read_fd, write_fd = os.pipe()
    os.set_blocking(write_fd, False)
    os.write(write_fd, bytes(1024 * 1024))  # as much as fits
    os.set_blocking(write_fd, True)
    with RunningCluster(tmp_path, has_sbi=False) as cluster, open(read_fd, "rb") as pipe:  # noqa: PTH123
        with cluster.begin("up", "--foreground", "--json-logs", stdout=write_fd) as daemon:
            os.close(write_fd)
            if reader == "closed":
                pipe.close()
            try:
                wait_until(lambda: all(node.is_ready for node in cluster.nodes().values()), "all are ready")
                assert "Paid" in cluster.run(*PAY, password="alice123").stdout
            finally:
                daemon.terminate()
        assert daemon.returncode == 0


def mount_like_kubernetes(certs):
    """Give each folder's files to root and the user's group, behind the symbolic links of a secret volume."""
    (certs / "ca/ca.key").unlink()
    for folder in list(certs.iterdir()):
        files = list(folder.iterdir())
        (folder / "..2026").mkdir()
        (folder / "..data").symlink_to("..2026")
        for file in files:
            file.rename(folder / "..2026" / file.name)
            file.symlink_to(f"..data/{file.name}")
    for path in (certs, *certs.rglob("*")):
        os.chown(path, 0, NO_SUCH_USER)
        path.chmod(0o755 if path.is_dir() else 0o440)


@needs_namespaces
@pytest.mark.parametrize("uid", [NO_SUCH_USER, 0], ids=["as-a-user-without-name-or-home", "as-root"])
def test_process_1_of_a_container_runs_on_read_only_secrets_and_logs_json(uid):
    # setpriv still has root's capabilities when it starts a program, so env is the first to run without them.
    as_user = ["setpriv", f"--reuid={uid}", f"--regid={uid}", "--clear-groups", "env", sys.executable]
    if subprocess.run([*as_user, "-c", f"open({__file__!r})"], capture_output=True, check=False).returncode:
        pytest.skip("other users cannot read this checkout or its Python")
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        folder = Path(name)
        RunningCluster(folder)
        prepare(load_config(folder / "cluster.yaml"))
        mount_like_kubernetes(folder / "certs")
        for volume in (folder / "state", folder / "logs", folder / "commit-log"):
            shutil.rmtree(volume, ignore_errors=True)
            volume.mkdir()
            volume.chmod(0o777)
        for path in (folder, folder / "cluster.yaml", folder / "users.json"):
            path.chmod(0o755)
        read_only = 'mount --bind certs certs && mount -o remount,ro,bind certs && exec "$@"'
        container = ["unshare", "--mount", "--pid", "--kill-child", "--mount-proc", "sh", "-c", read_only, "sh"]
        cluster = [*as_user, "-m", "orchestrator"]
        options = {"cwd": folder, "env": {"PATH": os.environ["PATH"], "CLUSTER_PASSWORD": "alice123"}}

        def succeeds(*args):
            return not subprocess.run([*cluster, *args], timeout=DEADLINE_S, check=False, **options).returncode

        command = [*container, *cluster, "up", "--foreground", "--json-logs"]
        with tempfile.TemporaryFile() as stdout, subprocess.Popen(command, stdout=stdout, **options) as runtime:
            try:
                wait_until(lambda: runtime.poll() is not None or succeeds("status"), "it is up")
                assert succeeds(*PAY)
            finally:
                for process_1 in psutil.Process(runtime.pid).children():
                    process_1.send_signal(signal.SIGTERM)
            assert runtime.wait(DEADLINE_S) == 0
            stdout.seek(0)
            lines = [json.loads(line) for line in stdout]
    assert {line["node"] for line in lines} == {"supervisor", "gateway", "HDFC", "ICICI", "SBI"}
    assert (lines[0]["event"], lines[-1]["event"]) == ("supervisor-started", "supervisor-stopped")
    assert any(line["event"] == "rpc" and "bob@HDFC" in str(line) for line in lines)
