"""`recover` and `indoubt`: a gateway whose database is an old copy serves again with every payment."""

import json
import re
import shutil

import pytest

from tests.support.logs import read_lines
from tests.support.lost_holds import HOLDS, LOST, insert_holds
from tests.support.timing import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(300)]


def run_json(cluster, *args):
    return json.loads(cluster.run(*args, "-o", "json").stdout)


def pay(amount):
    return f"pay bob@HDFC {amount} from ICICI"


@pytest.mark.slow
@pytest.mark.ci
def test_the_gateway_is_recovered_from_an_old_copy_and_an_operator_resolves_the_unknown_payment(cluster):
    cluster.shell("alice", pay(10))
    backup = run_json(cluster, "backup")["backup"]
    cluster.shell("alice", *(f"{pay(amount)} id {amount}" for amount in (20, 30, 100_000)), expect=3)
    cluster.run("down")
    shutil.copy(f"{backup}/state/gateway.db", cluster.folder / "state")
    refused = cluster.run("up", "--wait", "10m", expect=None)  # Waiting cannot help, so it returns early.
    assert refused.returncode & 2
    assert re.search(r"gateway .* its database is stale .*`cluster recover`", refused.stdout)
    cluster.run("down")

    insert_holds(cluster)
    shutil.rmtree(cluster.folder / "commit-log")
    recover = ["recover", "--reason", "the copy of last night", "--by", "eve"]
    preview = cluster.run(*recover, "--dry-run").stderr
    assert "The ledger of HDFC adds 2 transactions" in preview
    assert "There is no commit log" in cluster.run(*recover, "--yes", expect=1).stderr
    result = run_json(cluster, *recover, "--accept-loss")["gateway"]
    assert (result["committed"], result["declined"], len(result["unknown"])) == (2, 1, 2)
    cluster.run("up", expect=None)  # It fails if the start is so slow that the holds count as stuck.

    holds = run_json(cluster, "indoubt", "ls")["in_doubt"]
    assert {(hold["bank"], hold["payment_id"]) for hold in holds} == {(bank, LOST) for bank in HOLDS}
    assert "`cluster indoubt resolve`" in holds[0]["gateway"]
    assert cluster.run("indoubt", "retry", "HDFC").stderr == "HDFC: asked about 1, answered: 0\n"
    resolve = ["indoubt", "resolve", "ICICI", LOST, "--reason", "bob has delivered", "--by", "eve"]
    assert "is resolved as committed" in cluster.run(*resolve, "--commit").stderr
    wait_until(lambda: cluster.run("indoubt", "ls").stdout == "Nothing is in doubt.\n", "both banks post it")
    assert "is not in doubt at" in cluster.run(*resolve, "--abort", expect=1).stderr
    audit_log = read_lines(cluster.folder / "logs" / "audit.log")
    [line] = [line for line in audit_log if line["action"] == "resolve"]
    assert (line["payment_id"], line["commit"], line["actor"]) == (LOST, True, "eve")

    history = cluster.shell("alice", pay(50), "history")
    assert all(f"₹{amount}.00" in history for amount in (7, 10, 20, 30, 50))
    recovered, resolved, _ = cluster.run("audit").stdout.splitlines()
    assert re.search("and the banks' ledgers by eve, .*: the copy of last night", recovered)
    assert resolved == f"resolved by eve as committed: payment {LOST} of alice, epoch 1: bob has delivered"


def test_a_gateway_that_is_recovered_from_an_old_copy_keeps_its_declines_windows_and_payment_files(cluster):
    def pay_file(name, amount, expect):
        path = cluster.folder / f"{name}.csv"
        path.write_text(f"payer,payee,amount,memo\nalice@ICICI,bob@HDFC,{amount},{name}\n")
        return cluster.shell("alice", f"pay-file {path} id {name}", expect=expect)

    config = cluster.folder / "cluster.yaml"
    uncapped = config.read_text()
    config.write_text(uncapped.replace("  ICICI:\n", "  ICICI:\n    net_debit_cap: 800\n"))
    cluster.run("up")
    cluster.shell("alice", pay(10))
    cluster.run("settlement", "close", "1")
    backup = run_json(cluster, "backup")["backup"]
    pay_file("december", 900, expect=3)
    cluster.run("settlement", "settle", "1", "--reference", "RTGS 1", "--by", "priya")
    cluster.shell("alice", pay(21))
    closed = run_json(cluster, "settlement", "close", "2")
    cluster.run("down")
    config.write_text(uncapped)
    shutil.copy(f"{backup}/state/gateway.db", cluster.folder / "state")

    assert cluster.report("recover", "--yes")["recovered"] == ["gateway"]
    cluster.run("up")
    assert "0 paid now, 0 already paid, 1 declined" in pay_file("december", 900, expect=3)
    pay_file("december", 901, expect=1)
    first, second = (run_json(cluster, "settlement", "show", number) for number in "12")
    assert (first["settled_by"], first["reference"]) == ("priya", "RTGS 1")
    assert second.items() <= closed.items()
    assert cluster.report("audit")["is_clean"]
