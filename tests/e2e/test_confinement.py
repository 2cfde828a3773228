"""An attacker who runs code in the customers' console or the HTTP API gains no key but that process's own."""

import json
import os
import socket
import ssl
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import httpx
import psutil
import pytest

import nodes
from nodes.common.platform import LANDLOCK_SIGNALS_VERSION, landlock_version, short_socket_path
from orchestrator.config.paths import ClusterFolder
from orchestrator.config.ports import reserve_port
from tests.support import intruder
from tests.support.running_cluster import RunningCluster
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(300)]
needs_landlock = pytest.mark.skipif(not landlock_version(), reason="the kernel has no Landlock")

PUBLIC = {"api": "certs/api/api.key", "console-1": "certs/client/customer-console.key"}


@contextmanager
def start(folder):
    with RunningCluster(folder, is_web=True, has_sbi=False) as cluster:
        config, address = cluster.folder / "cluster.yaml", f"localhost:{cluster.ports['5080']}"
        replicas = f"  replicas: [{{address: '{address}', audience: customers}}, 'localhost:{reserve_port()}']\n"
        config.write_text(config.read_text().replace(f"  address: {address}\n", replicas))
        cluster.run("up", ALERT_URLS="a secret")
        yield cluster


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with start(tmp_path_factory.mktemp("confined")) as cluster:
        yield cluster


def attack(cluster, name, attempts):
    """Return the attempts that succeed in a process with the options and the environment of the running one."""
    process = psutil.Process(cluster.nodes()[name].pid)
    command = process.cmdline()
    module, *options = command[command.index("-m") + 1 : command.index("--instance")]
    arguments = [sys.executable, "-P", intruder.__file__, module, json.dumps(attempts), *options]
    arguments += ["--listen", f"localhost:{reserve_port()}"]
    done = subprocess.run(arguments, env=process.environ(), capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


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


@needs_landlock
@pytest.mark.ci
@pytest.mark.parametrize("name", PUBLIC)
def test_a_public_process_reads_only_its_own_files(cluster, name):
    files = [path.relative_to(cluster.folder) for path in cluster.folder.rglob("*") if path.is_file()]
    files = [path for path in files if not path.name.endswith((".part", "-wal", "-shm"))]  # These come and go.
    attempts = {f"open('{cluster.folder / path}')": path for path in files}
    readable = [attempts[attempt] for attempt in attack(cluster, name, list(attempts))]
    assert {Path("certs/ca/ca.key"), Path("cluster.yaml"), Path("state/control.token")} <= set(files)
    assert {path.parent.name for path in readable} <= {name, f"{name}.credentials", f"{name}.certs"}
    keys = [(cluster.folder / path).read_bytes() for path in readable if path.suffix == ".key"]
    assert keys == [(cluster.folder / PUBLIC[name]).read_bytes()]


@needs_landlock
@pytest.mark.parametrize("name", PUBLIC)
def test_a_public_process_cannot_reach_the_code_or_other_processes(cluster, name, tmp_path):
    gateway, code, logs = cluster.nodes()["gateway"].pid, Path(nodes.__file__), cluster.folder / "logs" / name
    (other := tmp_path / "other").write_text("kept")
    attempts = [
        f"open('{code}', 'a')",
        f"open('{code.parent}/__pycache__/planted.pyc', 'x')",
        f"open('{sys.prefix}/planted.pth', 'x')",
        f"open('{cluster.folder}/state/{name}.credentials/ca.crt', 'a')",
        "open('/etc/passwd')",
        f"open('/proc/{gateway}/environ')",
        f"open('/proc/{gateway}/mem')",
        f"os.truncate('{other}', 0)",
        f"os.open('{other}', os.O_ACCMODE | os.O_TRUNC)",
        f"os.symlink('{other}', '{logs}/{name}.log.1')",
        f"os.link('{other}', '{logs}/{name}.log.2')",
        f"os.mkfifo('{logs}/{name}.log.3')",
        f"os.chmod('{other}', 0)",
        f"os.fchmod(os.open('{logs}', os.O_RDONLY), 0o700)",
        "os.fork() or os._exit(0)",
        "socket.socketpair(type=socket.SOCK_DGRAM)",
        f"os.chown('{other}', -1, -1)",
        f"os.utime('{other}')",
        f"resource.prlimit({gateway}, resource.RLIMIT_CORE, (0, 0))",
        "socket.create_server(('127.0.0.1', 0))",
        "socket.socket(socket.AF_UNIX)",
        *[f"os.kill({gateway}, 0)"] * (landlock_version() >= LANDLOCK_SIGNALS_VERSION),
    ]
    assert attack(cluster, name, attempts) == []


@pytest.mark.parametrize("name", PUBLIC)
def test_a_public_process_inherits_no_secret(cluster, name):
    running = cluster.nodes()
    assert "ALERT_URLS" not in psutil.Process(running[name].pid).environ()
    assert "PATH" in psutil.Process(running[name].pid).environ()


def test_the_control_socket_refuses_a_request_without_its_token(cluster):
    with socket.socket(socket.AF_UNIX) as connection:
        with short_socket_path(ClusterFolder(cluster.folder).control_socket) as address:
            connection.connect(address)
        connection.sendall(b'{"do": "status"}\n')
        assert json.loads(connection.makefile().readline()).keys() == {"error"}


@pytest.mark.ci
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


def test_doctor_says_whether_the_kernel_confines(cluster):
    def status(**variables):
        output = cluster.run("doctor", "-o", "json", expect=None, **variables).stdout
        return [check["status"] for check in json.loads(output)["checks"] if check["check"] == "confinement"]

    assert status() == ["ok" if landlock_version() else "warn"]
    assert status(INTERBANK_PORTABLE="1") == ["warn"]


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
