"""What a disk still has that nobody can write to, because it fails or is evidence, can be examined and saved."""

import shutil
import subprocess
import sys

import pytest

from interbank import Outbox, PaymentRequest, new_payment_id
from orchestrator.config.cluster_yaml import load_config
from orchestrator.pki.certificates import ensure_certificates
from tests.support.in_process_cluster import BANKS, InProcessCluster
from tests.support.powers import WITHOUT_POWERS

WAITING_ID = new_payment_id()


@pytest.fixture
def call(tmp_path):
    """Run commands on the files of killed nodes. The only payment that was made is only in their logs."""
    state, evidence = tmp_path / "state", tmp_path / "evidence"
    state.mkdir()
    cluster = InProcessCluster(state)
    cluster.pay()
    Outbox(state / "outbox.db").save("alice", PaymentRequest(WAITING_ID, "alice@SBI", "bob@SBI", 1, "INR"))
    shutil.copytree(state, evidence / "state")
    cluster.stop()
    banks = "".join(f"  {bank}: {{address: 'localhost:{port}'}}\n" for port, bank in enumerate(BANKS, 1001))
    (evidence / "cluster.yaml").write_text(f"banks:\n{banks}")
    (evidence / "users.json").write_text('{"users": []}')
    list(ensure_certificates(load_config(evidence / "cluster.yaml")))

    def call(*words):
        command = [sys.executable, "-P", "-m", "orchestrator", *words, "--file", evidence / "cluster.yaml"]
        return subprocess.run([*WITHOUT_POWERS, *command], capture_output=True, text=True, check=False)

    (evidence / "state").chmod(0o500)
    yield call
    (evidence / "state").chmod(0o700)


def test_read_only_files_are_audited_with_the_logs_that_killed_nodes_left(call):
    done = call("audit", "--files")
    assert "| 1 decision, 8 entries | 0 in doubt | all records agree\n" in done.stdout, done.stderr


def test_a_read_only_cluster_is_saved_with_the_payments_that_wait(call, tmp_path):
    done = call("backup", str(tmp_path / "saved"))
    assert "saved has 1 payment, money OK" in done.stderr
    assert [item.request.payment_id for item in Outbox(tmp_path / "saved/state/outbox.db").all_items()] == [
        WAITING_ID
    ]


def test_a_payment_in_a_read_only_outbox_is_explained(call):
    done = call("payment", "explain", WAITING_ID)
    assert "It has not begun: it waits in the outbox; the gateway cannot be asked" in done.stdout, done.stderr
