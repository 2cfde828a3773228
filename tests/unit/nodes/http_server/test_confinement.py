"""What a process can still read after it has confined itself. tests/e2e/test_safeguards.py attacks real ones."""

import subprocess
import sys

import pytest

from nodes.common.platform import landlock_version
from nodes.common.process import EXIT_CONFIG

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not landlock_version(), reason="the kernel has no Landlock")]


def run_confined(cluster, before="", after=""):
    program = f"""
import asyncio, ctypes, errno, fcntl, os, pathlib, signal, socket, ssl, threading, zoneinfo
from nodes.common import platform
from nodes.http_server.confinement import ConfinementOptions, confine
{before}
confine(ConfinementOptions(confine=pathlib.Path({str(cluster)!r})))
{after}
"""
    return subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)


def test_a_process_with_a_second_thread_does_not_start(tmp_path):
    thread = "threading.Thread(target=threading.Event().wait, daemon=True).start()"
    assert run_confined(tmp_path, before=thread).returncode == EXIT_CONFIG


def test_names_time_zones_and_the_systems_authorities_still_work(tmp_path):
    trusted = "ssl.create_default_context().get_ca_certs()"
    uses = "socket.getaddrinfo('localhost', 443); zoneinfo.ZoneInfo('Asia/Kolkata'); asyncio.run(asyncio.sleep(0))"
    done = run_confined(tmp_path, before=f"trusted = {trusted}", after=f"{uses}; assert trusted == {trusted}")
    assert done.returncode == 0, done.stderr


def test_the_rest_of_the_directory_of_the_resolvers_files_stays_closed(tmp_path):
    assert "PermissionError" in run_confined(tmp_path, after="open('/etc/passwd')").stderr


def test_a_cluster_inside_a_system_directory_stays_closed(tmp_path):
    (cluster := tmp_path / "srv/cluster").mkdir(parents=True)
    for path in (cluster / "key", tmp_path / "srv/library"):
        path.write_text(path.name)
    (tmp_path / "link").symlink_to(cluster)
    reads = f"print(open('{tmp_path}/srv/library').read()); print(open('{cluster}/key').read())"
    done = run_confined(cluster, before=f"zoneinfo.reset_tzpath(['{tmp_path}'])", after=reads)
    assert done.stdout == "library\n"
    assert "PermissionError" in done.stderr


@pytest.mark.parametrize(
    ("error", "is_service", "code"),
    [("EPERM", True, EXIT_CONFIG), ("EPERM", False, 0), ("ENOSYS", True, 0), ("EOPNOTSUPP", True, 0)],
)
def test_only_a_units_filter_that_hides_landlock_stops_the_process(tmp_path, monkeypatch, error, is_service, code):
    monkeypatch.delenv("INVOCATION_ID", raising=False)
    if is_service:
        monkeypatch.setenv("INVOCATION_ID", "1")
    refuse = f"""
platform._call_libc("prctl", platform._PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
platform._SYSTEM_CALLS["landlock"] = 444, 444
platform._add_filter([platform._Refusal("landlock", error=errno.{error})])
"""
    assert run_confined(tmp_path, before=refuse, after="assert not platform.is_restricted()").returncode == code


@pytest.mark.parametrize(
    "attempt",
    [
        "os.kill(os.getppid(), 0)",
        "os.kill(0, 0)",
        # pidfd_open and pidfd_send_signal, which not every build of Python has.
        "c = ctypes.CDLL(None, use_errno=True); c.syscall(424, c.syscall(434, os.getppid(), 0), 0, None, 0);"
        " raise OSError(ctypes.get_errno(), '')",
        "fcntl.fcntl(os.pipe()[0], fcntl.F_SETOWN, os.getppid())",
        "fcntl.ioctl(socket.socket(), 0x8901, os.getppid().to_bytes(4, 'little'))",
    ],
)
def test_even_the_first_landlock_lets_a_process_signal_only_itself(tmp_path, attempt):
    allowed = "assert platform.is_restricted(); os.kill(os.getpid(), 0); signal.raise_signal(signal.SIGCONT)"
    after = f"{allowed}; print('itself'); {attempt}"
    done = run_confined(tmp_path, before="platform.landlock_version = lambda: 1", after=after)
    assert (done.stdout, "PermissionError" in done.stderr) == ("itself\n", True)


@pytest.mark.parametrize("attempt", ["listen()", "bind(('127.0.0.1', 0))"])
def test_a_process_that_serves_takes_no_other_port_but_still_resolves_and_connects(tmp_path, attempt):
    before = "port = (server := socket.create_server(('127.0.0.1', 0))).getsockname()[1]"
    uses = "socket.getaddrinfo(None, 1, flags=socket.AI_ADDRCONFIG)"
    uses += "; socket.create_connection(('localhost', port))"
    after = f"platform.forbid_listening(); {uses}; print('connected'); socket.socket().{attempt}"
    done = run_confined(tmp_path, before=before, after=after)
    assert (done.stdout, "PermissionError" in done.stderr) == ("connected\n", True)
