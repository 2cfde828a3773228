"""What a process can still read after it has confined itself. tests/e2e/test_safeguards.py attacks real ones."""

import subprocess
import sys

import pytest

from nodes.common.platform import landlock_version
from nodes.common.process import EXIT_CONFIG

pytestmark = pytest.mark.skipif(not landlock_version(), reason="the kernel has no Landlock")


def run_confined(cluster, before="", after=""):
    program = f"""
import asyncio, pathlib, socket, ssl, threading, zoneinfo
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


def test_a_cluster_inside_a_system_directory_stays_closed(tmp_path):
    (cluster := tmp_path / "srv/cluster").mkdir(parents=True)
    for path in (cluster / "key", tmp_path / "srv/library"):
        path.write_text(path.name)
    (tmp_path / "link").symlink_to(cluster)
    reads = f"print(open('{tmp_path}/srv/library').read()); print(open('{cluster}/key').read())"
    done = run_confined(cluster, before=f"zoneinfo.reset_tzpath(['{tmp_path}'])", after=reads)
    assert done.stdout == "library\n"
    assert "PermissionError" in done.stderr
