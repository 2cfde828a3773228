"""Runs the services of an exported compose.yaml with buildah, within `tests.failover.hosts.run_isolated`.

Each service has a network namespace on one bridge, and the exported user, capabilities, command, mounts, ports
and health check. Names come from /etc/hosts. All services share one root file system. buildah cannot mount it
read-only, so the temporary folders, in which any user could write, are covered with read-only mounts.
"""

import subprocess
from pathlib import Path
from typing import Any

import psutil
import yaml

from orchestrator.waiting import poll
from tests.containers.image import BUILDAH, CONTAINER

TIMEOUT_S = 180.0
_TEMPORARY_FOLDERS = ("/tmp", "/var/tmp", "/run/lock")


class Project:
    """The services of the export in ``folder``, which also gets their volumes and their output."""

    def __init__(self, folder: Path) -> None:
        self.services: dict[str, Any] = yaml.safe_load((folder / "compose.yaml").read_text())["services"]
        self._folder = folder
        self._running: dict[str, subprocess.Popen[bytes]] = {}

    def up(self) -> None:
        """Create the network and the volumes, and start every service."""
        assert psutil.Process().ppid() == 1, "only within run_isolated, which also ends every process"
        addresses = {name: f"10.0.0.{number}" for number, name in enumerate(self.services, 1)}
        hosts = {"localhost": "127.0.0.1", **addresses}
        (self._folder / "hosts").write_text("".join(f"{address} {name}\n" for name, address in hosts.items()))
        (self._folder / "empty").mkdir()
        _ip("link add bridge0 up type bridge", "address add 10.0.0.254/24 dev bridge0")
        for name, address in addresses.items():
            self._connect(name, address)
            self._create_volumes(name)
            self.start(name)

    def start(self, name: str) -> None:
        """Start a service."""
        command = self._inside(name, self.services[name]["entrypoint"] + self.services[name]["command"])
        with (self._folder / f"{name}.out").open("ab") as output:
            self._running[name] = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)

    def stop(self, name: str, signal: int) -> int:
        """Send a signal to a service, and return its exit code."""
        self.process(name).send_signal(signal)
        return self._running.pop(name).wait(TIMEOUT_S)

    def process(self, name: str) -> psutil.Process:
        """Return the main process of a service, which is a descendant of buildah."""
        descendants = psutil.Process(self._running[name].pid).children(recursive=True)
        return next(each for each in descendants if each.name() == self.services[name]["entrypoint"][0])

    def check_health(self, name: str) -> subprocess.CompletedProcess[str]:
        """Run the health check of a service once."""
        command = self._inside(name, self.services[name]["healthcheck"]["test"][1:])
        return subprocess.run(command, input="", capture_output=True, text=True, timeout=TIMEOUT_S, check=False)

    def wait_until_healthy(self, name: str) -> None:
        """Repeat the health check until it passes. Raises AssertionError if the service exits or time runs out."""
        service = self._running[name]
        probe = poll(
            lambda: self.check_health(name), lambda done: not done.returncode or service.poll() is not None
        )
        output = self._folder / f"{name}.out"
        assert not probe.returncode, f"{name} is not healthy:\n{probe.stderr}\n{output.read_text()}"

    def _connect(self, name: str, address: str) -> None:
        _ip(f"netns add {name}", f"link add name {name} up master bridge0 type veth peer name eth0 netns {name}")
        inside = "link set lo up", "link set eth0 up", f"address add {address}/24 dev eth0"
        _ip(*(f"-netns {name} {command}" for command in inside))
        for port in self.services[name]["ports"]:
            listen = f"TCP-LISTEN:{port['published']},bind={port['host_ip']},fork"
            subprocess.Popen(["socat", f"-lf{self._folder}/socat.out", listen, f"TCP:{address}:{port['target']}"])

    def _create_volumes(self, name: str) -> None:
        """Copy each named volume from its mount point in the image, with its owner and mode, as Docker does."""
        root = subprocess.check_output([*BUILDAH, "mount", CONTAINER], text=True).strip()
        for source, target, *_ in (volume.split(":") for volume in self.services[name]["volumes"]):
            if not source.startswith("."):
                subprocess.run(["cp", "--archive", root + target, self._folder / source], check=True)

    def _inside(self, name: str, command: list[str]) -> list[str]:
        service = self.services[name]
        mounts = ["hosts:/etc/hosts:ro", *(f"empty:{path}:ro" for path in _TEMPORARY_FOLDERS), *service["volumes"]]
        return [
            "nsenter", f"--net=/run/netns/{name}", *BUILDAH, "run", "--isolation=chroot", "--no-hosts",
            f"--user={service['user']}", *(f"--cap-drop={each}" for each in service["cap_drop"]),
            *(f"--volume={self._folder / mount}" for mount in mounts), CONTAINER, *command,
        ]  # fmt: skip


def _ip(*commands: str) -> None:
    for command in commands:
        subprocess.run(["ip", *command.split()], check=True)
