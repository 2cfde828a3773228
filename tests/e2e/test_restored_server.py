"""A server is restored from a snapshot after a payout run, and its off-site repository stops it."""

import shutil
import subprocess
from pathlib import Path
from uuid import uuid4

import pytest

from interbank import ClientError, NotStarted
from interbank.deadlines import deadlines
from interbank.v1 import payout_pb2 as pb
from interbank.v1.account_pb2 import ChangeAccountRequest
from interbank.v1.payment_pb2 import TRANSACTION_KIND_DEPOSIT
from orchestrator.admin.client import connect_gateway
from orchestrator.admin.money.payouts import PAYOUT_TIMEOUT_S
from orchestrator.config.cluster_yaml import load_config
from tests.support.replicated import ReplicatedCluster
from tests.support.repositories import other_disk as other_disk
from tests.support.repositories import path_in_memory as path_in_memory
from tests.support.running_cluster import RunningCluster
from tests.support.timing import wait_until
from tests.support.tools import require_programs

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(900)]


@pytest.fixture
def tmp_path(path_in_memory):
    """Make `other_disk` a real disk, as a repository's must be."""
    return path_in_memory


def start(cluster, repository):
    """Start a cluster that ships off site, and owes the stall `cafe` €150."""
    require_programs("restic")
    path = cluster.folder / "cluster.yaml"
    lines = [line for line in path.read_text().splitlines() if not line.startswith("currency:")]
    path.write_text("\n".join([*lines, "currency: EUR", f"backups: {{offsite: {repository}}}", ""]))
    cluster.config = load_config(path)
    cluster.run("up")
    cluster.run("user", "add", "cafe", "--account=HDFC", "--merchant=Café", stdin="seven green lanterns")
    cluster.run("user", "iban", "cafe", "--set", "NL91ABNA0417164300", "--account-holder=Café")
    pay(cluster, "cafe@HDFC", "150")
    cluster.run("settlement", "close", "1")
    wait_until((cluster.folder / "state/backup.job.json").exists, "the first backup has been taken")
    cluster.run("ship")


def pay(cluster, payee, amount):
    with cluster.client("alice") as alice:
        return alice.pay("alice@ICICI", payee, amount, "EUR").transaction_id


def call(cluster, request, timeout_s=deadlines.slow_call_s):
    with connect_gateway(cluster.config) as gateway:
        return gateway.call(request, timeout_s)


def seal_run(cluster):
    run = call(cluster, pb.PlanPayoutRunRequest(bank="HDFC", window=1, actor="dave")).run
    return call(cluster, pb.StartPayoutRunRequest(run_id=run.id, actor="dave"), PAYOUT_TIMEOUT_S).run.id


def download(cluster, run_id):
    """Return why the file of a run is refused, or an empty string."""
    try:
        call(cluster, pb.DownloadPayoutFileRequest(run_id=run_id, actor="dave"))
    except ClientError as error:
        return error.reason
    return ""


def copy(source, target):
    subprocess.run(["cp", "-a", source, target], check=True)  # It keeps the owner of PostgreSQL's files.


@pytest.mark.parametrize("kind", [pytest.param(RunningCluster, marks=pytest.mark.ci), ReplicatedCluster])
def test_a_restored_server_stops_and_does_not_pay_the_stall_again(tmp_path, other_disk, kind):
    snapshot, repository = tmp_path / "snapshot", other_disk / "repository"
    with kind(tmp_path / "cluster", has_sbi=False) as cluster:
        start(cluster, repository)
        cluster.run("down")
        copy(cluster.folder, snapshot)
        cluster.run("up")
        lost, paid_run = pay(cluster, "bob@HDFC", "40"), seal_run(cluster)
        cluster.run("ship")
        assert download(cluster, paid_run) == ""
        cluster.run("ship")
        cluster.run("down")
        shutil.rmtree(cluster.folder)
        copy(snapshot, cluster.folder)

        # While the repository cannot be reached, payments go on, but the repeated run gets no file.
        hidden = repository.rename(other_disk / "unmounted")
        cluster.run("up")
        later, repeated_run = pay(cluster, "bob@HDFC", "7"), seal_run(cluster)
        assert download(cluster, repeated_run) == "NOT_SHIPPED"
        cluster.run("down")

        hidden.rename(repository)
        assert "--from-repository" in cluster.run("up", expect=16).stdout
        assert "--keep-local" in cluster.run("ship", "--release-payouts", expect=1).stderr
        cluster.run("down")
        repository.rename(hidden)
        cluster.run("up", expect=16)
        assert "gone_back_in_time" in {code for _, code in cluster.warnings()}
        assert download(cluster, repeated_run) == "GONE_BACK_IN_TIME"
        deposit = {"account": "bob@HDFC", "amount_minor": 1, "currency": "EUR", "actor": "dave", "memo": "why"}
        with pytest.raises(NotStarted):
            call(cluster, ChangeAccountRequest(payment_id=str(uuid4()), kind=TRANSACTION_KIND_DEPOSIT, **deposit))
        cluster.run("down")

        hidden.rename(repository)
        result = cluster.report("recover", "--from-repository", "--accept-loss")
        assert later in Path(result["dropped_file"]).read_text()
        cluster.run("up")
        cluster.run("payment", "show", lost)
        assert [(run["id"], run["state"]) for run in cluster.report("payout", "ls")["runs"]] == [
            (paid_run, "sealed")
        ]
        cluster.run("audit")
        pay(cluster, "bob@HDFC", "1")

        # The treasurer can do without a repository that is down.
        repository.rename(hidden)
        cluster.run("restart", "gateway")
        assert download(cluster, paid_run) == "NOT_SHIPPED"
        cluster.run("ship", "--release-payouts")
        assert download(cluster, paid_run) == ""
        hidden.rename(repository)
        cluster.run("backup")
        cluster.run("ship")
