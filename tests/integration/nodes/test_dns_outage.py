"""Hosts in /etc/hosts are reached while DNS does not answer, as in the network that this test has to itself."""

import os
import shutil
import subprocess
import sys

import pytest

ALONE = ("unshare", "--map-root-user", "--net", "--mount")
HAVE_NO_DNS = """
mount --bind hosts /etc/hosts && mount --bind resolv.conf /etc/resolv.conf && ip link set lo up && exec "$@"
"""
CALL = """
import asyncio, socket
from pathlib import Path
from interbank.names import PeerKind
from nodes.telemetry.logs import open_event_log
from nodes.rpc.server import NodeServer
from interbank.tls import dial
from tests.support.credentials import Authority

async def main():
    authority = Authority(Path("certs"))
    log = open_event_log(Path("log"), "gateway")
    server = NodeServer("pay.example.org:5000", authority.tls(PeerKind.GATEWAY), log)
    await server.start()
    client, gateway = authority.tls(PeerKind.CLIENT, "shell"), authority.identity(PeerKind.GATEWAY)
    async with dial("pay.example.org:5000", client, gateway) as line:
        await line.channel_ready()
    await server.stop(0)

with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as silent:
    silent.bind(("127.0.0.1", 53))
    asyncio.run(asyncio.wait_for(main(), 8))
"""


def can_have_its_own_network():
    command = [*ALONE, "ip", "link", "set", "lo", "up"]
    has_tools = shutil.which("unshare") and shutil.which("ip")
    return bool(has_tools) and subprocess.run(command, check=False, capture_output=True).returncode == 0


@pytest.mark.skipif(not can_have_its_own_network(), reason="needs a network and mounts of its own")
def test_a_node_is_served_and_reached_by_a_name_in_etc_hosts_while_dns_does_not_answer(tmp_path):
    (tmp_path / "hosts").write_text("127.0.0.1 localhost pay.example.org\n")
    (tmp_path / "resolv.conf").write_text("nameserver 127.0.0.1\n")
    command = [*ALONE, "sh", "-c", HAVE_NO_DNS, "sh", sys.executable, "-c", CALL]
    subprocess.run(command, cwd=tmp_path, check=True, env={**os.environ, "PYTHONPATH": ":".join(sys.path)})
