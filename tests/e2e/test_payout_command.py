"""`cluster payout` pays a stall with a file, which it receives only once a real restic repository has the run."""

import csv
import json
import shutil
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path
from subprocess import PIPE
from zoneinfo import ZoneInfo

import pytest

from interbank import NotStarted
from interbank.deadlines import deadlines
from interbank.file_reader import read_payment_file
from interbank.v1.payout_pb2 import DownloadPayoutFileRequest, PlanPayoutRunRequest, StartPayoutRunRequest
from nodes.common.lock import file_lock
from nodes.core.closed_loop.payouts import Note
from nodes.presentation.payouts import NOTE_TEXTS
from orchestrator.admin.client import connect_gateway
from orchestrator.admin.money.payouts import PAYOUT_TIMEOUT_S
from orchestrator.config.cluster_yaml import load_config
from tests.support import camt
from tests.support.payout_evidence import backdate_recoveries
from tests.support.replicated import ReplicatedCluster
from tests.support.repositories import other_disk as other_disk
from tests.support.repositories import path_in_memory as path_in_memory
from tests.support.running_cluster import RunningCluster
from tests.support.timing import wait_until
from tests.support.tools import require_programs

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(600)]

OWN_IBAN, STALL_IBAN = "DE89370400440532013000", "NL91ABNA0417164300"
PIPES = {"stdout": PIPE, "stderr": PIPE, "text": True}


@pytest.fixture
def tmp_path(path_in_memory):
    return path_in_memory


def start(cluster, repository):
    """Start a cluster in euros that ships off site, and has the stall `cafe`."""
    require_programs("restic")
    path = cluster.folder / "cluster.yaml"
    lines = [line for line in path.read_text().splitlines() if not line.startswith("currency:")]
    text = "\n".join([*lines, "currency: EUR", f"backups: {{offsite: {repository}}}", ""])
    path.write_text(text.replace("  HDFC:\n", f"  HDFC:\n    iban: {OWN_IBAN}\n    account_holder: Union\n"))
    cluster.config = load_config(path)
    cluster.run("up")
    cluster.run("user", "add", "cafe", "--account=HDFC", "--merchant=Café Müller", stdin="seven green lanterns")
    cluster.run("user", "iban", "cafe", "--set", STALL_IBAN, "--account-holder=Café Müller")
    wait_until((cluster.folder / "state/backup.job.json").exists, "the first backup has been taken")


def sell(cluster, window, amount):
    with cluster.client("alice") as alice:
        assert alice.pay("alice@ICICI", "cafe@HDFC", amount, "EUR").outcome == "committed"
    cluster.run("settlement", "close", str(window))


@contextmanager
def sealed_without_shipment(cluster, window):
    """Seal a run, and keep the supervisor from shipping it until the block ends."""
    with file_lock(cluster.config.folder.shipment_lock, timeout_s=60), connect_gateway(cluster.config) as gateway:
        run = gateway.call(
            PlanPayoutRunRequest(bank="HDFC", window=window, actor="dave"), deadlines.slow_call_s
        ).run
        yield gateway.call(StartPayoutRunRequest(run_id=run.id, actor="dave"), PAYOUT_TIMEOUT_S).run.id


def is_held_back(cluster, run_id):
    with connect_gateway(cluster.config) as gateway, pytest.raises(NotStarted) as raised:
        gateway.call(DownloadPayoutFileRequest(run_id=run_id, actor="dave"), deadlines.slow_call_s)
    return raised.value.reason == "NOT_SHIPPED"


def list_states(cluster):
    return [run["state"] for run in cluster.report("payout", "ls")["runs"]]


def transfers(result):
    file = read_payment_file(Path(result["file"]).read_bytes())
    return file.format, [row[1:4] for row in file.instructions]


@pytest.mark.ci
def test_one_command_pays_a_stall_once_and_its_file_survives_the_loss_of_the_machine(tmp_path, other_disk):  # noqa: PLR0915
    out, keys = tmp_path / "out", str(tmp_path / "keys")
    pay = "payout", "run", "--bank=HDFC", f"--out={out}", "--stalls"
    with RunningCluster(tmp_path / "cluster", has_sbi=False) as cluster:
        start(cluster, other_disk / "repository")
        sell(cluster, 1, "12.50")
        assert "confirm-account" in cluster.run(*pay, "1", "--yes", expect=1).stderr
        cluster.run("payout", "confirm-account", "--bank=HDFC", "--no-statements")
        shown = cluster.run(*pay, "1", stdin="n\n", expect=1).stderr
        assert all(
            text in shown for text in ("Cafe Mueller", STALL_IBAN, "12.50", NOTE_TEXTS[Note.TRANSLITERATED])
        )
        assert not cluster.report("payout", "show")["payouts"]

        # The command finishes an interrupted run, and waits for the shipment.
        with sealed_without_shipment(cluster, 1) as run_id:
            assert is_held_back(cluster, run_id)
            waiting = cluster.begin(*pay, "1", "-o", "json", **PIPES)
            assert run_id in waiting.stderr.readline()
            assert not [*out.iterdir()]
        cluster.run("ship")
        first = json.loads(waiting.communicate()[0])
        assert (first["run"]["id"], first["is_repeat"]) == (run_id, False)
        assert transfers(first) == ("pain.001.001.09", [(f"iban:{OWN_IBAN}", f"iban:{STALL_IBAN}", 1250)])
        [row] = csv.DictReader(Path(first["spreadsheet"]).read_text("utf-8-sig").splitlines())
        assert (row["name"], row["iban"], row["amount"]) == ("Café Müller", STALL_IBAN, "12.50")
        cluster.run("payment", "show", row["transaction_id"])
        assert {path.stat().st_mode & 0o077 for path in (out, *out.iterdir())} == {0}
        cluster.run(*pay, "1", "--yes", expect=1)

        cluster.run("keys", "save", keys)
        cluster.run("down")
        shutil.rmtree(cluster.folder)
        cluster.folder.mkdir()
        cluster.run("recover", "--keys", keys, "--accept-loss")
        backdate_recoveries(cluster.folder)
        cluster.run("up")
        cluster.run("backup")
        cluster.run("ship", "--take-over")
        download = "payout", "download", run_id, f"--out={tmp_path}"
        assert Path(cluster.report(*download)["file"]).read_bytes() == Path(first["file"]).read_bytes()
        assert cluster.report(*download)["is_repeat"]

        # The bank rejects the file, because it needs the older version.
        cluster.run("payout", "resolve", "put-back", f"--run={run_id}", "--reason=rejected")
        assert [row["state"] for row in cluster.report("payout", "show", run_id)["payouts"]] == ["put_back"]
        cluster.run(*download, expect=1)
        path = cluster.folder / "cluster.yaml"
        path.write_text(path.read_text().replace("  HDFC:\n", "  HDFC:\n    pain_version: 03\n"))
        cluster.run("apply")
        sell(cluster, 2, "1")
        today = f"{datetime.now(ZoneInfo(cluster.config.time_zone)):%F}"
        (statement := tmp_path / "statement.xml").write_bytes(camt.file_of(opening="100", last=today))
        cluster.run("account", "deposit-statement", str(statement), "--yes")
        waiting = cluster.begin(*pay, "2", "--yes", "--no-order-waits", "-o", "json", **PIPES)
        wait_until(lambda: list_states(cluster)[:2] == ["sealed"] * 2, "the second run is sealed")
        cluster.run("ship")
        second = json.loads(waiting.communicate()[0])
        assert transfers(second) == ("pain.001.001.03", [(f"iban:{OWN_IBAN}", f"iban:{STALL_IBAN}", 1350)])
        assert run_id in cluster.run("payout", "ls").stdout


def test_a_new_leader_hands_out_the_file_after_the_next_shipment(tmp_path, other_disk):
    with ReplicatedCluster(tmp_path / "cluster", has_sbi=False, lease_duration="5s") as cluster:
        start(cluster, other_disk / "repository")
        sell(cluster, 1, "3")
        cluster.run("ship")
        cluster.run("payout", "confirm-account", "--bank=HDFC", "--no-statements")
        with sealed_without_shipment(cluster, 1) as run_id:
            assert is_held_back(cluster, run_id)
            cluster.run("restart", leader := cluster.leader("gateway"))
            wait_until(lambda: cluster.leader("gateway") not in (None, leader), "another replica leads")
            assert is_held_back(cluster, run_id)
        cluster.run("ship")
        with connect_gateway(cluster.config) as gateway:
            [transfer] = read_payment_file(
                gateway.call(DownloadPayoutFileRequest(run_id=run_id, actor="dave"), deadlines.slow_call_s).content
            ).instructions
        assert transfer.amount_minor == 300
