"""A systemd export whose command lines run as plain processes."""

import re
import shlex
import shutil
import subprocess
import sys
from datetime import timedelta

import pytest
import yaml

from interbank.v1.operator_pb2 import GetStatusRequest
from orchestrator.admin.certificates.renewal import ask_processes
from orchestrator.admin.client import connect_member
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.ports import reserve_port
from orchestrator.pki import certificates
from tests.support.running_cluster import RunningCluster, call, environment
from tests.support.safeguards import decline_safeguards
from tests.support.timing import wait_until


class Deployed(RunningCluster):
    """An export whose certificates expire in three days, and in which ICICI has made its own key."""

    def __init__(self, root, *, has_two_consoles=False):
        super().__init__(root / "cluster", is_web=True, has_sbi=False)
        self.root, self.children = root, {}
        path = self.folder / "cluster.yaml"
        path.write_text(f"{path.read_text()}\nclients: [till, shop, kiosk]\n")
        decline_safeguards(path)
        if has_two_consoles:
            settings = yaml.safe_load(path.read_text())
            settings["console"]["replicas"] = [settings["console"].pop("address"), f"localhost:{reserve_port()}"]
            path.write_text(yaml.safe_dump(settings))
        assert not call(root, "certs", "request", "ICICI", "icici").returncode
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(certificates, "LEAF_LIFETIME", timedelta(days=3))
            list(certificates.ensure_certificates(load_config(path)))
        expiring = {path: path.read_bytes() for path in self.folder.glob("certs/*/*")}
        self.run("certs", "sign", "ICICI", str(root / "icici/ICICI.csr"))
        self.exported = self.run("export", "systemd", "--python", sys.executable)
        for files in self.folder.glob("systemd/*/files"):
            shutil.copytree(files, root / files.parent.name, dirs_exist_ok=True)
        for path, content in expiring.items():
            if path.stem != "ICICI" and (root / path.stem.lower()).exists():
                (root / path.stem.lower() / path.name).write_bytes(content)
        self.config = load_config(self.folder / "cluster.yaml")

    def start(self, *names):
        for name in map(str.lower, names):
            unit = (self.folder / f"systemd/{name}/interbank-{name}.service").read_text()
            command = re.search("^ExecStart=(.*)", unit, re.MULTILINE)[1]
            command = command.replace("/etc/interbank", str(self.root)).replace("/var/lib", str(self.root))
            (self.root / "interbank" / name).mkdir(parents=True, exist_ok=True)
            self.children[name] = subprocess.Popen(
                shlex.split(command), env=environment(), stdout=subprocess.DEVNULL
            )
        wait_until(lambda: all(self.serials()[name] for name in names), f"{names} listen")

    def stop(self, *names):
        for name in names:
            self.children[name.lower()].kill()
            self.children.pop(name.lower()).wait()

    def serials(self):
        processes = ask_processes(self.config)
        return {each.member.name: each.certificate and each.certificate.serial_number for each in processes}

    def status(self, name):
        with connect_member(self.config, *self.config.members_of(name)) as node:
            return node.call(GetStatusRequest())

    def revoked_at(self, name):
        return {uri.rpartition("/")[2] for uri in self.status(name).certificate.revoked}

    def assert_pays(self):
        wait_until(lambda: self.status("HDFC").is_ready and self.status("ICICI").is_ready, "the banks")
        assert "Paid" in self.shell("alice", "pay bob@HDFC 1 from ICICI")
