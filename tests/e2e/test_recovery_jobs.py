"""The exported recovery jobs, as plain processes whose volumes are directories."""

import csv
import re
import shutil
import socket
import subprocess
import sys
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial

import pytest
import yaml

from interbank import ClientError
from interbank.v1.operator_pb2 import GetStatusRequest
from nodes.common.process import EXIT_RECOVER
from orchestrator.admin.client import connect_member
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import Deployment
from orchestrator.config.ports import reserve_port
from orchestrator.config.schema import ReplicaConfig
from orchestrator.deploy.processes import describe_process, prepare_sources, relocate, write_export
from orchestrator.deploy.recovery import recovery_arguments
from orchestrator.deploy.remote_host import mark_deployed
from tests.support.running_cluster import DEADLINE_S, RunningCluster, environment
from tests.support.safeguards import decline_safeguards
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

BANKS = ("HDFC", "ICICI")


class Deployed(RunningCluster):
    def __init__(self, root):
        super().__init__(root / "cluster", has_sbi=False)
        self.root, self.children = root, {}
        self.settings = yaml.safe_load((self.folder / "cluster.yaml").read_text())
        self.settings["allow_demo_passwords"] = True

    def export(self):
        (self.folder / "cluster.yaml").write_text(yaml.safe_dump(self.settings))
        decline_safeguards(self.folder / "cluster.yaml")
        prepare_sources(config := load_config(self.folder / "cluster.yaml"))
        mark_deployed(config.folder, Deployment("systemd"))
        self.config = load_config(config.folder.config)
        config = relocate(config, lambda member: ReplicaConfig.model_construct(**dict(member.config)))
        members = config.members + config.web_members
        self.processes = {member.name: describe_process(config, member, member.name) for member in members}
        for name, process in self.processes.items():
            write_export(self.root / "etc/interbank" / name, process.files)

    def arguments(self, name):
        (self.root / "var/lib/interbank" / name).mkdir(parents=True, exist_ok=True)
        return [
            re.sub("(?=/(etc|var/lib)/interbank)", str(self.root), word) for word in self.processes[name].arguments
        ]

    def spawn(self, name):
        command = [sys.executable, *self.arguments(name)]
        self.children[name] = subprocess.Popen(command, env=environment(), stdout=subprocess.DEVNULL)
        return self.children[name]

    def start(self, *names):
        for name in names:
            self.spawn(name)
        for name in names:
            wait_until(partial(self.has_started, name), f"the start of {name}")

    def has_started(self, name):
        assert self.children[name].poll() is None
        with suppress(OSError, ClientError), socket.create_connection(("localhost", self.processes[name].port)):
            return not name.startswith("gateway") or self.status(name).is_ready
        return False

    def stop(self, *names):
        for name in names:
            self.children[name].kill()
            self.children.pop(name).wait()

    def job(self, name, options="", expect=0):
        node, backups = self.processes[name].member.node, (self.folder / "backups", self.config.folder.backup_key)
        done = subprocess.run(
            [sys.executable, *recovery_arguments(self.config, node, self.arguments(name), *backups)],
            env=environment() | {"RECOVER_OPTIONS": options},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
            check=False,
        )
        assert (done.returncode, "Traceback" in done.stderr) == (expect, False), done.stdout + done.stderr
        return done.stdout + done.stderr

    def status(self, name):
        with connect_member(self.config, self.processes[name].member) as node:
            return node.call(GetStatusRequest())

    def pay(self):
        wait_until(lambda: all(self.status(bank).is_ready for bank in BANKS), "the banks")
        return self.shell("alice", "pay bob@HDFC 1 from ICICI")

    def rebuild(self, *banks):
        for bank in banks:
            self.stop(bank)
            self.job(bank)
            self.start(bank)

    def lose(self, *names):
        self.stop(*names)
        for name in names:
            for volume in self.root.glob(f"var/lib/*/{name}"):
                shutil.rmtree(volume)

    def use_empty_database(self, node, postgres):
        location = postgres.create_database()
        settings = self.settings["banks"].get(node) or self.settings[node]
        settings |= {"database": location.url, "password_file": str(location.password_file)}
        self.export()

    def dropped_accounts(self, name):
        with max(self.root.glob(f"var/lib/interbank/{name}/dropped-*.csv")).open() as file:
            return [row["account"] for row in csv.DictReader(file)]

    def assert_bob_has(self, amount):
        assert amount in self.shell("bob", "balance HDFC")
        assert self.report("audit")["is_clean"]


@pytest.fixture
def cluster(tmp_path):
    cluster = Deployed(tmp_path)
    yield cluster
    cluster.stop(*cluster.children)


@pytest.mark.ci
def test_the_jobs_lose_no_payment_and_no_revocation_with_all_data_volumes(cluster):
    cluster.settings["clients"] = ["till"]
    cluster.export()
    cluster.start(*cluster.processes)
    cluster.run("apply", "--add-only")
    cluster.pay()
    cluster.run("backup")
    cluster.run("certs", "rotate", "gateway", "HDFC", "--revoke")
    cluster.run("certs", "revoke", "till")
    revoked = dict(cluster.status("gateway").certificate.revoked)
    cluster.pay()
    assert "is running" in cluster.job("gateway", expect=1)

    cluster.stop(*cluster.children)
    shutil.rmtree(cluster.root / "var/lib/interbank")
    assert cluster.spawn("gateway").wait(DEADLINE_S) == EXIT_RECOVER
    assert "bank/HDFC" in cluster.job("gateway", expect=1)
    cluster.export()
    cluster.start(*BANKS)
    cluster.job("gateway", "--reason 'disk lost' --yes")
    cluster.start("gateway")
    cluster.rebuild(*BANKS)
    cluster.pay()
    cluster.assert_bob_has("3,003.00")
    assert [dict(cluster.status(name).certificate.revoked) for name in ("gateway", *BANKS)] == [revoked] * 3


def test_running_banks_complete_a_shipped_log_and_follow_a_step_back(cluster):
    log = cluster.root / "var/lib/interbank-commit-log/gateway"
    cluster.export()
    cluster.start(*cluster.processes)
    cluster.run("apply", "--add-only")
    cluster.pay()
    cluster.run("backup")
    cluster.pay()
    shipped = shutil.copytree(log, cluster.root / "shipped")
    cluster.pay()
    cluster.lose("gateway")
    cluster.start("gateway")
    cluster.stop("gateway")
    shutil.copytree(shipped, log, dirs_exist_ok=True)

    assert "HDFC adds 1 transaction," in cluster.job("gateway", "--yes", expect=1)
    cluster.job("gateway", "--accept-loss")
    cluster.start("gateway")
    cluster.pay()
    moment = datetime.now(UTC).isoformat()
    cluster.pay()
    cluster.stop("gateway")

    assert "HDFC: ahead" in cluster.job("gateway", f"--to {moment} --yes")
    cluster.start("gateway")
    cluster.rebuild(*BANKS)
    assert [len(cluster.dropped_accounts(name)) for name in ("gateway", *BANKS)] == [2, 1, 1]
    cluster.config.folder.outbox.unlink()  # The audit would report its receipt of the dropped payment.
    cluster.pay()
    cluster.assert_bob_has("3,005.00")


def test_the_jobs_move_the_gateway_and_a_bank_to_postgresql(cluster, postgres):
    cluster.export()
    cluster.start(*cluster.processes)
    cluster.run("apply", "--add-only")
    cluster.pay()
    cluster.stop("gateway")
    shutil.rmtree(cluster.root / "var/lib/interbank-commit-log")  # The SQLite file alone must be enough.
    cluster.use_empty_database("gateway", postgres)
    assert cluster.spawn("gateway").wait(DEADLINE_S) == EXIT_RECOVER
    cluster.job("gateway", "--yes")
    assert not (cluster.root / "var/lib/interbank/gateway/gateway.db").exists()
    cluster.start("gateway")

    cluster.use_empty_database("HDFC", postgres)
    cluster.rebuild("HDFC")
    cluster.run("recover", "HDFC")
    cluster.pay()
    cluster.assert_bob_has("3,002.00")


def test_one_replicas_log_is_enough_and_a_replica_with_a_longer_log_follows(cluster, postgres):
    gateway = cluster.settings["gateway"]
    gateway |= {"replicas": [gateway.pop("address"), f"localhost:{reserve_port()}"], "lease_duration": "5s"}
    cluster.use_empty_database("gateway", postgres)
    cluster.start("gateway-2", *BANKS)
    cluster.run("apply", "--add-only")
    cluster.pay()
    cluster.run("backup")
    cluster.start("gateway-1")
    wait_until(lambda: list(cluster.root.glob("var/lib/*/gateway-1/[0-9]*.log")), "the follower's log")
    cluster.stop("gateway-1")
    cluster.pay()
    cluster.stop("gateway-2")
    cluster.use_empty_database("gateway", postgres)

    assert "warning" not in cluster.job("gateway-2", "--dry-run")
    assert "warning" in cluster.job("gateway-1", "--accept-loss")
    cluster.start("gateway-1")
    cluster.start("gateway-2")
    wait_until(lambda: len(list(cluster.root.glob("var/lib/*/gateway-2/[0-9]*.log"))) == 2, "the new timeline")
    cluster.pay()
    cluster.assert_bob_has("3,003.00")
