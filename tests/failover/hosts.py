"""Hosts as network namespaces on one bridge.

Everything runs within `run_isolated`, in network, mount, IPC and PID namespaces of its own. So no name, address or
port can collide with the machine's, and the kernel removes all hosts and processes at the end, even after kill -9.
"""

import os
import signal
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import psutil

_FIRST_GROUP = 61000
_FILTER = """
table ip filter {
    chain fault { }
    chain input { type filter hook input priority 0; jump fault; }
    chain output { type filter hook output priority 0; jump fault; }
}
"""


def run_isolated(command: Sequence[str]) -> int:
    """Run a command in new namespaces, which end with it or with this process, and return its exit code."""
    unshare = ["unshare", "--net", "--ipc", "--pid", "--mount-proc", "--kill-child"]
    # The shell stays as process 1, and reaps orphans: PostgreSQL does not start while its predecessor is a zombie.
    script = 'mkdir -p /run/netns && mount -t tmpfs none /run/netns && mount -t tmpfs none /dev/shm && "$@"; exit'
    command = ["setpriv", "--pdeathsig=KILL", *unshare, "bash", "-c", script, "bash", *command]
    with subprocess.Popen(command, start_new_session=True) as process:
        try:
            return process.wait()
        except KeyboardInterrupt:
            # The kernel kills all others with process 1, and lets it exit last.
            children = psutil.Process(process.pid).children()
            process.kill()
            psutil.wait_procs(children, timeout=10)
            raise


class Host:
    """One host. Its services write their output to ``folder``."""

    def __init__(self, number: int, parent: Path) -> None:
        self.name = f"host{number}"
        self.ip = f"10.0.0.{number}"
        self.folder = parent / self.name
        self.folder.mkdir()
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        """The services that should be running, by name."""
        self._commands: dict[str, Sequence[str]] = {}

    def add(self, service: str, command: Sequence[str]) -> None:
        """Start a service, and again at each `heal` after it was killed."""
        self._commands[service] = command
        # A group of its own marks its connections, so that a rule can cut off one process.
        group = self._group(service)
        self.filter(f"insert rule ip filter output meta skgid {group} ct mark set {group}")
        self._start(service)

    def kill(self, service: str) -> None:
        """Send SIGKILL to a service."""
        process = self.processes.pop(service)
        process.kill()
        process.wait()

    def drop(self, *matches: str) -> None:
        """Silently drop the packets, in both directions, that match any of these nftables expressions."""
        self.filter("\n".join(f"add rule ip filter fault {match} drop" for match in matches))

    def packets_of(self, service: str) -> str:
        """Return the expression that matches the connections of a service."""
        return f"ct mark {self._group(service)}"

    def lose(self) -> None:
        """Become a black hole, and kill every process. No peer sees a connection close."""
        self.drop("")
        while pids := subprocess.check_output(["ip", "netns", "pids", self.name]).split():
            kill_all([int(pid) for pid in pids])
        for service in list(self.processes):
            self.kill(service)

    def heal(self) -> None:
        """Pass all packets, wake frozen services, and start the killed ones."""
        self.filter("flush chain ip filter fault")
        for service in self._commands:
            if service in self.processes:
                self.processes[service].send_signal(signal.SIGCONT)
            else:
                self._start(service)

    def filter(self, script: str) -> None:
        """Apply an nftables script atomically."""
        subprocess.run(["ip", "netns", "exec", self.name, "nft", "-f", "-"], input=script, text=True, check=True)

    def _group(self, service: str) -> int:
        return _FIRST_GROUP + list(self._commands).index(service)

    def _start(self, service: str) -> None:
        command = [
            "ip",
            "netns",
            "exec",
            self.name,
            "setpriv",
            "--clear-groups",
            f"--regid={self._group(service)}",
        ]
        with (self.folder / f"{service}.out").open("ab") as output:
            self.processes[service] = subprocess.Popen(
                [*command, *self._commands[service]], stdout=output, stderr=output, cwd=self.folder
            )


def create_hosts(parent: Path) -> list[Host]:
    """Create three hosts. This process, and so the clients, reach them from the bridge's own address."""
    assert psutil.Process().ppid() == 1, "only within run_isolated"
    hosts = [Host(number, parent) for number in (1, 2, 3)]
    _ip("link set lo up", "link add bridge0 up type bridge", "address add 10.0.0.254/24 dev bridge0")
    for host in hosts:
        veth = f"link add {host.name} up master bridge0 type veth peer name eth0 netns {host.name}"
        _ip(f"netns add {host.name}", veth)
        inside = ("link set lo up", "link set eth0 up", f"address add {host.ip}/24 dev eth0")
        _ip(*(f"-netns {host.name} {command}" for command in inside))
        host.filter(_FILTER)
    return hosts


def kill_all(pids: Sequence[int]) -> None:
    """Kill processes as if at one instant: none gets to react to the end of another."""
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, number)


def _ip(*commands: str) -> None:
    for command in commands:
        subprocess.run(["ip", *command.split()], check=True)
