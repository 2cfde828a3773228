"""Hosts whose services can be killed, frozen and cut off."""

import os
import signal
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from tests.support.namespaces import create_network

_FIRST_GROUP = 61000
_FILTER = """
table ip filter {
    chain fault { }
    chain input { type filter hook input priority 0; jump fault; }
    chain output { type filter hook output priority 0; jump fault; }
}
"""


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
        # A group of its own marks its connections, so that a rule can cut off one process. The lower half of
        # the mark is the group that has last sent a packet, and the upper half is the group that has connected.
        group = self._group(service)
        marks = {"original": f"{group << 16 | group}", "reply": f"ct mark & 0xffff0000 | {group}"}
        for direction, mark in marks.items():
            rule = f"meta skgid {group} ct direction {direction} ct mark set {mark}"
            self.filter(f"insert rule ip filter output {rule}")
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
        return f"ct mark & 0xffff == {self._group(service)}"

    def calls_of(self, service: str, address: str) -> str:
        """Return the expression that matches the connections that a service has opened to ``address``."""
        ip, _, port = address.partition(":")
        callee = f"meta l4proto tcp ct original ip daddr {ip} ct original proto-dst {port}"
        return f"ct mark & 0xffff0000 == {self._group(service) << 16} {callee}"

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
    """Create three hosts."""
    hosts = [Host(number, parent) for number in (1, 2, 3)]
    create_network({host.name: host.ip for host in hosts})
    for host in hosts:
        host.filter(_FILTER)
    return hosts


def kill_all(pids: Sequence[int]) -> None:
    """Kill processes as if at one instant: none gets to react to the end of another."""
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, number)
