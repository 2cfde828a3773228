"""Hosts as network namespaces on one bridge.

Everything runs within `run_isolated`, in network, mount, IPC and PID namespaces of its own. So no name, address or
port can collide with the machine's, and the kernel removes all hosts and processes at the end, even after kill -9.
"""

import os
import subprocess
from collections.abc import Sequence

import psutil

from tests.support import forked_popen

BRIDGE_IP = "10.0.0.254"
"""The address from which this process, and so its clients, reach the hosts."""


def run_isolated(command: Sequence[str]) -> int:
    """Run a command in new namespaces, which end with it or with this process, and return its exit code."""
    unshare = ["unshare", "--net", "--ipc", "--pid", "--mount-proc", "--kill-child"]
    # The shell stays as process 1, and reaps orphans: PostgreSQL does not start while its predecessor is a zombie.
    script = 'mkdir -p /run/netns && mount -t tmpfs none /run/netns && mount -t tmpfs none /dev/shm && "$@"; exit'
    command = ["setpriv", "--pdeathsig=KILL", *unshare, "bash", "-c", script, "bash", *command]
    # A fork would run outside the namespaces, where its server is.
    environment = {name: value for name, value in os.environ.items() if name != forked_popen.VARIABLE}
    with subprocess.Popen(command, start_new_session=True, env=environment) as process:
        try:
            return process.wait()
        except KeyboardInterrupt:
            # The kernel kills all others with process 1, and lets it exit last.
            children = psutil.Process(process.pid).children()
            process.kill()
            psutil.wait_procs(children, timeout=10)
            raise


def create_network(hosts: dict[str, str]) -> None:
    """Create a network namespace for each name, with its address in 10.0.0.0/24."""
    assert psutil.Process().ppid() == 1, "only within run_isolated"
    _ip("link set lo up", "link add bridge0 up type bridge", f"address add {BRIDGE_IP}/24 dev bridge0")
    for name, ip in hosts.items():
        _ip(f"netns add {name}", f"link add {name} up master bridge0 type veth peer name eth0 netns {name}")
        inside = ("link set lo up", "link set eth0 up", f"address add {ip}/24 dev eth0")
        _ip(*(f"-netns {name} {command}" for command in inside))


def _ip(*commands: str) -> None:
    for command in commands:
        subprocess.run(["ip", *command.split()], check=True)
