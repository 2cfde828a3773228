"""A real Kubernetes cluster on three test hosts: a control plane and two workers.

The script `kube` starts the daemons. The default storage class, `standard`, consists of local directories, so
a pod with a volume cannot move to the other worker.
"""

import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.deployments.rig import Host, Rig

_SCRIPT = Path(__file__).with_name("kube")
_PAUSE_IMAGE = "registry.example.org/pause:1"


class Kubernetes:
    """Host 1 is the control plane and the operator's machine. Hosts 2 and 3 are the workers `h2` and `h3`."""

    def __init__(self, rig: Rig) -> None:
        self.control = rig.host(1)
        self.workers = [rig.host(number, init="plain") for number in (2, 3)]

    def start(self) -> None:
        """Start whatever is not running yet, and wait until both workers are ready."""
        _start(self.control, "control", last_daemon="coredns")
        with ThreadPoolExecutor() as pool:
            list(pool.map(_start_worker, self.workers))
        self.connect(self.control)

    def connect(self, host: Host) -> None:
        """Let a host reach the Services. The first worker takes the place of a load balancer."""
        # Until kube-proxy has started, a rebooted worker redirects its callers to the default route, and a
        # caller would follow that redirect for five minutes.
        host.run("sysctl -q net.ipv4.conf.{all,eth0}.accept_redirects=0")
        host.run(f"ip route replace 10.79.0.0/24 via {self.workers[0].address}")

    def load_image(self, tag: str) -> None:
        """Copy an image from the control host's Docker to both workers, in place of a push to a registry."""
        archive = f"/share/image-{uuid.uuid4()}.tar"
        self.control.run(f"docker save --output {archive} {tag} {_PAUSE_IMAGE}")
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda worker: worker.run(f"ctr -n k8s.io images import {archive}"), self.workers))
        self.control.run(f"rm {archive}")

    def reboot(self, worker: Host) -> None:
        """Cut a worker's power, and start it again. Its pods may still appear ready from before the reboot."""
        worker.reboot()
        _start_worker(worker)


def _start_worker(worker: Host) -> None:
    _start(worker, "worker", last_daemon="kube-proxy")


def _start(host: Host, role: str, last_daemon: str) -> None:
    host.write("/root/kube", _SCRIPT.read_text())
    host.run(f"pgrep -x {last_daemon} || bash /root/kube {role}")
