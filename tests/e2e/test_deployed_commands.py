"""The first start, backups and commands of a deployment, with the nodes as plain processes."""

import os
import re
import shutil
import subprocess
import sys
from datetime import timedelta

import pytest

from nodes.common.location import MANIFEST
from orchestrator.config.paths import Deployment
from orchestrator.config.ports import reserve_port
from orchestrator.deploy.operator_files import operator_files
from orchestrator.deploy.processes import write_export
from orchestrator.deploy.remote_host import mark_deployed
from orchestrator.pki import certificates
from orchestrator.pki.authority import require_signing_ca
from tests.support.deployed import Deployed
from tests.support.running_cluster import DEADLINE_S, environment
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster]

NODES = ("gateway", "HDFC", "ICICI")


class Operated(Deployed):
    def __init__(self, root):
        super().__init__(root)
        self.files, self.backups = self.folder / "systemd/operator/files", root / "backups"
        self.variables = {"CLUSTER_FILES": str(self.files), "CLUSTER_BACKUPS": str(self.backups)}
        # This export's console has no TLS, which it always has in a container.
        path = self.config.folder.config
        text = re.sub(r"^console:\n( .*\n)+", "", path.read_text(), flags=re.MULTILINE)
        self.addresses = {member.name: member.address for member in self.config.members + self.config.web_members}
        # As on Kubernetes, nothing listens at the addresses in cluster.yaml.
        path.write_text(re.sub(r"(?<=localhost:)\d+", lambda _: str(reserve_port()), text))
        self.export_files()

    def export_files(self):
        write_export(self.files, operator_files(self.config, self.addresses))

    def inside(self, *arguments, expect=0):
        command = [sys.executable, "-m", "orchestrator.cli.inside", *arguments]
        done = subprocess.run(
            command,
            env=environment(**self.variables),
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
            check=False,
        )
        assert done.returncode == expect, done.stdout + done.stderr
        return done.stdout + done.stderr

    def first_start(self, expect=0):
        return self.inside("apply", "--first-start", self.backups, expect=expect)

    def lose_volumes(self, *names):
        self.stop(*names)
        for name in names:
            for volume in self.root.glob(f"interbank*/{name.lower()}"):
                shutil.rmtree(volume)
        self.start(*names)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = Operated(tmp_path_factory.mktemp("operated"))
    try:
        cluster.start(*NODES, "api")
        assert "alice: created" in cluster.first_start()
        wait_until(lambda: cluster.status("HDFC").bank.customers, "HDFC opens its accounts")
        yield cluster
    finally:
        cluster.stop(*cluster.children)


def test_a_restart_does_not_apply_the_exported_files_again(cluster):
    users = cluster.config.users
    users.write_text(users.read_text().replace('"name": "bob"', '"name": "bob", "disabled": true'))
    cluster.export_files()
    cluster.first_start()
    assert "bob: disabled" in cluster.inside("apply", "--dry-run")


def test_scheduled_backups_delete_only_the_oldest_that_they_have_named(cluster):
    cluster.inside("backup")
    [first] = cluster.backups.glob("2*")
    assert (first / "cluster.yaml").read_bytes() == cluster.config.folder.config.read_bytes()
    shutil.copytree(first, named := cluster.backups / "evidence")
    first.rename(cluster.backups / "2001-01-01T00-00-00Z")
    (foreign := cluster.backups / "2000-01-01T00-00-00Z").mkdir()
    for name in "2002-01-01T00-00-00Z", "2003-01-01T00-00-00Z":
        assert "in the background" in cluster.inside("backup", "--into", cluster.backups, "--keep", "2")
        max(cluster.backups.glob("2*")).rename(cluster.backups / name)
    assert sorted(path.name[:4] for path in cluster.backups.glob("2*")) == [foreign.name[:4], "2002", "2003"]
    assert named.exists()


def test_the_renewal_job_extends_the_operators_certificate_without_changing_the_secret(cluster, monkeypatch):
    monkeypatch.setattr(certificates, "LEAF_LIFETIME", timedelta(days=3))
    [leaf] = (leaf for leaf in certificates.list_leaves(cluster.config) if leaf.name == "operator")
    certificates.issue_leaf(leaf, require_signing_ca(cluster.config))
    cluster.export_files()
    shutil.copy(cluster.config.folder.ca_key, cluster.files)
    cluster.inside("certs", "renew")
    (cluster.files / "ca.key").unlink()
    assert "operator: 364 days left" in cluster.inside("doctor")
    assert not any(b"PRIVATE KEY" in path.read_bytes() for path in cluster.backups.rglob("*") if path.is_file())


def test_a_revocation_reaches_the_pods_through_kubectl_and_updates_the_exported_files(cluster, tmp_path):
    variables = " ".join(f"{name}={value}" for name, value in cluster.variables.items())
    script = f"#!/bin/sh\n{variables} exec {sys.executable} -m orchestrator.cli.inside relay"
    write_export(tmp_path, {"kubectl": script.encode()})
    mark_deployed(cluster.config.folder, Deployment("kubernetes", export="systemd", namespace="payments"))
    path = f"{tmp_path}:{os.environ['PATH']}"
    cluster.run("certs", "rotate", "HDFC", "api", "operator", "--revoke", PATH=path)
    assert cluster.revoked_at("gateway") == {"HDFC", "ICICI", "api", "operator"}
    cluster.inside("audit")
    cluster.stop("api")
    assert "not reached: api" in cluster.run("certs", "revoke", "till", PATH=path).stderr
    for name in map(str.lower, NODES):
        shutil.copytree(cluster.folder / "systemd" / name / "files", cluster.root / name, dirs_exist_ok=True)
    assert "till" in (cluster.root / "hdfc/revoked.json").read_text()


def test_a_gateway_that_has_lost_its_volumes_is_not_seeded_again(cluster):
    cluster.lose_volumes("gateway")
    saved = cluster.backups.rename(cluster.root / "saved")
    assert "HDFC" in cluster.first_start(expect=1)
    cluster.lose_volumes(*NODES)
    saved.rename(cluster.backups)
    assert ".applied" in cluster.first_start(expect=1)
    (cluster.backups / ".applied").unlink()
    write_export(cluster.backups, {f"off-site/{MANIFEST}": b""})
    assert MANIFEST in cluster.first_start(expect=1)
    assert "alice: created" in cluster.inside("apply", "--dry-run")
