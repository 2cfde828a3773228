"""`cluster sandbox`. The guide to testing runs its ordinary path from Node.js."""

import json
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest

from interbank_http import Client
from orchestrator.config.paths import init_folder
from tests.support.processes import processes_of
from tests.support.running_cluster import call
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


@contextmanager
def running_owner():
    with subprocess.Popen(["sleep", "600"]) as owner:
        try:
            yield owner
        finally:
            owner.kill()


@pytest.mark.ci
def test_a_sandbox_grants_mandates_reports_declines_and_vanishes_with_its_owner(tmp_path):
    with running_owner() as owner:
        options = f"--owner-pid={owner.pid}", "--origin=http://localhost:3000"
        started = call(tmp_path, "sandbox", "up", *options, TMPDIR=str(tmp_path))
        assert started.returncode == 0, started.stderr
        sandbox = json.loads(started.stdout)
        shop = Client(sandbox["api_url"], sandbox["api_key"], Path(sandbox["ca_file"]).read_text())
        shop.check(scopes=["requests", "refunds", "charge", "webhooks"], return_url="http://localhost:3000/done")

        def approve(key, *options, **body):
            link = shop.post("payment_requests", body=body, idempotency_key=key)["url"]
            done = call(tmp_path, "sandbox", "approve", link, *options, CLUSTER_FILE=sandbox["cluster_file"])
            assert done.returncode == 0, done.stderr
            return json.loads(done.stdout)

        terms = {"per_charge_minor": "100", "per_period_minor": "100", "period": "month"}
        assert approve("club", mandate=terms)["mandate_id"] == shop.get("payment_requests", "club")["mandate_id"]
        declined = approve("yacht", "--account=bob@HDFC", amount_minor="900000000")
        assert (declined["payer_account"], declined["reason"]) == ("bob@HDFC", "insufficient_funds")

        owner.kill()
        folder = Path(sandbox["cluster_file"]).parent
        wait_until(lambda: not folder.exists() and not processes_of(folder), "the sandbox is gone")


@pytest.mark.parametrize("command", ["down", "approve http://localhost/pay/x"])
@pytest.mark.ci
def test_a_cluster_that_is_no_sandbox_is_left_alone(tmp_path, command):
    files = init_folder(tmp_path)
    (tmp_path / ".disposable-sandbox").write_text("/tmp/cluster-sandbox-from-which-this-folder-was-copied")
    refused = call(tmp_path, "sandbox", *command.split())
    assert (refused.returncode, "is not a sandbox" in refused.stderr) == (1, True)
    assert all(file.exists() for file in files)
